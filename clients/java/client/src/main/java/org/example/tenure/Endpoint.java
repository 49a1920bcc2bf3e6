package org.example.tenure;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.regex.MatchResult;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A host and port as the application names them. */
record Endpoint(String host, int port, boolean isTls) {
  private static final int PORT_DEFAULT = 2379;
  private static final Pattern NOTATION =
      Pattern.compile(
          "(?:(?<scheme>https?)://)?"
              + "(?:(?:(?<name>[a-z0-9_.-]+)|\\[(?<bracketed>[0-9a-f:.]+)])(?::(?<port>[0-9]{1,5}))?"
              + "|(?<bare>[0-9a-f:.]+))/?");

  /** Parses endpoints that are separated by commas or whitespace. */
  static List<Endpoint> parseAll(String text, boolean forceTls) {
    boolean hasHttps = text.toLowerCase(Locale.ROOT).contains("https://");
    List<Endpoint> endpoints =
        Pattern.compile("[^,\\s]+")
            .matcher(text)
            .results()
            .map(MatchResult::group)
            .map(part -> parse(part, forceTls || (hasHttps && !part.contains("://"))))
            .distinct()
            .toList();
    Arguments.require(
        !endpoints.isEmpty(), "\"%s\" contains no endpoint; expected HOST:PORT", text);
    return endpoints;
  }

  private static Endpoint parse(String text, boolean forceTls) {
    Arguments.require(!text.contains("@"), "an endpoint must not contain credentials; use user()");
    String invalid = "invalid endpoint \"" + text + "\"; expected [https://]HOST[:PORT]";
    Matcher parts = NOTATION.matcher(text.toLowerCase(Locale.ROOT));
    if (!parts.matches()) {
      throw new IllegalArgumentException(invalid);
    }

    String host = parts.group("name");
    if (host == null) {
      host = Objects.requireNonNullElse(parts.group("bracketed"), parts.group("bare"));
      try {
        // With brackets, this only parses.
        InetAddress.getAllByName("[" + host + "]");
      } catch (UnknownHostException e) {
        throw new IllegalArgumentException(invalid, e);
      }
    }

    int port = parts.group("port") == null ? PORT_DEFAULT : Integer.parseInt(parts.group("port"));
    return new Endpoint(
        host,
        Arguments.range("the port of " + host, port, 1, 65_535),
        forceTls || "https".equals(parts.group("scheme")));
  }

  /** Returns the name or IP address that the certificate must have. */
  String tlsName() {
    return host.endsWith(".") ? host.substring(0, host.length() - 1) : host;
  }

  boolean isAddress() {
    return host.contains(":") || host.matches("[0-9.]+");
  }

  @Override
  public String toString() {
    return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
  }
}
