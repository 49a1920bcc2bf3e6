package org.example.tenure;

import java.util.concurrent.atomic.AtomicLong;

/** The counts of a client's locks, permits and terms, for metrics. Reading sends no request. */
public final class Statistics {
  private final AtomicLong held = new AtomicLong();
  private final AtomicLong acquired = new AtomicLong();
  private final AtomicLong lost = new AtomicLong();

  Statistics() {}

  /** Returns the number of grants that are neither released nor lost. */
  public long held() {
    return held.get();
  }

  /** Returns the number of grants since the client was built. */
  public long acquired() {
    return acquired.get();
  }

  /** Returns the number of grants that ended before their release. */
  public long lost() {
    return lost.get();
  }

  void onAcquired() {
    acquired.incrementAndGet();
    held.incrementAndGet();
  }

  void onReleased() {
    held.decrementAndGet();
  }

  void onLost() {
    lost.incrementAndGet();
    held.decrementAndGet();
  }
}
