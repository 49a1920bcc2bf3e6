package org.example.tenure.spring;

import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import org.example.tenure.Health;
import org.example.tenure.Registration;
import org.example.tenure.Service;
import org.example.tenure.Tenure;
import org.example.tenure.TenureException;
import org.springframework.util.Assert;

/** The instances that an application has registered. It needs no class of Spring Cloud. */
final class Registrar {
  /** An instance. An empty ID or host stands for the library's default. */
  record Description(
      String service,
      String id,
      String host,
      int port,
      boolean secure,
      Map<String, String> metadata) {
    private List<String> key() {
      return List.of(service, id);
    }
  }

  private final Tenure tenure;
  private final Duration ttl;
  private final Map<List<String>, Registration> registered = new ConcurrentHashMap<>();
  private volatile Duration shutdownDelay = Duration.ZERO;

  Registrar(Tenure tenure, Duration ttl) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
    this.ttl = Objects.requireNonNull(ttl, "ttl");
  }

  /** Registers an instance, and replaces any instance of the service with its ID. */
  void register(Description instance, Consumer<Service> options) {
    Service service =
        tenure
            .service(instance.service)
            .takeover()
            .port(instance.port)
            .protocol(instance.secure ? "https" : "http")
            .ttl(ttl);
    if (!instance.id.isEmpty()) {
      service.id(instance.id);
    }
    if (!instance.host.isEmpty()) {
      service.host(instance.host);
    }
    instance.metadata.forEach((name, value) -> describe(service, name, value));
    options.accept(service);

    synchronized (this) {
      deregister(instance);
      registered.put(instance.key(), service.register());
    }
  }

  void deregister(Description instance) {
    Registration registration = registered.remove(instance.key());
    if (registration != null) {
      registration.close();
      shutdownDelay = registration.shutdownDelay();
    }
  }

  /** Returns the time for which callers may still use the instance that has left last. */
  Duration shutdownDelay() {
    return shutdownDelay;
  }

  void setStatus(Description instance, String status) {
    Health health =
        switch (status.toUpperCase(Locale.ROOT)) {
          case "UP" -> Health.PASSING;
          case "DOWN" -> Health.CRITICAL;
          case "OUT_OF_SERVICE" -> Health.STARTING;
          default ->
              throw new IllegalArgumentException(
                  "the status must be UP, DOWN or OUT_OF_SERVICE, got " + status);
        };
    setHealth(instance, health, "the application's status is " + status);
  }

  void setHealth(Description instance, Health health, String note) {
    Registration registration = registered.get(instance.key());
    if (registration == null) {
      throw new IllegalStateException(
          instance.id + " of " + instance.service + " is not registered");
    }
    registration.health(health, note);
  }

  Optional<TenureException> failure(Description instance) {
    return Optional.ofNullable(registered.get(instance.key())).flatMap(Registration::failure);
  }

  boolean isUp(Description instance) {
    Registration registration = registered.get(instance.key());
    return registration != null && registration.health() == Health.PASSING;
  }

  void close() {
    registered.values().forEach(Registration::close);
    registered.clear();
  }

  private static void describe(Service service, String name, String value) {
    switch (name) {
      case "weight" -> {
        Assert.isTrue(
            value.matches("[0-9]{1,9}"), "the weight must be a whole number, got " + value);
        service.weight(Integer.parseInt(value));
      }
      case "zone" -> service.zone(value);
      case "version" -> service.version(value);
      default -> service.label(name, value);
    }
  }
}
