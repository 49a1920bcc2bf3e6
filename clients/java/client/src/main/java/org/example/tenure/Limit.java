package org.example.tenure;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BooleanSupplier;

/**
 * The end of a wait: a time of {@link Clock}, or a condition that any thread may evaluate. An
 * interrupt ends the wait only through that condition, and the flag is preserved.
 */
record Limit(double time, BooleanSupplier cancellation) {
  /** Longest time in seconds before the clock and the condition are read again. */
  private static final double TICK = 0.25;

  private static final double POLL = 0.005;

  /** A timed wait of {@code java.util.concurrent}. */
  interface Wait {
    boolean succeeds(long timeout, TimeUnit unit) throws InterruptedException;
  }

  static Limit after(double seconds) {
    return new Limit(Clock.now() + seconds, () -> false);
  }

  static Limit until(BooleanSupplier condition) {
    return new Limit(Clock.NEVER, condition);
  }

  Limit atMost(double seconds) {
    return notAfter(Clock.now() + seconds);
  }

  Limit notAfter(double end) {
    return new Limit(Math.min(time, end), cancellation);
  }

  Limit or(BooleanSupplier condition) {
    return new Limit(time, () -> isCancelled() || condition.getAsBoolean());
  }

  Limit interruptibly() {
    return or(Thread.currentThread()::isInterrupted);
  }

  boolean isCancelled() {
    return cancellation.getAsBoolean();
  }

  boolean isReached() {
    return Clock.now() >= time || isCancelled();
  }

  /** Returns whether the wait succeeded before the limit. */
  boolean await(Wait wait) {
    while (!isReached()) {
      boolean interrupted = Thread.interrupted();
      try {
        if (wait.succeeds(
            (long) (Math.min(time - Clock.now(), TICK) * 1e9), TimeUnit.NANOSECONDS)) {
          return true;
        }
      } catch (InterruptedException e) {
        interrupted = true;
      } finally {
        if (interrupted) {
          Thread.currentThread().interrupt();
        }
      }
    }
    return false;
  }

  /** Returns whether the future completed, in any way, before the limit. */
  boolean awaitDone(Future<?> future) {
    return await((timeout, unit) -> {
      try {
        future.get(timeout, unit);
        return true;
      } catch (ExecutionException | TimeoutException e) {
        return future.isDone();
      }
    });
  }

  /** Returns whether a condition that nothing signals came true before the limit. */
  boolean poll(BooleanSupplier condition) {
    while (!condition.getAsBoolean()) {
      if (isReached()) {
        return false;
      }
      atMost(POLL).sleep();
    }
    return true;
  }

  void sleep() {
    await(new CountDownLatch(1)::await);
  }
}
