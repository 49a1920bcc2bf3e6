package org.example.tenure.spring;

import java.time.Duration;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import org.example.tenure.Health;
import org.example.tenure.Service;
import org.example.tenure.Tenure;
import org.jspecify.annotations.Nullable;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.client.serviceregistry.ServiceRegistry;
import org.springframework.util.Assert;

/**
 * Spring Cloud's registration of instances. The metadata {@code weight}, {@code zone} and {@code
 * version} set those fields of an instance, and other entries become its labels.
 */
public final class TenureServiceRegistry implements ServiceRegistry<Registration> {
  private record Key(String service, String id) {
    static Key of(Registration instance) {
      String address = instance.getHost() + ":" + instance.getPort();
      return new Key(
          instance.getServiceId(), Objects.requireNonNullElse(instance.getInstanceId(), address));
    }
  }

  private final Tenure tenure;
  private final Duration ttl;
  private final Map<Key, org.example.tenure.Registration> registered = new HashMap<>();

  /** Creates a registry whose instances are lost {@code ttl} after their process. */
  public TenureServiceRegistry(Tenure tenure, Duration ttl) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
    this.ttl = Objects.requireNonNull(ttl, "ttl");
  }

  /** Registers an instance as {@code UP}. It replaces any instance of the service with its id. */
  @Override
  public void register(@Nullable Registration instance) {
    register(Objects.requireNonNull(instance, "instance"), Health.PASSING);
  }

  synchronized void register(Registration instance, Health health) {
    Key key = Key.of(instance);
    Service service =
        tenure
            .service(key.service())
            .id(key.id())
            .takeover()
            .host(instance.getHost())
            .port(instance.getPort())
            .protocol(instance.isSecure() ? "https" : "http")
            .ttl(ttl)
            .health(health);
    Map<String, String> metadata = instance.getMetadata();
    if (metadata != null) {
      metadata.forEach((name, value) -> describe(service, name, value));
    }

    deregister(instance);
    registered.put(key, service.register());
  }

  @Override
  public synchronized void deregister(@Nullable Registration instance) {
    var registration = instance == null ? null : registered.remove(Key.of(instance));
    if (registration != null) {
      registration.close();
    }
  }

  /** Puts an instance into rotation with UP, and takes it out with DOWN or OUT_OF_SERVICE. */
  @Override
  public synchronized void setStatus(Registration instance, String status) {
    Health health =
        switch (status.toUpperCase(Locale.ROOT)) {
          case "UP" -> Health.PASSING;
          case "DOWN", "OUT_OF_SERVICE" -> Health.CRITICAL;
          default ->
              throw new IllegalArgumentException(
                  "the status must be UP, DOWN or OUT_OF_SERVICE, got " + status);
        };

    Key key = Key.of(instance);
    var registration = registered.get(key);
    if (registration == null) {
      throw new IllegalStateException(key.id() + " of " + key.service() + " is not registered");
    }
    registration.health(health, "the application's status is " + status);
  }

  /** Returns the string UP or DOWN. */
  @Override
  @SuppressWarnings({"unchecked", "TypeParameterUnusedInFormals"}) // The interface's signature.
  public synchronized <T> T getStatus(Registration instance) {
    var registration = registered.get(Key.of(instance));
    return (T) (registration != null && registration.health() == Health.PASSING ? "UP" : "DOWN");
  }

  @Override
  public synchronized void close() {
    registered.values().forEach(org.example.tenure.Registration::close);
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
