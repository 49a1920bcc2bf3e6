package org.example.tenure.spring;

import java.time.Duration;
import java.util.Optional;
import java.util.function.Supplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.example.tenure.Health;
import org.example.tenure.RefusedException;
import org.example.tenure.Service;
import org.example.tenure.TenureException;
import org.example.tenure.UntrustedException;
import org.example.tenure.spring.ClusterMonitor.State;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.boot.context.event.ApplicationFailedEvent;
import org.springframework.context.ApplicationEvent;
import org.springframework.context.ApplicationListener;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.event.ContextClosedEvent;

/**
 * The registration of this application, whose health follows its readiness.
 *
 * <p>The default phase starts after the web server and stops before it, so the port is open for as
 * long as the instance is registered. The client outlasts outages by itself.
 */
class RegistrationLifecycle implements SmartLifecycle, ApplicationListener<ApplicationEvent> {
  static final String AUTOMATIC = "spring.cloud.service-registry.auto-registration.enabled";
  private static final Log LOG = LogFactory.getLog(RegistrationLifecycle.class);

  /** Failed logins are throttled and audited, so a refused registration is repeated less often. */
  private static final Duration PAUSE_AFTER_REFUSAL = Duration.ofSeconds(30);

  private static final State UNREGISTERED = new State("UNKNOWN", "the instance is not registered");

  /** A refusal fails the application's start. Otherwise the registration is repeated. */
  boolean isRequired;

  /** Runs after each registration. */
  Runnable announcement = () -> {};

  private final Registrar registrar;
  private final Supplier<Registrar.Description> instance;
  private final Optional<Duration> shutdownDelay;
  private final Duration readinessInterval;
  private final ObjectProvider<Readiness> readiness;
  private final ConfigurableApplicationContext context;
  private volatile boolean ready;
  private volatile boolean running;
  private volatile boolean hasLeft;
  private volatile State state = UNREGISTERED;

  RegistrationLifecycle(
      Registrar registrar,
      Supplier<Registrar.Description> instance,
      TenureProperties.Discovery properties,
      ObjectProvider<Readiness> readiness,
      ConfigurableApplicationContext context) {
    this.registrar = registrar;
    this.instance = instance;
    this.readiness = readiness;
    this.context = context;
    shutdownDelay = properties.parsedShutdownDelay();
    readinessInterval = properties.parsedReadinessInterval();
  }

  /** Returns UP once the instance is registered, or if there is none to register. Never waits. */
  State state() {
    State own = state;
    return running && own.isUp()
        ? registrar.failure(instance.get()).map(RegistrationLifecycle::stateAfter).orElse(own)
        : own;
  }

  @Override
  public void start() {
    running = true;
    state = UNREGISTERED;
    register(isRequired);
  }

  /** Registers the instance. Events and the shutdown do not wait for that, so it catches up. */
  private void register(boolean mustSucceed) {
    if (!running || state.isUp()) {
      return;
    }

    boolean wasReady = ready;
    try {
      if (instance.get().port() <= 0) {
        LOG.info("not registering: there is no web server and no tenure.discovery.port");
        running = false;
        state = State.UP;
        return;
      }
      registrar.register(instance.get(), service -> addHealth(service, wasReady));
    } catch (RuntimeException e) {
      if (mustSucceed) {
        throw e;
      }
      onFailure(e);
      return;
    }

    state = State.UP;
    if (!running) {
      registrar.deregister(instance.get());
      return;
    }
    if (ready != wasReady) {
      reportReadiness();
    }
    announcement.run();
  }

  @SuppressWarnings("FutureReturnValueIgnored") // The retries end by themselves.
  private void onFailure(RuntimeException error) {
    if (!running) {
      return;
    }

    if (state.equals(UNREGISTERED)) {
      LOG.error("the application runs unregistered, and keeps trying to register", error);
    }
    state = stateAfter(error);
    Background.after(PAUSE_AFTER_REFUSAL, () -> register(false));
  }

  private static State stateAfter(RuntimeException error) {
    boolean isOutage =
        error instanceof TenureException
            && !(error instanceof RefusedException || error instanceof UntrustedException);
    return new State(isOutage ? "UNKNOWN" : "DOWN", "cannot register: " + error.getMessage());
  }

  private void addHealth(Service service, boolean isReady) {
    service.health(isReady ? Health.PASSING : Health.STARTING);

    Readiness group = readiness.getIfAvailable();
    if (!readinessInterval.isZero() && group != null && group.exists()) {
      service.check(group::passes, readinessInterval);
    }
  }

  @Override
  public void onApplicationEvent(ApplicationEvent event) {
    if (event instanceof AvailabilityChangeEvent<?> change
        && change.getState() instanceof ReadinessState changed) {
      ready = changed == ReadinessState.ACCEPTING_TRAFFIC;
      if (running && state.isUp()) {
        reportReadiness();
      }
    }

    if (event instanceof ApplicationFailedEvent failed
        && context.equals(failed.getApplicationContext())) {
      reportFailedStart();
    }

    // The readiness group fails from now on, and leaders can delay `stop`. The events of child
    // contexts arrive here too.
    if (event instanceof ContextClosedEvent && context.isClosed()) {
      leave();
    }
  }

  private void reportReadiness() {
    boolean isReady = ready;
    try {
      // Boot refuses traffic in each shutdown, where CRITICAL would count as a failure.
      Health health = isReady ? Health.PASSING : Health.STARTING;
      registrar.setHealth(instance.get(), health, isReady ? "" : "the application refuses traffic");
    } catch (TenureException | IllegalStateException e) {
      // An exception here would abort the application's shutdown. Heartbeats repeat the status.
      LOG.warn("cannot report the readiness: %s".formatted(e.getMessage()));
    }

    // This report may have overtaken a later one.
    if (isReady != ready) {
      reportReadiness();
    }
  }

  /** Registers again without the check, whose verdict would hide the health. */
  private void reportFailedStart() {
    if (!state.isUp()) {
      return;
    }

    try {
      registrar.register(instance.get(), service -> service.health(Health.CRITICAL));
    } catch (TenureException e) {
      LOG.warn("cannot report the failed start: %s".formatted(e.getMessage()));
    }
  }

  private void leave() {
    boolean wasRegistered = state.isUp();
    state = UNREGISTERED;
    if (wasRegistered) {
      hasLeft = true;
      registrar.deregister(instance.get());
    }
  }

  /** Deregisters, and then gives clients time to notice before the port closes. */
  @Override
  public void stop() {
    running = false;
    leave();
    if (!hasLeft) {
      return;
    }

    hasLeft = false;
    try {
      Thread.sleep(shutdownDelay.orElseGet(registrar::shutdownDelay).toMillis());
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  @Override
  public boolean isRunning() {
    return running;
  }
}
