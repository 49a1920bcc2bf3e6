package org.example.tenure.spring;

import org.example.tenure.Held;
import org.jspecify.annotations.Nullable;

/**
 * A thread that runs ShedLock tasks, which a shutdown interrupts whatever its scheduler does. It
 * needs no class of ShedLock.
 */
final class TaskThread {
  private static final ThreadLocal<TaskThread> CURRENT = ThreadLocal.withInitial(TaskThread::new);

  final Thread thread = Thread.currentThread();

  /** The grant of the task that was interrupted. */
  private @Nullable Held stopped;

  private TaskThread() {}

  static TaskThread current() {
    return CURRENT.get();
  }

  synchronized void interrupt(Held held) {
    stopped = held;
    thread.interrupt();
  }

  /** Does the same as {@link Held#commitCheck} for this thread's interrupt. */
  Runnable commitCheck() {
    boolean wasInterrupted = takenInterrupt() != null;
    return () -> {
      Held held = takenInterrupt();
      if (held != null && !wasInterrupted) {
        held.check();
      }
    };
  }

  /** Returns the grant whose interrupt the code has consumed. */
  private synchronized @Nullable Held takenInterrupt() {
    return thread.isInterrupted() ? null : stopped;
  }
}
