package org.example.tenure;

import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/** A loop that stands for term after term, as in "Candidates" of the holder protocol. */
final class Campaign {
  /** A term that is shorter than so many seconds is followed by a pause. */
  private static final double SHORT_TERM_SECONDS = 1;

  private static final double FIRST_PAUSE_SECONDS = 1;
  private static final double PAUSE_SECONDS_MAX = 5;

  final Claim claim;

  /** The reason why the candidate does not stand, unless that is an outage. */
  volatile @Nullable RuntimeException failure;

  private final Holder holder;
  private final Election election;
  private final Consumer<RuntimeException> onRefused;
  private volatile boolean isStopped;
  private double pauseSeconds = FIRST_PAUSE_SECONDS;

  /** Creates a campaign, whose failure the client reports until {@link #stop}. */
  Campaign(Holder holder, Election election, Claim claim, Consumer<RuntimeException> onRefused) {
    this.holder = holder;
    this.election = election;
    this.claim = claim;
    this.onRefused = onRefused;
    holder.campaigns.add(this);
  }

  void stop() {
    isStopped = true;
    holder.campaigns.remove(this);
  }

  boolean isStopped() {
    return isStopped || holder.hasLeftElections;
  }

  /** Runs the task in each term. Throws its exception, or an error that will not pass. */
  <E extends Exception> void run(Task<E> task) throws E, InterruptedException {
    Backoff backoff = new Backoff();
    while (!isStopped()) {
      Held term = stand();
      double start = Clock.now();
      if (term != null) {
        serve(term, task);
      }

      if (failure != null || (term != null && term.acquisition.hasFailed())) {
        life().atMost(pauseSeconds).sleep();
        pauseSeconds = Math.min(pauseSeconds * 2, PAUSE_SECONDS_MAX);
      } else if (Clock.now() - start < SHORT_TERM_SECONDS) {
        backoff.pause(life());
      } else {
        backoff = new Backoff();
      }
    }
  }

  /** Waits for a term. Returns null after an error that may pass. */
  private @Nullable Held stand() throws InterruptedException {
    try {
      // Unlike no limit, a distant one also outlasts an outage before the first session.
      return election.waiter(claim, Double.MAX_VALUE).within(this).acquire();
    } catch (TenureException | IllegalStateException e) {
      if (e instanceof LostException || isStopped()) {
        return null;
      }
      holder.cluster.timeline().checkNotStranded();
      if (e instanceof ClusterChangedException
          || (e instanceof RefusedException refusal
              && (refusal.isDenial || refusal.concernsAllClients()))) {
        report(e);
        return null;
      }
      throw e;
    }
  }

  /** Records that the server has accepted the candidate. */
  void onStanding() {
    failure = null;
  }

  private void report(RuntimeException error) {
    RuntimeException previous = failure;
    failure = error;

    if (previous == null || !reasonOf(previous).equals(reasonOf(error))) {
      Log.warning("cannot stand in " + claim.subject() + ", retrying: " + error.getMessage());
      onRefused.accept(error);
    }
  }

  private <E extends Exception> void serve(Held term, Task<E> task) throws E, InterruptedException {
    try {
      holder.runTask(term, task);
    } catch (Exception | Error e) {
      // A guard can fail before the news of the loss has arrived.
      boolean isLoss = term.wasLost || e instanceof LostException || e instanceof StaleException;
      boolean hasFailed = !(isLoss || term.acquisition.isHandingOver());
      boolean isRetried = election.retriesFailed && e instanceof Exception;
      if (e instanceof InterruptedException || (hasFailed && !isRetried)) {
        throw e;
      }
      if (hasFailed) {
        Log.error("the work of " + term + " has failed; standing again", e);
        return;
      }

      Throwable error = e instanceof LostException ? e.getCause() : e;
      if (error != null && !(error instanceof InterruptedException)) {
        Log.warning("the work of " + term + " had to stop, and threw " + error);
      } else if (!holder.hasLeftElections) {
        Log.warning("campaigning again: " + e.getMessage());
      }
    }

    if (!term.acquisition.hasFailed()) {
      pauseSeconds = FIRST_PAUSE_SECONDS;
    }
  }

  private Limit life() {
    return Limit.until(this::isStopped).interruptibly();
  }

  /** Returns an error's text without the numbers, which can differ between attempts. */
  private static String reasonOf(RuntimeException error) {
    return error.toString().replaceAll("[0-9]", "");
  }
}
