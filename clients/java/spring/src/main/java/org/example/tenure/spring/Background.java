package org.example.tenure.spring;

import java.time.Duration;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** Timers that work while the application's executors are busy or shut down. */
final class Background {
  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, Background::newThread);

  static {
    TIMER.setRemoveOnCancelPolicy(true);
    TIMER.setKeepAliveTime(2, TimeUnit.SECONDS);
    TIMER.allowCoreThreadTimeOut(true);
  }

  private Background() {}

  /** Runs a task on a thread of its own, so it may block. */
  static Future<?> after(Duration delay, Runnable task) {
    return TIMER.schedule(
        () -> newThread(task).start(), TimeUnit.NANOSECONDS.convert(delay), TimeUnit.NANOSECONDS);
  }

  static Thread newThread(Runnable task) {
    Thread thread = new Thread(null, task, "tenure-spring", 0, false);
    thread.setDaemon(true);
    return thread;
  }
}
