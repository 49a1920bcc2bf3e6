package org.example.tenure.spring;

import java.time.Duration;
import java.util.function.Supplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.example.tenure.Health;
import org.example.tenure.Service;
import org.example.tenure.TenureException;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.context.ApplicationListener;
import org.springframework.context.SmartLifecycle;

/**
 * The registration of this application, whose health follows its readiness.
 *
 * <p>The default phase starts after the web server and stops before it, so the port is open for as
 * long as the instance is registered.
 */
class RegistrationLifecycle
    implements SmartLifecycle, ApplicationListener<AvailabilityChangeEvent<ReadinessState>> {
  static final String AUTOMATIC = "spring.cloud.service-registry.auto-registration.enabled";
  private static final Log LOG = LogFactory.getLog(RegistrationLifecycle.class);

  private final Registrar registrar;
  private final Supplier<Registrar.Description> instance;
  private final Duration shutdownDelay;
  private final Duration readinessInterval;
  private final ObjectProvider<Readiness> readiness;
  private boolean ready;
  private boolean running;

  RegistrationLifecycle(
      Registrar registrar,
      Supplier<Registrar.Description> instance,
      TenureProperties.Discovery properties,
      ObjectProvider<Readiness> readiness) {
    this.registrar = registrar;
    this.instance = instance;
    this.readiness = readiness;
    shutdownDelay = properties.parsedShutdownDelay();
    readinessInterval = properties.parsedReadinessInterval();
  }

  @Override
  public synchronized void start() {
    if (instance.get().port() <= 0) {
      LOG.info("not registering: there is no web server and no tenure.discovery.port");
      return;
    }

    registrar.register(instance.get(), this::addHealth);
    running = true;
  }

  private void addHealth(Service service) {
    service.health(ready ? Health.PASSING : Health.STARTING);

    Readiness group = readiness.getIfAvailable();
    if (!readinessInterval.isZero() && group != null && group.exists()) {
      service.check(group::passes, readinessInterval);
    }
  }

  @Override
  public synchronized void onApplicationEvent(AvailabilityChangeEvent<ReadinessState> event) {
    ready = event.getState() == ReadinessState.ACCEPTING_TRAFFIC;
    if (!running) {
      return;
    }

    try {
      registrar.setStatus(instance.get(), ready ? "UP" : "DOWN");
    } catch (TenureException | IllegalStateException e) {
      // An exception here would abort the application's shutdown. Heartbeats repeat the status.
      LOG.warn("cannot report the readiness: %s".formatted(e.getMessage()));
    }
  }

  /** Deregisters, and then gives clients time to notice before the port closes. */
  @Override
  public synchronized void stop() {
    running = false;
    registrar.deregister(instance.get());

    try {
      Thread.sleep(shutdownDelay.toMillis());
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  @Override
  public synchronized boolean isRunning() {
    return running;
  }
}
