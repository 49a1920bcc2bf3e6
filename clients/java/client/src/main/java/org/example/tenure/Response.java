package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.net.ProtocolException;
import java.util.Locale;

/** An HTTP/1.1 response, whose body is read whole or line by line. */
final class Response {
  private static final int LINE_BYTES_MAX = 16 << 10;
  private static final int HEADERS_MAX = 200;
  private static final int MESSAGE_BYTES_MAX = 256 << 20;

  final int status;

  /** The headers, by their names in lower case. */
  final Json headers;

  private final InputStream input;
  private final boolean isChunked;
  private final boolean endsWithConnection;

  /** Unread bytes of the body or of its current chunk. */
  private long unread;

  private boolean isInChunk;
  private boolean isComplete;

  Response(InputStream input) throws IOException {
    this.input = input;
    String line;
    Json fields;
    do {
      line = readProtocolLine(input);
      if (!line.startsWith("HTTP/1.") || line.length() < 12) {
        throw new ProtocolException(
            "the response is not HTTP/1.1; check that this is a client port");
      }
      fields = readHeaders(input);
    } while (line.charAt(9) == '1');

    status = (int) parseNumber(line.substring(9, 12), 10);
    headers = line.startsWith("HTTP/1.0") ? fields.with("connection", "close") : fields;
    isChunked = headers.text("transfer-encoding").equalsIgnoreCase("chunked");
    endsWithConnection = !isChunked && !headers.has("content-length");
    if (!isChunked) {
      unread =
          endsWithConnection ? Long.MAX_VALUE : parseNumber(headers.text("content-length"), 10);
    }
  }

  String readBody() throws IOException {
    var body = new ByteArrayOutputStream();
    while (hasMore()) {
      byte[] part = input.readNBytes((int) Math.min(unread, 8192));
      body.writeBytes(part);
      advance(part.length, body.size());
    }
    return body.toString(UTF_8);
  }

  /** Returns the next message of a stream. Streams are endless, so their end is an error. */
  String readLine() throws IOException {
    var line = new ByteArrayOutputStream();
    while (hasMore()) {
      int next = input.read();
      advance(next < 0 ? 0 : 1, line.size());
      if (next == '\n') {
        return line.toString(UTF_8);
      }
      line.write(next);
    }
    throw new EOFException("the stream has ended");
  }

  boolean allowsReuse() {
    return isComplete
        && !endsWithConnection
        && !headers.text("connection").equalsIgnoreCase("close");
  }

  private boolean hasMore() throws IOException {
    if (unread == 0 && isChunked && !isComplete) {
      if (isInChunk) {
        readProtocolLine(input);
      }
      isInChunk = true;
      unread = parseNumber(readProtocolLine(input).split(";", 2)[0].trim(), 16);
      if (unread == 0) {
        readHeaders(input);
      }
    }
    isComplete = unread == 0;
    return !isComplete;
  }

  private void advance(int bytes, int total) throws IOException {
    if (bytes == 0 && !endsWithConnection) {
      throw new EOFException("the response is incomplete");
    }
    if (total > MESSAGE_BYTES_MAX) {
      throw new ProtocolException("the response exceeds " + MESSAGE_BYTES_MAX + " bytes");
    }
    unread = bytes == 0 ? 0 : unread - bytes;
  }

  private static Json readHeaders(InputStream input) throws IOException {
    Json headers = new Json();
    for (int count = 0; count < HEADERS_MAX; count++) {
      String line = readProtocolLine(input);
      if (line.isEmpty()) {
        return headers;
      }
      int colon = Math.max(line.indexOf(':'), 0);
      headers.with(
          line.substring(0, colon).toLowerCase(Locale.ROOT), line.substring(colon + 1).trim());
    }
    throw new ProtocolException("the response has too many headers");
  }

  private static String readProtocolLine(InputStream input) throws IOException {
    var line = new StringBuilder(64);
    while (line.length() < LINE_BYTES_MAX) {
      int next = input.read();
      switch (next) {
        case -1 -> throw new EOFException("the connection was closed");

        case '\n' -> {
          return line.toString().trim();
        }
        default -> line.append((char) next);
      }
    }
    throw new ProtocolException("a header exceeds " + LINE_BYTES_MAX + " bytes");
  }

  private static long parseNumber(String text, int radix) throws IOException {
    try {
      return Integer.toUnsignedLong(Integer.parseUnsignedInt(text, radix));
    } catch (NumberFormatException e) {
      throw new IOException("the response has an invalid status or length", e);
    }
  }
}
