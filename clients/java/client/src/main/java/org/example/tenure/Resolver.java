package org.example.tenure;

import java.lang.ref.Cleaner;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;

/** The current instances of a service, from memory. During an outage it keeps the last state. */
public final class Resolver implements AutoCloseable {
  /** Gives up the resolvers that were never closed. */
  private static final Cleaner CLEANER = Cleaner.create();

  private final ServiceWatch watch;
  private final Cleaner.Cleanable subscription;
  private final AtomicBoolean isClosed = new AtomicBoolean();

  Resolver(ServiceWatch watch, Runnable unsubscribe) {
    this.watch = watch;
    subscription = CLEANER.register(this, unsubscribe);
  }

  /** Returns the instances that receive traffic. Weight 0 counts only if all have it. */
  public List<Instance> all() {
    return receivers().instances;
  }

  /** Picks a random instance in proportion to its weight. */
  public Optional<Instance> pick() {
    return receivers().pick(ThreadLocalRandom.current());
  }

  private Receivers receivers() {
    if (isClosed.get() || watch.isStopped()) {
      throw new IllegalStateException("the resolver or its client was closed");
    }
    return watch.receivers;
  }

  /** Returns the time since the cluster confirmed the state, which it does every 10 s. */
  public Duration age() {
    return Clock.duration(Math.max(Clock.now() - watch.confirmedAt, 0));
  }

  /** Gives the resolver up. Other resolvers are unaffected. */
  @Override
  public void close() {
    isClosed.set(true);
    subscription.clean();
  }
}
