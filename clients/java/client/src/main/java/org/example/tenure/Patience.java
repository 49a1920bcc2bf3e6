package org.example.tenure;

/** The time without a response after which a member is probed. It follows the calls' durations. */
final class Patience {
  private static final double SECONDS_MIN = 0.25;

  private double usual;

  synchronized double seconds() {
    return Math.max(2 * usual, SECONDS_MIN);
  }

  synchronized void record(double callSeconds) {
    usual = Math.max(callSeconds, usual - (usual - callSeconds) / 8);
  }
}
