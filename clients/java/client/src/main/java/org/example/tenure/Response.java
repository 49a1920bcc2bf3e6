package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.net.ProtocolException;
import java.util.Locale;
import org.apache.hc.core5.http.ClassicHttpResponse;
import org.apache.hc.core5.http.Header;
import org.apache.hc.core5.http.impl.DefaultConnectionReuseStrategy;

/** A response, whose body is read whole or line by line. */
final class Response {
  private static final int MESSAGE_BYTES_MAX = 256 << 20;

  final int status;

  private final ClassicHttpResponse message;

  /** Never closed, because that would read an endless stream to its end. */
  private final InputStream body;

  Response(ClassicHttpResponse message) throws IOException {
    this.message = message;
    status = message.getCode();
    body = message.getEntity().getContent();
  }

  /** Returns the headers, by their names in lower case. */
  Json headers() {
    Json headers = new Json();
    for (Header header : message.getHeaders()) {
      headers.with(header.getName().toLowerCase(Locale.ROOT), header.getValue());
    }
    return headers;
  }

  String readBody() throws IOException {
    // With the exact length, a small body needs no large buffer.
    long length = message.getEntity().getContentLength();
    checkSize(length);
    byte[] bytes = body.readNBytes(length < 0 ? MESSAGE_BYTES_MAX + 1 : (int) length);
    checkSize(bytes.length);
    return new String(bytes, UTF_8);
  }

  /** Returns the next message of a stream. Streams are endless, so their end is an error. */
  String readLine() throws IOException {
    var line = new ByteArrayOutputStream();
    for (int next = body.read(); next != '\n'; next = body.read()) {
      if (next < 0) {
        throw new EOFException("the stream has ended");
      }
      line.write(next);
      checkSize(line.size());
    }
    return line.toString(UTF_8);
  }

  /** Returns whether the connection can take another request once the body has been read. */
  boolean allowsReuse() {
    return DefaultConnectionReuseStrategy.INSTANCE.keepAlive(null, message, null);
  }

  private static void checkSize(long bytes) throws ProtocolException {
    if (bytes > MESSAGE_BYTES_MAX) {
      throw new ProtocolException("the response exceeds " + MESSAGE_BYTES_MAX + " bytes");
    }
  }
}
