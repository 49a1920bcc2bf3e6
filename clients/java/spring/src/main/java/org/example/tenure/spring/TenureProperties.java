package org.example.tenure.spring;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.example.tenure.Tenure;
import org.jspecify.annotations.Nullable;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.util.Assert;

/**
 * The properties {@code tenure.*}, which the README describes. Those of the connection have the
 * names of the command line's environment variables, so that one environment configures both.
 */
@ConfigurationProperties(prefix = "tenure", ignoreUnknownFields = false)
record TenureProperties(
    @DefaultValue("true") boolean enabled,
    @DefaultValue List<String> endpoints,
    @DefaultValue("15s") String ttl,
    @DefaultValue("10s") String timeout,
    @DefaultValue("10s") String shutdownGrace,
    @DefaultValue("") String user,
    @DefaultValue("") String password,
    @DefaultValue("") String cacert,
    @DefaultValue("") String cert,
    @DefaultValue("") String key,
    @DefaultValue("shedlock/") String shedlockPrefix,
    @DefaultValue("") String lockRegistryPrefix,
    @DefaultValue Discovery discovery) {

  /** The properties {@code tenure.discovery.*}. */
  record Discovery(
      boolean enabled,
      @DefaultValue("true") boolean register,
      @DefaultValue("") String service,
      @DefaultValue("") String id,
      @DefaultValue("") String host,
      @Nullable Integer port,
      @Nullable Boolean secure,
      @DefaultValue Map<String, String> metadata,
      @DefaultValue("2s") String shutdownDelay) {

    Discovery {
      Assert.isTrue(
          port == null || (port >= 1 && port <= 65_535),
          "tenure.discovery.port must be between 1 and 65535, got " + port);
    }

    Duration parsedShutdownDelay() {
      return duration("tenure.discovery.shutdown-delay", shutdownDelay);
    }
  }

  Duration parsedTtl() {
    return duration("tenure.ttl", ttl);
  }

  Duration parsedShutdownGrace() {
    return duration("tenure.shutdown-grace", shutdownGrace);
  }

  /** Requires a unit, because Spring's users expect milliseconds and Tenure's expect seconds. */
  private static Duration duration(String property, String value) {
    String text = value.strip();
    Assert.isTrue(
        text.equals("0") || !text.matches("[-+.0-9]*"),
        property + " needs a unit, as in 15s or 500ms, got '" + text + "'");

    Duration duration;
    try {
      duration = DurationStyle.detectAndParse(text);
    } catch (IllegalArgumentException e) {
      throw new IllegalArgumentException(property + ": " + e.getMessage(), e);
    }
    Assert.isTrue(!duration.isNegative(), property + " must not be negative, got " + text);
    return duration;
  }

  /** Builds a client, which connects at its first call. */
  Tenure newClient() {
    Assert.notEmpty(
        endpoints,
        "tenure.endpoints is not set; list the members as HOST:PORT, or set tenure.enabled=false");
    Tenure.Builder builder = Tenure.builder(String.join(",", endpoints));
    builder.ttl(parsedTtl()).timeout(duration("tenure.timeout", timeout));

    String[] login = password.isEmpty() ? user.split(":", 2) : new String[] {user, password};
    Assert.isTrue(
        user.isEmpty() == (login.length == 1),
        "tenure.user and tenure.password must be set together");
    if (!user.isEmpty()) {
      builder.user(login[0], login[1]);
    }

    Assert.isTrue(
        cert.isEmpty() == key.isEmpty(), "tenure.cert and tenure.key must be set together");
    if (!cert.isEmpty()) {
      builder.certificate(Path.of(cert), Path.of(key));
    }
    if (!cacert.isEmpty()) {
      builder.ca(Path.of(cacert));
    }
    return builder.build();
  }

  /** Omits the credentials. */
  @Override
  public String toString() {
    return "TenureProperties" + endpoints;
  }
}
