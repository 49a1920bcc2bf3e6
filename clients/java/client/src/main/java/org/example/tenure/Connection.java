package org.example.tenure;

import java.io.BufferedInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.net.Socket;
import java.net.SocketException;
import java.net.SocketTimeoutException;
import java.util.List;
import java.util.function.Supplier;
import javax.net.ssl.SNIHostName;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;

/**
 * A blocking HTTP/1.1 connection. One thread uses it at a time, and any thread may close it.
 *
 * <p>The HttpClient of Java 17 cannot keep the connection contract: it cannot connect to a chosen
 * address of a name, or close its idle connections.
 */
final class Connection {
  private final Socket socket = new Socket(Proxy.NO_PROXY);
  private InputStream input = InputStream.nullInputStream();
  private OutputStream output = OutputStream.nullOutputStream();
  private boolean hasResponded;
  private double usedAt;

  /** Connects, unless that has been done. */
  void open(Endpoint endpoint, InetAddress address, Supplier<SSLContext> tls) throws IOException {
    if (socket.isConnected()) {
      return;
    }
    socket.setTcpNoDelay(true);
    socket.connect(new InetSocketAddress(address, endpoint.port()));

    Socket stream = endpoint.isTls() ? handshake(endpoint, tls.get()) : socket;
    input = new BufferedInputStream(stream.getInputStream());
    output = stream.getOutputStream();
  }

  Response send(byte[] request) throws IOException {
    try {
      output.write(request);
    } catch (SocketException e) {
      // The reason may be waiting to be read: a TLS alert, or the refusal of a large body.
      Log.debug("cannot send the whole request: " + e);
    }

    Response response = new Response(input);
    hasResponded = true;
    usedAt = Clock.now();
    return response;
  }

  /**
   * Returns whether an error means that one side has rejected the handshake. With TLS 1.3, the
   * server's verdict arrives in place of the first response.
   */
  boolean isRejection(IOException error) {
    if (hasResponded || socket.isClosed() || !(error instanceof SSLException)) {
      return false;
    }
    boolean isEstablished = input instanceof BufferedInputStream;
    return isEstablished
        ? String.valueOf(error.getMessage()).contains("fatal alert")
        : !(error.getCause() instanceof IOException)
            && !String.valueOf(error.getMessage()).contains("terminated the handshake");
  }

  double idleSeconds() {
    return Clock.now() - usedAt;
  }

  /** Returns whether the peer has left an idle connection open. Takes a millisecond. */
  boolean isStillOpen() {
    try {
      socket.setSoTimeout(1);
      try {
        input.read();
        return false;
      } catch (SocketTimeoutException e) {
        socket.setSoTimeout(0);
        return true;
      }
    } catch (IOException e) {
      return false;
    }
  }

  /** Closes the TCP socket, which unlike a TLS socket never blocks. */
  void close() {
    try {
      socket.close();
    } catch (IOException e) {
      Log.debug("cannot close a connection: " + e);
    }
  }

  private Socket handshake(Endpoint endpoint, SSLContext context) throws IOException {
    String name = endpoint.tlsName();
    var secure =
        (SSLSocket) context.getSocketFactory().createSocket(socket, name, endpoint.port(), false);

    SSLParameters parameters = secure.getSSLParameters();
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    // By itself, the JDK sends only names with a dot.
    if (name.matches("[a-z]([a-z0-9-]{0,61}[a-z0-9])?")) {
      parameters.setServerNames(List.of(new SNIHostName(name)));
    }
    secure.setSSLParameters(parameters);

    secure.startHandshake();
    return secure;
  }
}
