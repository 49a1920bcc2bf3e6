package org.example.tenure;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import org.jspecify.annotations.Nullable;

/** A builder for this process's instance of a service. */
public final class Service {
  /** Code that runs while an instance is registered. */
  @FunctionalInterface
  public interface Work<E extends Exception> {
    void run(Registration instance) throws E, InterruptedException;
  }

  private final Cluster cluster;
  private final Registry registry;
  private final Json endpoint = new Json();
  private Json description;
  private Health health = Health.PASSING;
  private @Nullable HealthCheck check;
  private boolean takeover;

  Service(Cluster cluster, Registry registry, String name) {
    this.cluster = cluster;
    this.registry = registry;
    description = Json.of("service", name);
  }

  /** Sets the instance's id. The default is the host name with a random suffix. */
  public Service id(String id) {
    return with("id", Arguments.text("the instance id", id, 1, Arguments.ID_BYTES_MAX));
  }

  /** Replaces a live instance with the same id, such as this process before a crash. */
  public Service takeover() {
    takeover = true;
    return this;
  }

  /**
   * Sets the advertised host. The default is this machine's address on the route to the cluster.
   */
  public Service host(String host) {
    endpoint.with("host", Arguments.name("the host", host));
    return this;
  }

  public Service port(int port) {
    endpoint.with("port", Arguments.range("the port", port, 1, 65_535));
    return this;
  }

  public Service protocol(String protocol) {
    endpoint.with("protocol", text("the protocol", protocol));
    return this;
  }

  public Service label(String key, String value) {
    description = Arguments.withLabel(description, key, value);
    return this;
  }

  public Service labels(Map<String, String> labels) {
    labels.forEach(this::label);
    return this;
  }

  public Service version(String version) {
    return with("version", text("the version", version));
  }

  public Service zone(String zone) {
    return with("zone", text("the zone", zone));
  }

  /** Sets the relative share of the traffic, by default 100. */
  public Service weight(int weight) {
    return with("weight", Arguments.range("the weight", weight, 0, 65_535));
  }

  /**
   * Sets how long the instance outlives its last heartbeat. The default is the service's policy.
   */
  public Service ttl(Duration ttl) {
    return with("ttl_s", Arguments.ttl(ttl));
  }

  /** Sets the initial health, by default passing. */
  public Service health(Health health) {
    this.health = Objects.requireNonNull(health, "health");
    return this;
  }

  /** Runs a check every 5 s; see {@link #check(Callable, Duration)}. */
  public Service check(Callable<Boolean> check) {
    return check(check, Duration.ofSeconds(5));
  }

  /**
   * Runs a check at an interval. The instance receives traffic from its first success until three
   * failures in a row. It fails if it returns false, throws, or outlasts both the interval and 2 s.
   */
  public Service check(Callable<Boolean> check, Duration every) {
    this.check =
        new HealthCheck(
            Objects.requireNonNull(check, "check"),
            Arguments.positiveSeconds("the interval", every));
    return this;
  }

  /**
   * Keeps the instance registered while {@code work} runs on this thread. If that throws, the
   * instance is recorded as failed, unless it was interrupted or cancelled, or the client is
   * closing.
   */
  public <E extends Exception> void run(Work<E> work) throws E, InterruptedException {
    Objects.requireNonNull(work, "work");
    try (Registration instance = register()) {
      try {
        work.run(instance);
      } catch (Exception | Error e) {
        boolean wasStopped =
            e instanceof InterruptedException
                || e instanceof CancellationException
                || Thread.currentThread().isInterrupted();
        if (!wasStopped) {
          instance.recordFailure(e);
        }
        throw e;
      }
    }
  }

  /**
   * Registers the instance, and keeps it registered until it or the client is closed. In an outage
   * that outlasts the client's timeout, it logs a warning and continues in the background.
   */
  public Registration register() {
    Arguments.require(
        endpoint.has("port") || !(endpoint.has("host") || endpoint.has("protocol")),
        "an instance with a host or protocol needs a port");
    Json instance = description.copy();
    if (!instance.has("id")) {
      instance.with("id", Host.newId());
    }
    if (!endpoint.has("host") || Host.isLocal(endpoint.text("host"))) {
      instance.with("machine", Host.NAME);
    }
    if (endpoint.has("port")) {
      instance.with(
          "endpoints",
          List.of(
              endpoint.has("host")
                  ? endpoint.copy()
                  : endpoint.copy().with("host", defaultHost())));
    }

    Registration registration = new Registration(cluster, registry, instance, health);
    registration.start(takeover, !description.has("id"), check);
    return registration;
  }

  private String defaultHost() {
    cluster.checkOpen();
    try {
      cluster.members.current(Limit.after(cluster.timeout));
    } catch (Fault fault) {
      throw new UnavailableException(fault.text);
    }
    return Host.address(cluster.members.all());
  }

  private Service with(String field, Object value) {
    description.with(field, value);
    return this;
  }

  private static String text(String what, String text) {
    return Arguments.text(what, text, 0, Arguments.TEXT_BYTES_MAX);
  }
}
