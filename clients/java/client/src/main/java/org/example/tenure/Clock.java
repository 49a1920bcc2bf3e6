package org.example.tenure;

import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicReference;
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

  /** The wall clock's least lead over the monotonic one, and the sum of its forward jumps. */
  private record Correction(double offset, double suspended) {}

  private final DoubleSupplier monotonic;
  private final DoubleSupplier wall;
  private final AtomicReference<Correction> correction =
      new AtomicReference<>(new Correction(NEVER, 0));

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

  /** Takes no lock, because all threads read the clock many times in each call. */
  double read() {
    while (true) {
      Correction known = Objects.requireNonNull(correction.get());

      // Two readings bound the offset, so that a pause between them does not count as a jump.
      double before = monotonic.getAsDouble();
      double wallTime = wall.getAsDouble();
      double after = monotonic.getAsDouble();

      double gain = wallTime - after - known.offset;
      double jump = gain >= JUMP_MIN ? gain : 0;
      double offset = Math.min(known.offset + jump, wallTime - before);
      double suspended = known.suspended + jump;
      if (offset == known.offset
          || correction.compareAndSet(known, new Correction(offset, suspended))) {
        return after + suspended;
      }
    }
  }
}
