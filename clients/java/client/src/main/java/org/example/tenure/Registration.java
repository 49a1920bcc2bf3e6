package org.example.tenure;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import org.jspecify.annotations.Nullable;

/** A registered instance. It sends heartbeats, and registers again after an outage or a restore. */
public final class Registration implements AutoCloseable {
  private static final int NOTE_BYTES_MAX = 1024;
  private static final double DRAIN_SECONDS_MAX = 86_400;
  private static final AtomicLong LAST_INCARNATION = new AtomicLong();

  private record Status(Health health, String note) {}

  private final Cluster cluster;
  private final Registry registry;
  private final Json description;
  private final Json identity;
  private final AtomicBoolean isClosed = new AtomicBoolean();
  private final Limit life = Limit.until(isClosed::get);
  private final Semaphore changes = new Semaphore(0);

  /** Held during calls, so that an earlier health does not overtake a later one. */
  private final ReentrantLock sending = new ReentrantLock(true);

  private long sequence;
  private volatile boolean takeover;
  private volatile boolean isPending = true;
  private volatile boolean hasOwnId;
  private volatile @Nullable TenureException failure;
  private volatile @Nullable Throwable workError;

  /** The default applies if the server tells none. */
  private volatile Duration shutdownDelay = Duration.ofSeconds(8);

  private volatile Status declared;
  private volatile Status checked = new Status(Health.PASSING, "");
  private volatile @Nullable Json drain;
  private volatile Timeline timeline;
  private volatile Deadline deadline = new Deadline(0, 0, 0);

  Registration(Cluster cluster, Registry registry, Json description, Health health) {
    long incarnation =
        LAST_INCARNATION.updateAndGet(last -> Math.max(last + 1, System.currentTimeMillis()));
    this.cluster = cluster;
    this.registry = registry;
    this.description = description.with("incarnation", incarnation);
    identity =
        Json.of("service", description.text("service"))
            .with("id", description.text("id"))
            .with("incarnation", incarnation);
    declared = new Status(health, "");
    timeline = cluster.timeline();
  }

  public String id() {
    return identity.text("id");
  }

  /**
   * Returns the check's health unless that passes, or else the declared one. An instance that was
   * closed, replaced or deregistered is critical.
   */
  public Health health() {
    return isClosed.get() ? Health.CRITICAL : status().health;
  }

  /**
   * Returns why the instance is not registered at present. It keeps trying in the background,
   * unless it was replaced or deregistered, or the endpoints have led only to a wrong cluster for a
   * minute.
   */
  public Optional<TenureException> failure() {
    return Optional.ofNullable(failure);
  }

  /** Stores a health at once. If that throws in an outage, later heartbeats carry it. */
  public void health(Health health, String note) {
    if (isClosed.get()) {
      throw new IllegalStateException(this + " was closed or replaced");
    }
    declared =
        new Status(
            Objects.requireNonNull(health, "health"),
            Arguments.text("the note", note, 0, NOTE_BYTES_MAX));
    if (isPending) {
      changes.release();
    } else {
      register(life.atMost(cluster.timeout));
    }
  }

  /**
   * Returns the time for which callers may still use the instance after its removal, as the cluster
   * has told it.
   */
  public Duration shutdownDelay() {
    return shutdownDelay;
  }

  /**
   * Removes the instance, and waits for the {@link #shutdownDelay} or an interrupt, whose flag
   * stays set. Close the port afterwards.
   */
  public void leave() {
    close();
    Limit.after((double) shutdownDelay.toSeconds()).interruptibly().sleep();
  }

  /** Removes the instance. If the cluster is unreachable, it is lost after its TTL instead. */
  @Override
  public void close() {
    // Deregistering also removes the instance of an earlier process that still has the id.
    if (!stop() || (isPending && !hasOwnId && !takeover)) {
      return;
    }
    // The error's text may contain secrets.
    Json request = identity.copy();
    Throwable error = workError;
    if (error != null) {
      request.with("failure", "the work threw " + error.getClass().getName());
    }
    try {
      Call call = new Call("/v1/registry/deregister", request).stateless().urgent();
      Limit limit = Limit.after(Math.min(cluster.timeout, Cluster.ATTEMPT_SECONDS + 1));
      noteShutdownDelay(cluster.send(call, limit));
    } catch (TenureException e) {
      Log.warning("cannot deregister " + this + ": " + e.getMessage());
    }
  }

  @Override
  public String toString() {
    return "instance " + id() + " of " + identity.text("service");
  }

  void start(boolean takeover, boolean hasOwnId, @Nullable HealthCheck check) {
    this.takeover = takeover;
    this.hasOwnId = hasOwnId;
    if (check != null) {
      checked = new Status(Health.STARTING, "");
    }
    registry.add(this);
    try {
      register(life.atMost(cluster.timeout));
    } catch (TenureException e) {
      boolean isOutage =
          e.getClass() == UnavailableException.class
              || e.getClass() == OutcomeUnknownException.class;
      if (!isOutage) {
        // Deregistering could remove another process's instance with this id.
        stop();
        throw e;
      }
      report(e);
    }

    Threads.start(this::keepAlive);
    if (check != null) {
      Threads.start(() -> check.run(life, this::onVerdict));
    }
  }

  /** Has {@link #close} record a failure, unless the client is closing. */
  void recordFailure(Throwable error) {
    if (drain == null) {
      workError = error;
    }
  }

  /** Takes the instance out of the traffic for good, in the background and through outages. */
  void drain(double graceSeconds) {
    long seconds = (long) Math.clamp(Math.ceil(graceSeconds), 1, DRAIN_SECONDS_MAX);
    Json wanted = Json.of("deadline_s", seconds).with("reason", "the application is shutting down");
    drain = wanted;
    Threads.start(() -> sendDrain(wanted));
  }

  /** Names the instance's revision, so that a late copy cannot drain a later process. */
  private void sendDrain(Json wanted) {
    Json request =
        Json.of("service", identity.text("service"))
            .with("id", id())
            .with("drain", wanted)
            .with("force", true)
            .with("if_revision", 1);
    try {
      while (true) {
        Json response = cluster.send(new Call("/v1/registry/set-instance", request).urgent(), life);
        Json instance = response.object("instance");
        boolean isOwn =
            instance.object("registration").number("incarnation") == identity.number("incarnation");
        if (!response.text("outcome").equals("CHANGED") || !isOwn) {
          return;
        }
        request.with("if_revision", instance.number("mod_revision"));
      }
    } catch (TenureException e) {
      if (!life.isReached()) {
        Log.warning("cannot drain " + this + ": " + e.getMessage());
      }
    }
  }

  /** Logs a new reason why the instance is not registered. All outages count as one reason. */
  private void report(TenureException error) {
    if (!Objects.equals(reasonOf(failure), reasonOf(error))) {
      Log.warning("cannot keep " + this + " registered: " + error.getMessage());
    }
    failure = error;
  }

  private static @Nullable String reasonOf(@Nullable TenureException error) {
    if (error == null) {
      return null;
    }
    return error instanceof RefusedException ? error.getMessage() : "outage";
  }

  private void noteShutdownDelay(Json response) {
    long seconds = response.number("shutdown_delay_s");
    if (seconds > 0) {
      shutdownDelay = Duration.ofSeconds(seconds);
    }
  }

  private boolean stop() {
    registry.remove(this);
    return !isClosed.getAndSet(true);
  }

  private void onVerdict(String problem) {
    Health before = checked.health;
    checked = new Status(problem.isEmpty() ? Health.PASSING : Health.CRITICAL, problem);
    if (checked.health != before) {
      changes.release();
    }
  }

  private Status status() {
    Status verdict = checked;
    return verdict.health == Health.PASSING ? declared : verdict;
  }

  private Json withStatus(Json message) {
    Status status = status();
    return message.with("health", "HEALTH_" + status.health).with("note", status.note);
  }

  private void register(Limit limit) {
    sending.lock();
    try {
      // A restore can bring back an earlier process with this id. A later one is never replaced.
      Json request =
          Json.of("registration", description.with("sequence", sequence++))
              .with("takeover", isPending ? takeover : timeline.hasEnded());
      Call call = new Call("/v1/registry/register", withStatus(request)).urgent();
      Json response = cluster.send(call, limit);

      String outcome = response.text("outcome");
      if (!outcome.equals("REGISTERED")) {
        // After an outage, an earlier process keeps the id for another TTL.
        if (!isPending) {
          stop();
        }
        throw new RefusedException(
            this
                + (outcome.equals("ALREADY_REGISTERED")
                    ? " is registered by another process; give each replica its own id, or use"
                        + " takeover() after a restart"
                    : " was replaced or deregistered"),
            outcome);
      }
      noteShutdownDelay(response);
      isPending = false;
      timeline = Objects.requireNonNull(call.timeline);
      confirm(response, call);

      // The drain may have come too early to find this record.
      Json wanted = drain;
      if (wanted != null) {
        Threads.start(() -> sendDrain(wanted));
      }
    } finally {
      sending.unlock();
    }
  }

  private void keepAlive() {
    while (!life.isReached()) {
      life.notAfter(deadline.renewAt()).or(timeline::hasEnded).await(changes::tryAcquire);
      changes.drainPermits();

      Backoff backoff = new Backoff();
      while (!life.isReached() && !beat()) {
        backoff.pause(life.atMost(isPending ? cluster.timeout : deadline.ttl() / 6));
      }
    }
  }

  private boolean beat() {
    sending.lock();
    try {
      if (!isPending && sendHeartbeat()) {
        return true;
      } else if (drain != null) {
        // Registering again would bring the traffic back.
        close();
      } else {
        register(life.atMost(cluster.timeout));
      }
      return true;
    } catch (TenureException e) {
      String stranded = cluster.timeline().stranded;
      if (!stranded.isEmpty()) {
        failure = new ClusterChangedException(stranded);
        Log.warning(this + " is no longer registered: " + stranded);
        stop();
      } else if (e instanceof RefusedException
          || (!isClosed.get() && Clock.now() >= deadline.endAt())) {
        report(e);
      } else {
        Log.debug("cannot send a heartbeat of " + this + ": " + e.getMessage());
      }
      return false;
    } finally {
      sending.unlock();
    }
  }

  /** Returns whether the instance is still registered. */
  private boolean sendHeartbeat() {
    // Once the instance is lost, haste is useless, and a slow link needs more time.
    double seconds = Clock.now() < deadline.endAt() ? deadline.attemptSeconds() : cluster.timeout;
    Json heartbeat = withStatus(identity.copy()).with("confirmed", true);
    Call call = new Call("/v1/registry/beat", Json.of("heartbeats", List.of(heartbeat))).urgent();
    Json result = cluster.send(call, life.atMost(seconds)).first("results");

    boolean isAlive = result.text("outcome").equals("ALIVE") && !timeline.hasEnded();
    if (isAlive) {
      confirm(result, call);
    }
    return isAlive;
  }

  private void confirm(Json result, Call call) {
    failure = null;
    Deadline previous = deadline;
    deadline = previous.renewed((double) Math.max(result.number("ttl_s"), 1), call.sentAt);
  }
}
