package org.example.tenure.spring;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.example.tenure.Tenure;
import org.jspecify.annotations.Nullable;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.util.Assert;

/**
 * The properties {@code tenure.*}, which the README describes. Those of the connection have the
 * names of the command line's environment variables, so that one environment configures both.
 *
 * @param enabled Whether to configure Tenure's beans.
 * @param endpoints Client addresses of the members, as HOST:PORT.
 * @param orderedEndpoints Whether to stay with the first endpoint that responds, instead of moving
 *     to a faster member.
 * @param ttl Time for which the session and the instance of a dead process remain.
 * @param timeout Limit of an ordinary call with its retries.
 * @param shutdownGrace Time that the listeners of latches, and then the work under locks, get to
 *     finish at shutdown.
 * @param checkInterval Time between checks of the connection, and between Gateway's route updates.
 * @param user User to authenticate as.
 * @param password Password of the user.
 * @param cacert Path of a PEM file with the trusted CA certificates.
 * @param cert Path of a PEM file with the client certificate.
 * @param key Path of a PEM file with the client certificate's PKCS#8 key.
 * @param shedlockPrefix Prefix of ShedLock's locks and keys. Required with ShedLock.
 * @param shedlockQuickTakeover Whether a task is free when its session ends, even before
 *     lockAtMostFor.
 * @param shedlockEnforceAtMostFor Whether a task is free at lockAtMostFor, even if it still runs.
 * @param lockRegistryPrefix Prefix of the LockRegistry's locks.
 * @param guardTransactions Whether to roll back transactions that are open when their lock is lost.
 */
@ConfigurationProperties(prefix = "tenure", ignoreUnknownFields = false)
record TenureProperties(
    @DefaultValue("true") boolean enabled,
    @DefaultValue List<String> endpoints,
    boolean orderedEndpoints,
    @DefaultValue("15s") String ttl,
    @DefaultValue("10s") String timeout,
    @DefaultValue("10s") String shutdownGrace,
    @DefaultValue("5s") String checkInterval,
    @DefaultValue("") String user,
    @DefaultValue("") String password,
    @DefaultValue("") String cacert,
    @DefaultValue("") String cert,
    @DefaultValue("") String key,
    @Nullable String shedlockPrefix,
    boolean shedlockQuickTakeover,
    boolean shedlockEnforceAtMostFor,
    @DefaultValue("") String lockRegistryPrefix,
    @DefaultValue("true") boolean guardTransactions,
    @DefaultValue Ssl ssl,
    @DefaultValue Discovery discovery) {

  /**
   * The properties {@code tenure.ssl.*}.
   *
   * @param bundle Name of an SSL bundle to use instead of PEM files.
   */
  record Ssl(@DefaultValue("") String bundle) {}

  /**
   * The properties {@code tenure.discovery.*}.
   *
   * @param enabled Whether to enable discovery and registration.
   * @param register Whether to register this application.
   * @param service Name of the service. Defaults to spring.application.name.
   * @param id ID of the instance. Defaults to HOST:PORT.
   * @param host Published address. Defaults to server.address, or else an address of this machine.
   * @param port Published port. Defaults to that of the web server.
   * @param secure Whether the instance serves HTTPS. Defaults to the web server's setting.
   * @param metadata Weight, zone, version and labels of the instance.
   * @param readinessInterval Time between checks of Actuator's readiness group; 0 disables them.
   * @param shutdownDelay Time between deregistering and closing the port. Defaults to what the
   *     cluster says.
   */
  record Discovery(
      boolean enabled,
      @DefaultValue("true") boolean register,
      @DefaultValue("") String service,
      @DefaultValue("") String id,
      @DefaultValue("") String host,
      @Nullable Integer port,
      @Nullable Boolean secure,
      @DefaultValue Map<String, String> metadata,
      @DefaultValue("3s") String readinessInterval,
      @Nullable String shutdownDelay) {

    Discovery {
      Assert.isTrue(
          port == null || (port >= 1 && port <= 65_535),
          "tenure.discovery.port must be between 1 and 65535, got " + port);
    }

    Duration parsedReadinessInterval() {
      return duration("tenure.discovery.readiness-interval", readinessInterval);
    }

    Optional<Duration> parsedShutdownDelay() {
      return Optional.ofNullable(shutdownDelay)
          .map(text -> duration("tenure.discovery.shutdown-delay", text));
    }
  }

  Duration parsedTtl() {
    return duration("tenure.ttl", ttl);
  }

  Duration parsedCheckInterval() {
    Duration interval = duration("tenure.check-interval", checkInterval);
    Assert.isTrue(
        interval.toMillis() > 0,
        "tenure.check-interval must be at least 1ms, got " + checkInterval);
    return interval;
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
  Tenure newClient(BeanFactory beans) {
    Assert.notEmpty(
        endpoints,
        "tenure.endpoints is not set; list the members as HOST:PORT, or set tenure.enabled=false");
    Tenure.Builder builder = Tenure.builder(String.join(",", endpoints));
    builder.ttl(parsedTtl()).timeout(duration("tenure.timeout", timeout));
    builder.orderedEndpoints(orderedEndpoints);

    if (!password.isEmpty()) {
      Assert.hasLength(user, "tenure.password needs tenure.user");
      builder.user(user, password);
    } else if (!user.isEmpty()) {
      int colon = user.indexOf(':');
      Assert.isTrue(colon >= 0, "tenure.user needs tenure.password, or the form NAME:PASSWORD");
      builder.user(user.substring(0, colon), user.substring(colon + 1));
    }

    Assert.isTrue(
        cert.isEmpty() == key.isEmpty(), "tenure.cert and tenure.key must be set together");
    if (!cert.isEmpty()) {
      builder.certificate(Path.of(cert), Path.of(key));
    }
    if (!cacert.isEmpty()) {
      builder.ca(Path.of(cacert));
    }
    if (!ssl.bundle().isEmpty()) {
      Assert.isTrue(
          cert.isEmpty() && cacert.isEmpty(),
          "set either tenure.ssl.bundle or tenure.cacert and tenure.cert, not both");
      builder.sslContextFrom(new BundleContext(beans, ssl.bundle()));
    }
    return builder.build();
  }

  /** Omits the credentials. */
  @Override
  public String toString() {
    return "TenureProperties" + endpoints;
  }
}
