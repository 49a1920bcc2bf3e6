package org.example.tenure.spring;

import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import org.example.tenure.Tenure;
import org.jspecify.annotations.Nullable;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.client.serviceregistry.ServiceRegistry;

/**
 * Spring Cloud's registration of instances. The metadata {@code weight}, {@code zone} and {@code
 * version} set those fields of an instance, and other entries become its labels.
 */
public final class TenureServiceRegistry implements ServiceRegistry<Registration>, AutoCloseable {
  final Registrar registrar;

  /** Creates a registry whose instances are lost {@code ttl} after their process. */
  public TenureServiceRegistry(Tenure tenure, Duration ttl) {
    registrar = new Registrar(tenure, ttl);
  }

  /** Registers an instance as {@code UP}. It replaces any instance of the service with its id. */
  @Override
  public void register(@Nullable Registration instance) {
    registrar.register(describe(Objects.requireNonNull(instance, "instance")), service -> {});
  }

  @Override
  public void deregister(@Nullable Registration instance) {
    if (instance != null) {
      registrar.deregister(describe(instance));
    }
  }

  /** Puts an instance into rotation with UP, and takes it out with DOWN or OUT_OF_SERVICE. */
  @Override
  public void setStatus(Registration instance, String status) {
    registrar.setStatus(describe(instance), status);
  }

  /** Returns the string UP or DOWN. */
  @Override
  @SuppressWarnings({"unchecked", "TypeParameterUnusedInFormals"}) // The interface's signature.
  public <T> T getStatus(Registration instance) {
    return (T) (registrar.isUp(describe(instance)) ? "UP" : "DOWN");
  }

  @Override
  public void close() {
    registrar.close();
  }

  static Registrar.Description describe(Registration instance) {
    String address = instance.getHost() + ":" + instance.getPort();
    return new Registrar.Description(
        instance.getServiceId(),
        Objects.requireNonNullElse(instance.getInstanceId(), address),
        instance.getHost(),
        instance.getPort(),
        instance.isSecure(),
        Objects.requireNonNullElse(instance.getMetadata(), Map.of()));
  }
}
