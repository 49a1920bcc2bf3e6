package org.example.tenure;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;

/** The limits on requests for locks between {@link Tenure#stopWork} and the close. */
final class Allowance {
  private final double startedAt = Clock.now();
  private final double seconds;
  private final BooleanSupplier isAwaitingThreads;
  private final Map<String, Double> lastGrants = new ConcurrentHashMap<>();
  private final Map<Thread, Double> firstRequests = new ConcurrentHashMap<>();

  Allowance(double graceSeconds, BooleanSupplier isAwaitingThreads) {
    seconds = Math.max(graceSeconds, Shutdown.STOP_SECONDS);
    this.isAwaitingThreads = isAwaitingThreads;
  }

  /** Prolongs the other waits for a lock, because their queue is moving. */
  void onGranted(Claim claim) {
    lastGrants.put(claim.name(), Clock.now());
  }

  boolean covers(Claim claim, Thread thread, double askedAt) {
    double now = Clock.now();
    double waited = now - Math.max(askedAt, lastGrants.getOrDefault(claim.name(), startedAt));
    double used = now - firstRequests.computeIfAbsent(thread, first -> now);

    // Waits end first, so that a standby does not cost the other threads their locks.
    return waited < seconds
        && (used < seconds + Shutdown.STOP_SECONDS || !isAwaitingThreads.getAsBoolean());
  }
}
