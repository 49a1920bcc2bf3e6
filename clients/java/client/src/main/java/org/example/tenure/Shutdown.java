package org.example.tenure;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;

/**
 * The end of a client's work, as in "Shutting down" of docs/internals/holder-protocol.md. One
 * thread takes the steps to their end, however soon the callers return.
 */
final class Shutdown {
  /** Seconds that a caller waits for code that has been asked to stop. */
  static final double STOP_SECONDS = 2;

  private final Holder holder;
  private final Registry registry;
  private final CompletableFuture<Void> closed = new CompletableFuture<>();

  /** The end of the grace period, which only moves to an earlier time. */
  private volatile double stopAt = Clock.NEVER;

  /** A close has stopped waiting, so bare handles no longer keep the client open. */
  private volatile boolean abandonsHandles;

  Shutdown(Holder holder, Registry registry) {
    this.holder = holder;
    this.registry = registry;
  }

  /** Takes the steps before the close. Later work is not waited for, as it may never pause. */
  void stopWork(double graceSeconds, BooleanSupplier isAwaitingThreads) {
    leave(graceSeconds);

    List<Acquisition> waiters = holder.acquisitions(one -> !one.isRunning());
    stopAfter(graceSeconds, holder.acquisitions(one -> !one.isKept && one.hasGrace()));
    holder.allowance = new Allowance(graceSeconds, isAwaitingThreads);

    // A standby that still gets its lock would keep it for good.
    Threads.start(() -> {
      waiters.forEach(one -> Limit.until(one::isRunning).await(one.ended::await));
      stopAfter(graceSeconds, waiters);
    });
  }

  private void stopAfter(double graceSeconds, List<Acquisition> work) {
    awaitReturn(work::contains, Limit.after(graceSeconds).interruptibly());
    for (Acquisition one : work) {
      if (one.hasGrace()) {
        Log.warning(
            "stopping the work under %s after the grace period; in Spring, raise tenure.shutdown-grace"
                .formatted(one.claim.subject()));
      }
      one.hasNoGrace = true;
    }
    holder.stop(work::contains);
    awaitRelease(work::contains, Limit.after(STOP_SECONDS));
  }

  /** Begins or hastens the shutdown, waits within its limit, and leaves bare handles to expire. */
  void run(double graceSeconds) {
    stopAll(graceSeconds);

    // A framework closes its client after its own shutdown, while other components may still work.
    abandonsHandles = holder.allowance == null;
    awaitEnd();
  }

  private void stopAll(double graceSeconds) {
    begin(graceSeconds);

    // The caller's own code cannot return before this call does, and its interrupt may be ours.
    List<Acquisition> own = Holder.enclosing();
    if (own.isEmpty()) {
      awaitReturn(any -> true, grace().interruptibly());
      shortenGrace(0);
    }
    stopAfterGrace(own);
  }

  private boolean keepsClientOpen(Acquisition one) {
    return one.isRunning() && !(abandonsHandles && one.isBare());
  }

  private void awaitEnd() {
    if (holder.acquisitions(this::keepsClientOpen).isEmpty()) {
      closed.join();
    } else if (isGraceOver()) {
      Log.warning("the client stays open until the code under its grants has returned");
    }
  }

  private synchronized void begin(double graceSeconds) {
    shortenGrace(graceSeconds);
    if (!holder.isClosed) {
      holder.isClosed = true;
      leave(graceSeconds);
      holder.stop(one -> !one.isRunning() && !one.session.hasWorkOn(one.requester));
      Threads.start(this::closeAfterWork);
    }
  }

  private void leave(double graceSeconds) {
    holder.hasLeftElections = true;
    holder.stop(one -> one.isLeading);
    registry.drain(graceSeconds);
  }

  private synchronized void shortenGrace(double seconds) {
    stopAt = Math.min(stopAt, Clock.now() + seconds);
  }

  private void closeAfterWork() {
    try {
      stopAfterGrace(List.of());
      for (Acquisition work : holder.acquisitions(Acquisition::isRunning)) {
        Limit.until(() -> !keepsClientOpen(work) || work.session.isLost()).await(work.ended::await);
      }

      registry.close();
      holder.closeSession();
    } finally {
      holder.cluster.members.close();
      closed.complete(null);
    }
  }

  /** Asks the work that outlasts the grace period to stop, and waits briefly for the releases. */
  private void stopAfterGrace(List<Acquisition> own) {
    Predicate<Acquisition> others = one -> !own.contains(one);
    awaitReturn(others, grace());
    if (own.isEmpty() || isGraceOver()) {
      holder.stop(any -> true);
    }
    awaitRelease(others, Limit.after(STOP_SECONDS).notAfter(stopAt + STOP_SECONDS));
  }

  private void awaitRelease(Predicate<Acquisition> selection, Limit limit) {
    holder.acquisitions(selection).forEach(one -> limit.or(one::isExiting).await(one.ended::await));
  }

  /** Waits until the work, which may take further locks, has returned or is lost. */
  private void awaitReturn(Predicate<Acquisition> selection, Limit limit) {
    List<Acquisition> work;
    do {
      // During an outage, the confirmation of the release comes long after the return.
      work = holder.acquisitions(selection.and(Acquisition::hasGrace));
      work.forEach(one -> limit.or(() -> !one.hasGrace()).await(one.ended::await));
    } while (!work.isEmpty() && !limit.isReached());
  }

  private Limit grace() {
    return Limit.until(this::isGraceOver).notAfter(stopAt);
  }

  private boolean isGraceOver() {
    return Clock.now() >= stopAt;
  }
}
