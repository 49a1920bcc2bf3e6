package org.example.tenure;

import java.util.concurrent.ThreadLocalRandom;

/**
 * The times that follow from a confirmed renewal, in seconds. The server counts the TTL from
 * receiving it, so a holder that counts from sending it always stops first.
 */
record Deadline(double ttl, double sentAt, double roundTrip) {
  private static final double DRIFT = 0.05;
  private static final double MARGIN_MIN = 0.2;

  Deadline renewed(double newTtl, double newSentAt) {
    return new Deadline(newTtl, newSentAt, Math.max(Clock.now() - newSentAt, roundTrip * 7 / 8));
  }

  /** Returns the time of the next renewal, with jitter that keeps clients out of step. */
  double renewAt() {
    return sentAt + ttl / 3 * ThreadLocalRandom.current().nextDouble(0.9, 1.1);
  }

  /**
   * Returns the seconds for one attempt. They shrink, as a proxy may pick a frozen member again.
   */
  double attemptSeconds() {
    double seconds = Math.min(Math.max((stopAt() - Clock.now()) / 3, ttl / 12), ttl / 6);
    return Math.min(Math.max(seconds, roundTrip * 2), ttl / 3);
  }

  /** Returns the time at which work is told to stop. */
  double stopAt() {
    return endAt() - ttl * DRIFT - Math.min(Math.max(MARGIN_MIN, roundTrip * 2), ttl / 4);
  }

  /** Returns the time from which the server may grant to others. */
  double endAt() {
    return sentAt + ttl;
  }
}
