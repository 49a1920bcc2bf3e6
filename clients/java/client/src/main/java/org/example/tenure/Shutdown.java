package org.example.tenure;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * The end of a client's work, as in "Shutting down" of docs/internals/holder-protocol.md. One
 * thread takes the steps to their end, however soon the callers return.
 */
final class Shutdown {
  /** Seconds that a caller waits for code that has been asked to stop. */
  private static final double STOP_SECONDS = 2;

  private final Holder holder;
  private final Registry registry;
  private final CompletableFuture<Void> closed = new CompletableFuture<>();

  /** The end of the grace period, which only moves to an earlier time. */
  private volatile double stopAt = Clock.NEVER;

  Shutdown(Holder holder, Registry registry) {
    this.holder = holder;
    this.registry = registry;
  }

  /** Begins or hastens the shutdown, and waits for it within its limit. */
  void run(double graceSeconds) {
    begin(graceSeconds);

    // The caller's own code cannot return before this call does, and its interrupt may be ours.
    List<Acquisition> own = Holder.enclosing();
    if (own.isEmpty() && !awaitReturn(own, grace().interruptibly())) {
      shortenGrace(0);
    }
    stopAfterGrace(own);

    if (firstRunning(List.of()).isEmpty()) {
      closed.join();
    } else if (isGraceOver()) {
      Log.warning("the client stays open until the code under its grants has returned");
    }
  }

  /** Runs a step as soon as no work, instance or session is left, which may be now. */
  @SuppressWarnings("FutureReturnValueIgnored") // Nothing waits for the step.
  void afterwards(Runnable step) {
    closed.thenRun(step);
  }

  private synchronized void begin(double graceSeconds) {
    shortenGrace(graceSeconds);
    if (!holder.isClosed()) {
      holder.refuseNewWork();
      registry.drain(graceSeconds);
      Threads.start(this::closeAfterWork);
    }
  }

  private synchronized void shortenGrace(double seconds) {
    stopAt = Math.min(stopAt, Clock.now() + seconds);
  }

  private void closeAfterWork() {
    try {
      stopAfterGrace(List.of());
      for (Acquisition work : holder.acquisitions()) {
        Limit.until(() -> !work.isRunning() || work.session.isLost()).await(work.ended::await);
      }

      registry.close();
      holder.closeSession();
    } finally {
      closed.complete(null);
    }
  }

  /** Asks the work that outlasts the grace period to stop, and waits briefly for the releases. */
  private void stopAfterGrace(List<Acquisition> own) {
    awaitReturn(own, grace());
    if (own.isEmpty() || isGraceOver()) {
      holder.stopAllWork();
    }

    Limit limit = Limit.after(STOP_SECONDS).notAfter(stopAt + STOP_SECONDS);
    for (Acquisition acquisition : holder.acquisitions()) {
      if (!own.contains(acquisition)) {
        limit.await(acquisition.ended::await);
      }
    }
  }

  /** Returns whether all other work, which may take further locks, returned before the limit. */
  private boolean awaitReturn(List<Acquisition> own, Limit limit) {
    while (true) {
      Optional<Acquisition> next = firstRunning(own);
      if (next.isEmpty() || limit.isReached()) {
        return next.isEmpty();
      }

      // During an outage, the confirmation of the release comes long after the return.
      Acquisition work = next.get();
      limit.or(() -> !work.isRunning()).await(work.ended::await);
    }
  }

  private Optional<Acquisition> firstRunning(List<Acquisition> except) {
    return holder.acquisitions().stream()
        .filter(acquisition -> acquisition.isRunning() && !except.contains(acquisition))
        .findFirst();
  }

  private Limit grace() {
    return Limit.until(this::isGraceOver).notAfter(stopAt);
  }

  private boolean isGraceOver() {
    return Clock.now() >= stopAt;
  }
}
