package org.example.tenure.spring;

import java.lang.System.Logger.Level;
import java.time.Duration;
import org.example.tenure.Health;
import org.example.tenure.TenureException;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.cloud.client.discovery.event.InstanceRegisteredEvent;
import org.springframework.cloud.client.serviceregistry.AutoServiceRegistration;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.ApplicationListener;
import org.springframework.context.SmartLifecycle;

/**
 * The registration of this application, whose health follows its readiness.
 *
 * <p>The default phase starts after the web server and stops before it, so the port is open for as
 * long as the instance is registered.
 */
final class RegistrationLifecycle
    implements AutoServiceRegistration,
        SmartLifecycle,
        ApplicationListener<AvailabilityChangeEvent<ReadinessState>> {
  private static final System.Logger LOG = System.getLogger(RegistrationLifecycle.class.getName());

  private final TenureServiceRegistry registry;
  private final Registration instance;
  private final Duration shutdownDelay;
  private final ApplicationEventPublisher events;
  private boolean ready;
  private boolean running;

  RegistrationLifecycle(
      TenureServiceRegistry registry,
      Registration instance,
      Duration shutdownDelay,
      ApplicationEventPublisher events) {
    this.registry = registry;
    this.instance = instance;
    this.shutdownDelay = shutdownDelay;
    this.events = events;
  }

  @Override
  public synchronized void start() {
    if (instance.getPort() <= 0) {
      LOG.log(Level.INFO, "not registering: there is no web server and no tenure.discovery.port");
      return;
    }

    registry.register(instance, ready ? Health.PASSING : Health.STARTING);
    running = true;
    events.publishEvent(new InstanceRegisteredEvent<>(this, instance));
  }

  @Override
  public synchronized void onApplicationEvent(AvailabilityChangeEvent<ReadinessState> event) {
    ready = event.getState() == ReadinessState.ACCEPTING_TRAFFIC;
    if (!running) {
      return;
    }

    try {
      registry.setStatus(instance, ready ? "UP" : "DOWN");
    } catch (TenureException | IllegalStateException e) {
      // An exception here would abort the application's shutdown. Heartbeats repeat the status.
      LOG.log(Level.WARNING, "cannot report the readiness: {0}", e.getMessage());
    }
  }

  /** Deregisters, and then gives clients time to notice before the port closes. */
  @Override
  public synchronized void stop() {
    running = false;
    registry.deregister(instance);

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
