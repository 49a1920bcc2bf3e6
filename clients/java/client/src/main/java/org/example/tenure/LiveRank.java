package org.example.tenure;

import java.util.Locale;
import java.util.OptionalLong;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;
import org.jspecify.annotations.Nullable;

/**
 * Keeps the rank of one candidacy current, as in "Live ranks" of docs/internals/holder-protocol.md.
 * While the candidate waits, one thread takes readings and one observes the election.
 */
final class LiveRank {
  private static final double VACANT_INTERVAL_SECONDS = 0.5;

  /** The time up to which a reading suits any settling period. */
  private static final double QUICK_READING_SECONDS = 0.5;

  /** The stream has a heartbeat every 10 s. */
  private static final double SILENCE_SECONDS_MAX = 13;

  private static final AtomicLong SEQUENCE = new AtomicLong();

  private final RankFunction function;
  private final Election.@Nullable FinalRank finalRank;
  private final Session session;

  /** Has a permit when the next reading is due at once, as at the start of a vacancy. */
  private final Semaphore due = new Semaphore(0);

  /** The latest question that has arrived since a reading began, or 0. */
  private final AtomicLong asked = new AtomicLong();

  private volatile boolean isVacant;

  // After the start, only the thread that takes readings uses these.
  private double readAt = Clock.now();
  private OptionalLong rank;
  private String sentReason = "";
  private boolean needsUpdate;
  private boolean isUpdateFailing;
  private boolean isStarted;

  /** The ended epoch for which the rank is final, if it is. */
  private OptionalLong finalFor = OptionalLong.empty();

  /** Takes the reading with which the candidate stands. */
  LiveRank(
      RankFunction function, Election.@Nullable FinalRank finalRank, Session session, Limit limit) {
    this.function = function;
    this.finalRank = finalRank;
    this.session = session;
    rank = function.read(session, limit);
  }

  /** Returns a copy of the claim with the first reading. */
  Claim addTo(Claim claim) {
    // A delayed update of an earlier candidacy would also apply to this one.
    needsUpdate = session.unconfirmedRanks.containsKey(claim.candidacy());

    Json request = withReading(claim.request().copy(), rank).with("live_rank", true);
    return new Claim(claim.name(), claim.mode(), request);
  }

  /** Starts the updates, unless that has been done. The server must know the candidate. */
  void follow(Acquisition acquisition) {
    if (isStarted) {
      return;
    }
    isStarted = true;
    acquisition.onQuestion =
        question -> {
          asked.set(question);
          due.release();
        };

    Limit life = Limit.until(() -> acquisition.isRunning() || acquisition.remaining() == 0);
    Threads.start(() -> observe(acquisition.claim, life));
    Threads.start(() -> keepCurrent(acquisition.claim, life));
  }

  private void keepCurrent(Claim claim, Limit life) {
    double interval = RankFunction.interval(session);
    double callSeconds = Math.min(interval, session.cluster.timeout);
    while (true) {
      double pause = isVacant ? Math.min(interval, VACANT_INTERVAL_SECONDS) : interval;
      life.notAfter(readAt + pause).await(due::tryAcquire);
      due.drainPermits();
      long question = asked.getAndSet(0);

      readAt = Clock.now();
      OptionalLong epoch = awaitedEpoch(claim, life.atMost(callSeconds));
      if (life.isReached()) {
        return;
      }

      if (epoch.isPresent() && !epoch.equals(finalFor)) {
        OptionalLong reading = function.readFinal(finalRank, epoch.getAsLong(), session, life);
        setRank(reading, reading.isPresent() ? epoch : OptionalLong.empty());
      } else {
        takeOrdinaryReading(claim, life);
      }

      needsUpdate |= question != 0 || !function.declineReason.equals(sentReason);
      if (needsUpdate) {
        // The limit keeps an old reading from being retried when a new one is due.
        update(claim, question, life.atMost(callSeconds));
      }
    }
  }

  /** Returns the ended epoch, if the election is known to wait for final ranks. */
  private OptionalLong awaitedEpoch(Claim claim, Limit limit) {
    Call call = session.call("/v1/elections/leader", Json.of("name", claim.name()));
    try {
      Json response = session.cluster.send(call, limit);
      if (response.flag("awaits_reports")) {
        return OptionalLong.of(response.object("term").number("epoch"));
      }
    } catch (TenureException e) {
      Log.debug("cannot read " + claim.subject() + ": " + e.getMessage());
    }
    return OptionalLong.empty();
  }

  private void takeOrdinaryReading(Claim claim, Limit life) {
    double start = Clock.now();
    OptionalLong reading = function.read(session, life);
    double took = Clock.now() - start;
    if (reading.isPresent() && took > QUICK_READING_SECONDS && !function.wasTooSlow.get()) {
      Threads.start(() -> warnIfTooSlow(claim.name(), took, life));
    }

    if (!reading.equals(rank)) {
      // The update withdraws the report, so the election needs a new one.
      if (finalFor.isPresent()) {
        due.release();
      }
      setRank(reading, OptionalLong.empty());
    }
  }

  private void setRank(OptionalLong reading, OptionalLong endedEpoch) {
    needsUpdate |= !reading.equals(rank) || endedEpoch.isPresent();
    rank = reading;
    finalFor = endedEpoch;
  }

  /** Warns once if a reading that took so many seconds could miss the settling period. */
  private void warnIfTooSlow(String name, double took, Limit life) {
    Call call = session.call("/v1/elections/leader", Json.of("name", name).with("detail", true));
    try {
      Json response = session.cluster.send(call, life.atMost(session.cluster.timeout));
      long settle = response.object("policy").number("settle_s");

      // If the leader fails during a reading, that one and the next must end within the period.
      long needed = (long) Math.ceil(2 * took);
      boolean hasQuorum = response.object("policy").number("quorum") > 0;
      if (!hasQuorum && 0 < settle && settle < needed && !function.wasTooSlow.getAndSet(true)) {
        Log.warning(
            String.format(
                Locale.ROOT,
                "reading the rank for election %1$s took %2$.1fs, so an outdated rank may decide;"
                    + " run `tenure policy election %1$s --settle %3$ds`",
                name,
                took,
                needed));
      }
    } catch (TenureException e) {
      Log.debug("cannot read the policy of election " + name + ": " + e.getMessage());
    }
  }

  private void update(Claim claim, long question, Limit limit) {
    long sequence = SEQUENCE.incrementAndGet();
    session.unconfirmedRanks.put(claim.candidacy(), sequence);

    Json request =
        Json.of("name", claim.name())
            .with("session_id", session.id)
            .with("candidate_id", claim.request().text("candidate_id"))
            .with("seq", sequence)
            .with("question", question);
    finalFor.ifPresent(epoch -> request.with("ended_epoch", epoch));

    try {
      session.cluster.send(
          session.call("/v1/elections/update-candidate", withReading(request, rank)), limit);
      session.unconfirmedRanks.remove(claim.candidacy(), sequence);
      needsUpdate = false;
      isUpdateFailing = false;
    } catch (TenureException e) {
      if (!isUpdateFailing && !limit.isCancelled()) {
        Log.warning("cannot update the rank in " + claim.subject() + ": " + e.getMessage());
      }
      isUpdateFailing = true;
    }
  }

  private void observe(Claim claim, Limit life) {
    Backoff backoff = new Backoff();
    while (!life.isReached()) {
      Call call = session.call("/v1/elections/observe", Json.of("name", claim.name()));
      try {
        session.cluster.send(call.streaming(SILENCE_SECONDS_MAX, this::onEvent), life);
      } catch (RefusedException e) {
        Log.warning("cannot observe " + claim.subject() + " for vacancies: " + e.getMessage());
        isVacant = false;
        return;
      } catch (TenureException e) {
        backoff.pause(life);
      }
    }
  }

  private void onEvent(Json event) {
    if (event.has("vacant")) {
      isVacant = true;
      due.release();
    } else if (event.has("started")) {
      isVacant = false;
    }
  }

  private Json withReading(Json request, OptionalLong reading) {
    sentReason = function.declineReason;
    request.with("decline_reason", sentReason);
    reading.ifPresent(rank -> request.with("rank", rank));
    return request.with("ineligible", reading.isEmpty());
  }
}
