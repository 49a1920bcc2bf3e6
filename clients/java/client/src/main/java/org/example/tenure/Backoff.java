package org.example.tenure;

import java.util.concurrent.ThreadLocalRandom;

/** Random pauses that grow to at most a second, and start short again after a calm period. */
final class Backoff {
  private static final double FIRST_SECONDS = 0.025;
  private static final double CALM_SECONDS = 10;

  private double seconds = FIRST_SECONDS;
  private double pausedAt;

  void pause(Limit limit) {
    if (Clock.now() - pausedAt > CALM_SECONDS) {
      seconds = FIRST_SECONDS;
    }
    pausedAt = Clock.now();

    limit.atMost(seconds * ThreadLocalRandom.current().nextDouble(0.5, 1)).sleep();
    seconds = Math.min(seconds * 2, 1);
  }
}
