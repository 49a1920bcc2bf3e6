package org.example.tenure;

import java.time.Duration;
import java.util.function.DoubleSupplier;

/**
 * A monotonic clock in seconds that also counts suspend, during which {@link System#nanoTime}
 * stops. It adds the wall clock's forward jumps, so setting that clock can only end grants early.
 */
final class Clock {
  static final double NEVER = Double.POSITIVE_INFINITY;
  private static final double JUMP_MIN = 0.1;
  private static final long ORIGIN = System.nanoTime();
  private static final Clock SYSTEM =
      new Clock(() -> (System.nanoTime() - ORIGIN) / 1e9, () -> System.currentTimeMillis() / 1e3);

  private final DoubleSupplier monotonic;
  private final DoubleSupplier wall;
  private double offset = NEVER;
  private double suspended;

  Clock(DoubleSupplier monotonic, DoubleSupplier wall) {
    this.monotonic = monotonic;
    this.wall = wall;
  }

  static double now() {
    return SYSTEM.read();
  }

  static Duration duration(double seconds) {
    return Duration.ofNanos((long) (seconds * 1e9));
  }

  synchronized double read() {
    // Two readings bound the offset, so that a pause between them does not count as a jump.
    double before = monotonic.getAsDouble();
    double wallTime = wall.getAsDouble();
    double after = monotonic.getAsDouble();

    double jump = wallTime - after - offset;
    if (jump >= JUMP_MIN) {
      suspended += jump;
      offset += jump;
    }
    offset = Math.min(offset, wallTime - before);
    return after + suspended;
  }
}
