package org.example.tenure;

import java.util.concurrent.ThreadLocalRandom;

/** Random pauses that grow to at most a second. */
final class Backoff {
  private double seconds = 0.025;

  void pause(Limit limit) {
    limit.atMost(seconds * ThreadLocalRandom.current().nextDouble(0.5, 1)).sleep();
    seconds = Math.min(seconds * 2, 1);
  }
}
