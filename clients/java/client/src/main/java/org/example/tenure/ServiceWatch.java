package org.example.tenure;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;

/** Follows the instances of a service that receive traffic. */
final class ServiceWatch {
  /** The stream has a bookmark every 10 s. */
  private static final double SILENCE_SECONDS_MAX = 13;

  /** The number of open resolvers; guarded by the registry's monitor. */
  long subscribers;

  /** The time at which the watch ends unless a resolver uses it again. */
  volatile double idleUntil = Clock.NEVER;

  volatile Receivers receivers = new Receivers(List.of());
  volatile double confirmedAt = Clock.now();

  private final Cluster cluster;
  private final String service;
  private final Semaphore openings;
  private final Limit firstWait;
  private final CompletableFuture<Boolean> firstState = new CompletableFuture<>();
  private volatile boolean isStopped;
  private volatile String lastFailure = "no response in time";

  // Only the watching thread uses these.
  private final Map<String, Instance> routable = new TreeMap<>();
  private final List<Json> snapshot = new ArrayList<>();
  private boolean isOpening;

  ServiceWatch(Cluster cluster, String service, Semaphore openings) {
    this.cluster = cluster;
    this.service = service;
    this.openings = openings;
    firstWait = Limit.after(cluster.timeout);
  }

  /**
   * Waits for the instances. In an outage that outlasts the client's timeout, there are none yet.
   */
  void awaitFirstState() {
    boolean waits = !firstState.isDone() && !firstWait.isReached();
    if (waits && !firstWait.or(this::isStopped).awaitDone(firstState)) {
      cluster.checkOpen();
      Log.warning("cannot resolve service " + service + " yet: " + lastFailure);
    }
    if (firstState.isDone()) {
      Threads.result(firstState);
    }
  }

  boolean hasFailed() {
    return firstState.isCompletedExceptionally();
  }

  boolean isStopped() {
    return isStopped || cluster.isClosed();
  }

  /** Ends the watch if it has been idle for too long. Returns whether it has ended. */
  synchronized boolean hasExpired() {
    isStopped |= Clock.now() >= idleUntil;
    return isStopped();
  }

  /** Ends the idle time, unless it has ended the watch. Returns whether the watch is usable. */
  synchronized boolean resume() {
    boolean isUsable = !hasExpired() && !hasFailed();
    idleUntil = Clock.NEVER;
    return isUsable;
  }

  void stop() {
    isStopped = true;
  }

  void run() {
    Limit life = Limit.until(this::hasExpired);
    Backoff backoff = new Backoff();
    while (!hasExpired()) {
      // Every stream starts with a snapshot, because revisions repeat after disks were reverted.
      Timeline timeline = cluster.timeline();
      snapshot.clear();
      if (!routable.isEmpty()) {
        // An unrelated cluster lacks the instances that have not followed it yet.
        life.notAfter(timeline.refilledAt).sleep();
      }

      try {
        follow(timeline, life.or(timeline::hasEnded));
      } catch (TenureException e) {
        // Only the first state can fail. Later, a refusal may pass like an outage.
        boolean isRefused = !cluster.isOutage(e) && !timeline.hasEnded();
        if (isRefused
            && !firstState.completeExceptionally(e)
            && !lastFailure.equals(e.getMessage())) {
          Log.warning("cannot watch service " + service + ": " + e.getMessage());
        }
        lastFailure = String.valueOf(e.getMessage());
        backoff.pause(life);
      }
    }
  }

  /** Opens a stream when it is this watch's turn, and applies its events until it ends. */
  private void follow(Timeline timeline, Limit limit) {
    Json request =
        Json.of("services", Json.of("service", service))
            .with("selector", Json.of("routable", true));
    Call call = new Call("/v1/registry/watch", request).within(timeline);

    isOpening = limit.await(openings::tryAcquire);
    try {
      cluster.send(call.streaming(SILENCE_SECONDS_MAX, this::apply), limit);
    } finally {
      endOpening();
    }
  }

  private void endOpening() {
    if (isOpening) {
      isOpening = false;
      openings.release();
    }
  }

  private void apply(Json event) {
    endOpening();
    Json delta = event.object("delta");
    if (event.has("reset")) {
      snapshot.clear();
    } else if (event.has("snapshot_part")) {
      snapshot.addAll(event.object("snapshot_part").list("instances"));
    } else if (event.has("snapshot_end")) {
      routable.clear();
      publish(snapshot);
      snapshot.clear();
    } else if (event.has("delta")) {
      delta.list("removals").forEach(removal -> routable.remove(removal.text("id")));
      publish(delta.list("upserts"));
    } else if (event.has("bookmark")) {
      confirmedAt = Clock.now();
    }
  }

  private void publish(List<Json> upserts) {
    upserts.stream().map(this::decode).forEach(instance -> routable.put(instance.id(), instance));

    receivers = new Receivers(routable.values());
    confirmedAt = Clock.now();
    firstState.complete(true);
  }

  private Instance decode(Json instance) {
    Json registration = instance.object("registration");
    Json endpoint = registration.first("endpoints");
    return new Instance(
        service,
        registration.text("id"),
        endpoint.text("host"),
        (int) endpoint.number("port"),
        endpoint.text("protocol"),
        registration.map("labels"),
        registration.text("version"),
        registration.text("zone"),
        (int) instance.number("weight"));
  }
}
