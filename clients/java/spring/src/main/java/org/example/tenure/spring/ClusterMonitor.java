package org.example.tenure.spring;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.example.tenure.ClusterChangedException;
import org.example.tenure.RefusedException;
import org.example.tenure.Tenure;
import org.example.tenure.UntrustedException;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.context.SmartLifecycle;
import org.springframework.scheduling.support.TaskUtils;

/** Checks the connection from the application's start on, so that health checks never wait. */
final class ClusterMonitor implements SmartLifecycle {
  private static final Log LOG = LogFactory.getLog(ClusterMonitor.class);
  private static final long START_SECONDS_MAX = 2;
  private static final List<String> WORST_FIRST = List.of("DOWN", "UNKNOWN", "UP");

  /** Failed logins are throttled and audited, so a refusal is checked less often. */
  private static final int INTERVALS_AFTER_REFUSAL = 6;

  /** The result of a check, with a status of Actuator. */
  record State(String status, String error) {
    static final State UP = new State("UP", "");

    boolean isUp() {
      return status.equals("UP");
    }

    Map<String, String> details() {
      return isUp() ? Map.of() : Map.of("error", error);
    }
  }

  /** A bean that the monitor calls after each successful check. */
  interface Listener extends Runnable {}

  private final Tenure tenure;
  private final List<Listener> listeners;
  private final Duration interval;
  private final CountDownLatch firstCheck = new CountDownLatch(1);
  private volatile AtomicBoolean stopped = new AtomicBoolean(true);
  private volatile State state = new State("UNKNOWN", "the cluster has not responded yet");

  ClusterMonitor(Tenure tenure, Duration interval, List<Listener> listeners) {
    this.listeners = listeners;
    this.tenure = tenure;
    this.interval = interval;
  }

  State state() {
    return state;
  }

  /** Returns the state of the connection, then the worst of the registration and the candidates. */
  State health(ObjectProvider<RegistrationLifecycle> registration) {
    State connection = state;
    if (!connection.isUp()) {
      return connection;
    }

    List<State> states = new ArrayList<>();
    registration.ifAvailable(lifecycle -> states.add(lifecycle.state()));
    tenure.electionFailures().forEach((name, error) -> states.add(ofCandidate(name, error)));
    return states.stream()
        .min(Comparator.comparingInt(one -> WORST_FIRST.indexOf(one.status)))
        .orElse(State.UP);
  }

  private static State ofCandidate(String election, RuntimeException error) {
    // Like an outage, a full or split cluster concerns all instances at once.
    boolean concernsAll =
        error instanceof RefusedException refusal
            && List.of("QUOTA", "QUEUE_FULL", "TWO_CLUSTERS").contains(refusal.reason());
    return new State(
        concernsAll ? "UNKNOWN" : "DOWN",
        "cannot stand in election %s: %s".formatted(election, error.getMessage()));
  }

  /** Waits briefly for the first check, so that a wrong login appears in the log of the start. */
  @Override
  public void start() {
    stopped = new AtomicBoolean();
    checkAfter(Duration.ZERO, stopped);

    try {
      if (!firstCheck.await(START_SECONDS_MAX, TimeUnit.SECONDS)) {
        LOG.info("starting without a response from Tenure");
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  @Override
  public void stop() {
    stopped.set(true);
  }

  @Override
  public boolean isRunning() {
    return !stopped.get();
  }

  /** Starts before the web server, which serves the health. */
  @Override
  public int getPhase() {
    return 0;
  }

  /** Repeats the check until the flag of its own start is set. */
  private void checkAfter(Duration pause, AtomicBoolean isStopped) {
    if (!isStopped.get()) {
      var _ = Background.after(pause, () -> checkAfter(step(), isStopped));
    }
  }

  /** Checks once, and returns the pause until the next time. */
  private Duration step() {
    State found = check();
    boolean isNews = firstCheck.getCount() > 0 || !found.status.equals(state.status);
    if (isNews && isRunning()) {
      report(found);
    }

    state = found;
    firstCheck.countDown();
    if (found.isUp()) {
      listeners.forEach(
          listener -> TaskUtils.decorateTaskWithErrorHandler(listener, null, true).run());
    }
    return found.status.equals("DOWN") ? interval.multipliedBy(INTERVALS_AFTER_REFUSAL) : interval;
  }

  private State check() {
    try {
      tenure.ping();
      return State.UP;
    } catch (RefusedException | UntrustedException | ClusterChangedException e) {
      return new State("DOWN", String.valueOf(e.getMessage()));
    } catch (RuntimeException e) {
      // DOWN would make probes restart or remove all instances at once, which ends no outage.
      return new State("UNKNOWN", String.valueOf(e.getMessage()));
    }
  }

  private static void report(State state) {
    switch (state.status) {
      case "UP" -> LOG.info("connected to Tenure");
      case "DOWN" ->
          LOG.error(
              "cannot use Tenure: %s; check tenure.user, tenure.password and the TLS properties"
                  .formatted(state.error));
      default -> LOG.warn("cannot reach Tenure at tenure.endpoints: %s".formatted(state.error));
    }
  }
}
