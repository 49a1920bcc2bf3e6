package org.example.tenure.spring;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/** Timers that work while the application's executors are busy or shut down. */
final class Background {
  private Background() {}

  /** Runs a task on a thread of its own, so it may block. Cancelling the result frees the timer. */
  static Future<?> after(Duration delay, Runnable task) {
    var timer = new CompletableFuture<Runnable>();
    var _ = timer.thenAccept(Background::start);
    return timer.completeOnTimeout(task, TimeUnit.NANOSECONDS.convert(delay), TimeUnit.NANOSECONDS);
  }

  private static void start(Runnable task) {
    Thread thread = new Thread(null, task, "tenure-spring", 0, false);
    thread.setDaemon(true);
    thread.start();
  }
}
