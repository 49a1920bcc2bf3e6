package org.example.tenure.spring;

import java.time.Duration;
import org.jspecify.annotations.Nullable;
import org.springframework.context.SmartLifecycle;

/** A bean that repeats a step on its own thread while the application runs. */
abstract class Periodic implements SmartLifecycle {
  private volatile @Nullable Thread thread;

  /** Does the work once, and returns the pause until the next time. */
  abstract Duration step();

  @Override
  public void start() {
    Thread started = Background.newThread(this::repeat);
    thread = started;
    started.start();
  }

  @Override
  public void stop() {
    Thread stopped = thread;
    thread = null;
    if (stopped != null) {
      stopped.interrupt();
    }
  }

  @Override
  public boolean isRunning() {
    return thread != null;
  }

  private void repeat() {
    try {
      while (Thread.currentThread().equals(thread)) {
        Thread.sleep(step().toMillis());
      }
    } catch (InterruptedException e) {
      // The bean was stopped.
    }
  }
}
