package org.example.tenure;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ProtocolException;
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
import org.apache.hc.core5.http.ClassicHttpRequest;
import org.apache.hc.core5.http.ClassicHttpResponse;
import org.apache.hc.core5.http.HttpException;
import org.apache.hc.core5.http.HttpStatus;
import org.apache.hc.core5.http.config.Http1Config;
import org.apache.hc.core5.http.impl.io.DefaultBHttpClientConnection;
import org.apache.hc.core5.http.impl.io.DefaultHttpResponseParserFactory;
import org.apache.hc.core5.io.CloseMode;

/**
 * A blocking HTTP/1.1 connection. One thread uses it at a time, and any thread may close it.
 *
 * <p>Apache HttpCore writes and parses the messages. Its request executor is not used, because it
 * closes the connection when a write fails, and so loses a TLS alert or the refusal of a large
 * body. The JDK's HttpClient cannot connect to a chosen address of a name.
 */
final class Connection {
  private static final Http1Config LIMITS =
      Http1Config.custom()
          .setBufferSize(8 << 10)
          .setMaxLineLength(16 << 10)
          .setMaxHeaderCount(200)
          .build();

  private final Socket socket = new Socket(Proxy.NO_PROXY);
  private final DefaultBHttpClientConnection http =
      new DefaultBHttpClientConnection(
          LIMITS, null, null, null, null, null, new DefaultHttpResponseParserFactory(LIMITS)) {
        // HttpCore calls this when it cannot write a body, but the reason is still to be read.
        @Override
        public void close(CloseMode mode) {}
      };

  /** The socket, or the TLS layer on it. */
  private Socket stream = socket;

  private boolean hasResponded;
  private double usedAt;

  /** Connects, unless that has been done. */
  void open(Endpoint endpoint, InetAddress address, Supplier<SSLContext> tls) throws IOException {
    if (socket.isConnected()) {
      return;
    }
    socket.setTcpNoDelay(true);
    socket.connect(new InetSocketAddress(address, endpoint.port()));

    stream = endpoint.isTls() ? handshake(endpoint, tls.get()) : socket;
    http.bind(stream);
  }

  Response send(ClassicHttpRequest request) throws IOException {
    try {
      write(request);
      ClassicHttpResponse response = http.receiveResponseHeader();
      while (response.getCode() < HttpStatus.SC_SUCCESS) {
        response = http.receiveResponseHeader();
      }
      http.receiveResponseEntity(response);

      hasResponded = true;
      usedAt = Clock.now();
      return new Response(response);
    } catch (HttpException | IllegalArgumentException e) {
      // The parser throws the latter for the status 000.
      throw new ProtocolException("the response is not HTTP/1.1; check that this is a client port");
    }
  }

  private void write(ClassicHttpRequest request) throws HttpException, IOException {
    try {
      http.sendRequestHeader(request);
      http.sendRequestEntity(request);
      http.flush();
    } catch (SocketException e) {
      // The reason may be waiting to be read: a TLS alert, or the refusal of a large body.
      Log.debug("cannot send the whole request: " + e);
    }
  }

  /**
   * Returns whether an error means that one side has rejected the handshake. With TLS 1.3, the
   * server's verdict arrives in place of the first response.
   */
  boolean isRejection(IOException error) {
    if (hasResponded || socket.isClosed() || !(error instanceof SSLException)) {
      return false;
    }
    return http.isOpen()
        ? String.valueOf(error.getMessage()).contains("fatal alert")
        : !(error.getCause() instanceof IOException)
            && !String.valueOf(error.getMessage()).contains("terminated the handshake");
  }

  double idleSeconds() {
    return Clock.now() - usedAt;
  }

  /**
   * Returns whether the peer has left an idle connection open. Takes a millisecond. HttpCore's
   * {@code isStale} would accept a connection on which a proxy has sent its last response, a 408.
   */
  boolean isStillOpen() {
    try {
      socket.setSoTimeout(1);
      try {
        stream.getInputStream().read();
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
