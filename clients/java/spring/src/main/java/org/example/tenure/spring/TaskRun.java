package org.example.tenure.spring;

import java.time.Duration;
import java.time.Instant;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.example.tenure.Held;
import org.example.tenure.spring.TenureLockProvider.Option;

/** One run of a ShedLock task, from the grant of its lock to its end. */
final class TaskRun {
  private static final Log LOG = LogFactory.getLog(TenureLockProvider.class);

  final Held held;
  private final TaskKey key;
  private final boolean isQuick;
  private final boolean isLimited;
  private final TaskThread runner = TaskThread.current();

  private volatile LockConfiguration task;
  private volatile Future<?> timer = new CompletableFuture<>();
  private volatile boolean hasEnded;

  TaskRun(LockConfiguration task, Held held, TaskKey key, Set<Option> options) {
    this.task = task;
    this.held = held;
    this.key = key;
    isQuick = options.contains(Option.QUICK_TAKEOVER);
    isLimited = options.contains(Option.ENFORCE_AT_MOST_FOR);
  }

  /** Records the run, unless another has started since {@code revision}, or releases the lock. */
  boolean start(long revision) {
    try {
      if (!key.take(revision, lockedUntil(task))) {
        held.release();
        return false;
      }
      held.check();
    } catch (RuntimeException e) {
      // The write may have been executed, and would keep everyone from a task that nobody runs.
      held.release();
      key.shorten(Instant.EPOCH);
      throw e;
    }

    held.onLost(reason -> interruptAtShutdown());
    startTimer();
    return true;
  }

  /**
   * Returns false after an enforced limit. Other failures throw, because ShedLock refuses the final
   * unlock after an empty result.
   */
  synchronized boolean extend(LockConfiguration extended) {
    if (expireIfDue()) {
      return false;
    }
    if (isQuick || isOverdue()) {
      TenureLock.checkNotLost(held);
    }

    key.extend(lockedUntil(extended));
    task = extended;
    startTimer();
    return true;
  }

  /** Never throws: ShedLock unlocks in a finally block, where that would hide the task's error. */
  synchronized void finish() {
    timer.cancel(false);
    if (hasEnded) {
      return;
    }
    hasEnded = true;

    if (held.remaining().isZero() && (isQuick || isOverdue())) {
      LOG.error("lock %s was lost while its task was running".formatted(held.name()));
    }
    // The key comes first, because a closing client serves calls only until the release.
    key.shorten(task.getLockAtLeastUntil());
    held.release();
  }

  /** Enforces {@code lockAtMostFor} if that is configured. Returns whether the run has ended. */
  synchronized boolean expireIfDue() {
    if (!hasEnded && isLimited && isOverdue()) {
      hasEnded = true;
      held.release();
      warnOverdue("its lock is released");
    }
    return hasEnded;
  }

  boolean isOnThisThread() {
    return runner.equals(TaskThread.current());
  }

  /** Returns whether the run has expired, and its thread has died or now takes its lock again. */
  boolean isAbandoned(String nextLock) {
    return hasEnded
        && (!runner.thread.isAlive() || (isOnThisThread() && held.name().equals(nextLock)));
  }

  /** Leaves a task whose lock is really lost alone, because its key still protects it. */
  private synchronized void interruptAtShutdown() {
    if (!hasEnded && !held.remaining().isZero()) {
      runner.interrupt(held);
    }
  }

  private Instant lockedUntil(LockConfiguration configuration) {
    return isQuick ? configuration.getLockAtLeastUntil() : configuration.getLockAtMostUntil();
  }

  private boolean isOverdue() {
    return !ClockProvider.now().isBefore(task.getLockAtMostUntil());
  }

  private void startTimer() {
    timer.cancel(false);
    timer =
        Background.after(
            Duration.between(ClockProvider.now(), task.getLockAtMostUntil()), this::onTimer);
  }

  private void onTimer() {
    boolean isDue = isOverdue();
    if (expireIfDue()) {
      return;
    }

    if (isDue) {
      warnOverdue("it keeps its lock until it returns");
    } else {
      // The wall clock was set back, or the run was extended just now.
      startTimer();
    }
  }

  private void warnOverdue(String consequence) {
    LOG.warn(
        "task %s exceeds lockAtMostFor (%s); %s"
            .formatted(task.getName(), task.getLockAtMostFor(), consequence));
  }
}
