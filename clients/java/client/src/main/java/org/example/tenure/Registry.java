package org.example.tenure;

import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.SequencedSet;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;

/** A client's registrations, and its one watch per resolved service. */
final class Registry {
  /** The limits of the watches that no resolver uses, which outlast an outage for later ones. */
  private static final int IDLE_WATCHES_MAX = 64;

  private static final double IDLE_SECONDS_MAX = 600;

  /**
   * Limits the watches that open their streams at one time. After an outage, a busy process could
   * not finish all their handshakes within an attempt's time, and would repeat them without end.
   */
  static final int OPENINGS_MAX = 8;

  private final Cluster cluster;
  private final Semaphore openings = new Semaphore(OPENINGS_MAX);
  private final Set<Registration> registrations = new HashSet<>();
  private final Map<String, ServiceWatch> watches = new HashMap<>();

  /** The services without a resolver, the longest unused first. */
  private final SequencedSet<String> idle = new LinkedHashSet<>();

  private boolean isClosed;

  Registry(Cluster cluster) {
    this.cluster = cluster;
  }

  synchronized void add(Registration registration) {
    if (isClosed) {
      throw new IllegalStateException(Cluster.CLOSED);
    }
    registrations.add(registration);
  }

  synchronized void remove(Registration registration) {
    registrations.remove(registration);
  }

  Resolver resolve(String service) {
    cluster.checkOpen();
    ServiceWatch watch = subscribe(service);
    Resolver resolver = new Resolver(watch, () -> unsubscribe(service, watch));
    try {
      watch.awaitFirstState();
      return resolver;
    } catch (TenureException e) {
      resolver.close();
      throw e;
    }
  }

  List<String> services() {
    List<String> names = new ArrayList<>();
    Json page;
    do {
      Json request = Json.of("limit", 1000).with("after", names.isEmpty() ? "" : names.getLast());
      page = cluster.send(new Call("/v1/registry/services", request).stateless());
      page.list("services").forEach(service -> names.add(service.text("name")));
    } while (page.flag("more") && page.has("services"));
    return Collections.unmodifiableList(names);
  }

  /** Refuses new instances, and drains the others in the background. */
  synchronized void drain(double graceSeconds) {
    isClosed = true;
    registrations.forEach(registration -> registration.drain(graceSeconds));
  }

  /** Deregisters all instances side by side, so that an outage delays this only once. */
  void close() {
    List<CompletableFuture<Void>> removals;
    synchronized (this) {
      isClosed = true;
      removals = registrations.stream().map(one -> Threads.run(one::close)).toList();
    }
    removals.forEach(CompletableFuture::join);
  }

  private synchronized ServiceWatch subscribe(String service) {
    ServiceWatch watch = watches.get(service);
    idle.remove(service);
    if (watch == null || !watch.resume()) {
      watch = new ServiceWatch(cluster, service, openings);
      watches.put(service, watch);
      Threads.start(watch::run);
    }
    watch.subscribers++;
    return watch;
  }

  private synchronized void unsubscribe(String service, ServiceWatch watch) {
    if (--watch.subscribers > 0) {
      return;
    }
    if (watch.hasFailed() || watches.get(service) != watch) {
      watches.remove(service, watch);
      watch.stop();
      return;
    }

    watch.idleUntil = Clock.now() + IDLE_SECONDS_MAX;
    idle.add(service);
    if (idle.size() > IDLE_WATCHES_MAX) {
      Objects.requireNonNull(watches.remove(idle.removeFirst())).stop();
    }
  }
}
