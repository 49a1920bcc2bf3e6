package org.example.tenure;

import java.util.Optional;
import java.util.concurrent.Semaphore;
import java.util.function.Predicate;
import org.jspecify.annotations.Nullable;

/**
 * One wait for a grant, through outages and sessions. After a failure, nothing stays held or
 * queued.
 */
final class Waiter {
  /** Seconds that the cluster gets beyond a wait limit. Shorter limits count as this long. */
  private static final double OVERRUN_SECONDS = 2;

  private static final double POLL_SECONDS = 1;

  private final Holder holder;
  private final Cluster cluster;
  private final Claim claim;
  private final double waitSeconds;
  private final Backoff backoff = new Backoff();
  private final Thread thread = Thread.currentThread();
  private final double askedAt = Clock.now();

  /** The end of the application's wait, from which a busy lock gives an empty result. */
  private final double giveUpAt;

  /** The later end of all calls, which lets the cluster respond to the last one. */
  private Limit limit;

  private Predicate<Limit> isObsolete = _ -> false;
  private @Nullable Campaign campaign;
  private @Nullable RankFunction rankFunction;
  private Election.@Nullable FinalRank finalRank;
  private @Nullable Session session;

  /** The rank of the current candidacy, if it comes from a function. */
  private @Nullable LiveRank liveRank;

  Waiter(Holder holder, Claim claim, double waitSeconds) {
    this.holder = holder;
    this.claim = claim;
    this.waitSeconds = waitSeconds;
    cluster = holder.cluster;
    giveUpAt = askedAt + waitSeconds;
    limit =
        Limit.until(this::isRefused)
            .atMost(
                waitSeconds == 0
                    ? cluster.timeout
                    : Math.max(waitSeconds, OVERRUN_SECONDS) + OVERRUN_SECONDS);
  }

  /** Gives up as soon as a condition holds, which is polled while the request is queued. */
  Waiter unless(Predicate<Limit> condition) {
    isObsolete = condition;
    return this;
  }

  /** Fails as soon as a campaign is stopped, also during an outage, and leaves refusals to it. */
  Waiter within(Campaign loop) {
    campaign = loop;
    limit = limit.or(loop::isStopped);
    return this;
  }

  Waiter rankedBy(@Nullable RankFunction function, Election.@Nullable FinalRank finalFunction) {
    rankFunction = function;
    finalRank = finalFunction;
    return this;
  }

  Held acquire() throws InterruptedException {
    return tryInterruptibly()
        .orElseThrow(() ->
            new BusyException(claim.subject() + " was not granted within " + waitSeconds + " s"));
  }

  Optional<Held> tryInterruptibly() throws InterruptedException {
    Threads.checkInterrupt();
    limit = limit.interruptibly();
    try {
      return tryAcquire();
    } catch (TenureException e) {
      Threads.checkInterrupt();
      throw e;
    }
  }

  Optional<Held> tryAcquire() {
    if (waitSeconds > 0) {
      holder.checkNotNested(claim);
    }
    if (claim.isTerm() || waitSeconds == 0) {
      return tryInSessions();
    }

    Semaphore place = holder.lines.join(claim.name());
    try {
      limit.notAfter(giveUpAt).await(place::tryAcquire);
      return tryInSessions();
    } finally {
      holder.lines.leave(claim.name(), place);
    }
  }

  private Optional<Held> tryInSessions() {
    while (!isRefused()) {
      try {
        session = holder.session(limit.atMost(cluster.timeout));
        return Optional.ofNullable(obtain(begin(session)));
      } catch (TenureException e) {
        if (e instanceof BusyException && Clock.now() >= giveUpAt) {
          return Optional.empty();
        }
        pauseOrThrow(e);
      }
    }
    throw new IllegalStateException(Cluster.CLOSED);
  }

  private boolean isRefused() {
    return !holder.admits(claim, thread, askedAt);
  }

  private Acquisition begin(Session current) {
    if (rankFunction == null) {
      return current.begin(claim);
    }

    // A function that hangs must leave the cluster time to respond before the limit.
    double readUntil = Math.max(giveUpAt, Clock.now() + OVERRUN_SECONDS / 2);
    liveRank = new LiveRank(rankFunction, finalRank, current, limit.notAfter(readUntil));
    return current.begin(liveRank.addTo(claim));
  }

  /** Pauses before the next acquisition, or throws the error if there will be none. */
  private void pauseOrThrow(TenureException error) {
    if (outlasts(error)) {
      backoff.pause(limit);
      if (!limit.isReached()) {
        return;
      }
    }

    // Closing makes calls fail in many ways, and the caller reports it instead.
    if (!isRefused()) {
      throw error;
    }
  }

  private @Nullable Held obtain(Acquisition acquisition) {
    Held held = null;
    try {
      held = queue(acquisition);
      Allowance allowance = holder.allowance;
      if (held != null && allowance != null) {
        allowance.onGranted(claim);
      }
      return held;
    } catch (TenureException e) {
      if (e instanceof RefusedException refusal && refusal.reason().equals("SESSION_GONE")) {
        acquisition.session.lose("the server ended the session");
      }
      acquisition.checkNotLost();
      throw e;
    } finally {
      if (held == null) {
        // After a cancellation the session stays open, so only this removes the request.
        boolean mustConfirm = campaign != null && campaign.isStopped() && !holder.isClosed;
        acquisition.end(mustConfirm ? Limit.after(OVERRUN_SECONDS) : limit.atMost(OVERRUN_SECONDS));
      }
    }
  }

  private @Nullable Held queue(Acquisition acquisition) {
    Limit alive = limit.or(() -> acquisition.remaining() == 0);
    cluster.splitCheck.ruleOut(alive);

    while (true) {
      try {
        Held held =
            acquisition.request(
                waitSeconds == 0 ? 0 : Math.max(giveUpAt - Clock.now(), 0.001),
                alive.atMost(cluster.timeout));
        if (campaign != null) {
          campaign.onStanding();
        }
        if (held != null || !awaitNews(acquisition, alive)) {
          return held;
        }
      } catch (TenureException e) {
        // Repeating the same acquisition keeps its place in the queue.
        if (!cluster.isOutage(e) || alive.isReached() || Clock.now() >= giveUpAt) {
          throw e;
        }
        backoff.pause(alive);
      }
    }
  }

  /** Waits for a reason to repeat the request. Returns false to give up. */
  private boolean awaitNews(Acquisition acquisition, Limit alive) {
    if (liveRank != null) {
      liveRank.follow(acquisition);
    }

    Limit wait = alive.notAfter(giveUpAt);
    while (Clock.now() < giveUpAt && !isObsolete.test(alive)) {
      if (wait.atMost(POLL_SECONDS).await(acquisition.news::tryAcquire) || alive.isCancelled()) {
        return true;
      }
      if (!claim.isTerm()) {
        cluster.chooser.checkWhileQueued(cluster.members.current(alive));
      }
    }
    return false;
  }

  private boolean outlasts(TenureException error) {
    String reason = error instanceof RefusedException refusal ? refusal.reason() : "";
    if (error instanceof LostException
        || error instanceof BusyException
        || reason.equals("ACQUISITION_ENDED")) {
      return session == null || !session.isKilled;
    }

    // Without a limit, wrong endpoints must not lead to an endless wait.
    boolean isPatient = session != null || waitSeconds != Clock.NEVER;
    boolean outlasts =
        Clock.now() < giveUpAt
            && ((campaign == null && reason.equals("QUOTA"))
                || (isPatient && cluster.isOutage(error)));
    if (outlasts && !limit.isCancelled()) {
      Log.warning("retrying the request for " + claim.subject() + ": " + error.getMessage());
    }
    return outlasts;
  }
}
