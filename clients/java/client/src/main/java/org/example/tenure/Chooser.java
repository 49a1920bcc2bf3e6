package org.example.tenure;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;

/**
 * Moves a client away from a silent member, and to a faster one, in the background. "The choice of
 * a member" in docs/internals/holder-protocol.md is the rule.
 */
final class Chooser {
  /** A queued waiter accepts silence for this multiple of the patience. */
  private static final int QUEUED_FACTOR = 10;

  private static final int PROBES_PER_COST = 3;
  private static final double GAIN_SECONDS_MIN = 0.005;
  private static final int CALLS_BEFORE_SURVEY = 3;
  private static final double SURVEY_INTERVAL_SECONDS = 60;

  /** Time for which surveys skip a member that has failed. */
  private static final double AVOID_SECONDS = 10;

  /** After an election, a member needs a moment to learn its distance from the leader. */
  private static final double NOT_READY_SECONDS = 1;

  private final Members members;
  private final SplitCheck splitCheck;
  private final boolean isOrdered;
  private final Patience patience = new Patience();
  private final Map<Member, Future<?>> checks = new ConcurrentHashMap<>();

  // The monitor guards these.
  private Future<?> survey = CompletableFuture.completedFuture(true);
  private double surveyAt = Clock.NEVER;
  private long term;

  Chooser(Members members, SplitCheck splitCheck, boolean isOrdered) {
    this.members = members;
    this.splitCheck = splitCheck;
    this.isOrdered = isOrdered;
  }

  /** Returns the index of the cost that is worth a move, or -1. An unknown cost is infinite. */
  static int worthMoving(double own, List<Double> others) {
    double least = Collections.min(others);
    return own - least >= Math.max(GAIN_SECONDS_MIN, own / 4) ? others.indexOf(least) : -1;
  }

  /** Checks a member if an attempt has waited too long for it. Returns whether that is so. */
  boolean checkIfDue(Member member, double startedAt) {
    boolean isDue = Clock.now() - Math.max(startedAt, member.answeredAt) >= patience.seconds();
    if (isDue) {
      startCheck(member);
    }
    return isDue;
  }

  /** Does the same for a waiter that has no call open. */
  void checkWhileQueued(Member member) {
    if (Clock.now() - member.answeredAt >= QUEUED_FACTOR * patience.seconds()) {
      startCheck(member);
    }
  }

  /** Counts a successful attempt, and starts a survey if one is due. */
  synchronized void onSuccess(Member member, Call call, long newTerm) {
    double now = Clock.now();
    double seconds = now - call.sentAt;
    if (!call.mayWait) {
      patience.record(seconds);
    }
    if (isOrdered || !members.isCurrent(member)) {
      return;
    }

    if (seconds >= GAIN_SECONDS_MIN && now >= surveyAt && survey.isDone()) {
      surveyAt = now + SURVEY_INTERVAL_SECONDS;
      survey = Threads.run(() -> survey(member));
    }

    boolean isNewTerm = term != 0 && newTerm != 0 && newTerm != term;
    term = newTerm == 0 ? term : newTerm;
    if (member.successes.incrementAndGet() == CALLS_BEFORE_SURVEY || isNewTerm) {
      surveyWithin(0);
    }
  }

  private void startCheck(Member member) {
    List<Member> others = members.except(member);
    checks.values().removeIf(Future::isDone);
    if (!others.isEmpty()) {
      checks.computeIfAbsent(member, key -> Threads.run(() -> check(member, others)));
    }
  }

  private void check(Member member, List<Member> others) {
    double startedAt = Clock.now();
    double seconds = patience.seconds();
    Limit silence = Limit.until(() -> member.answeredAt > startedAt);
    Threads.start(() -> probe(member));
    silence.atMost(seconds).sleep();
    if (silence.isCancelled()) {
      return;
    }

    CompletableFuture<Member> first = new CompletableFuture<>();
    for (Member other : others) {
      Threads.start(() -> {
        Probe probe = probe(other);
        if (probe.isAccepted()) {
          first.complete(other);
        }
      });
    }

    if (silence.atMost(Transport.PROBE_SECONDS).awaitDone(first) && !silence.isCancelled()) {
      patience.record(seconds);
      members.leaveSilent(member, first.join());
    }
  }

  private synchronized void surveyWithin(double seconds) {
    surveyAt = Math.min(surveyAt, Clock.now() + seconds);
  }

  private void survey(Member member) {
    List<Member> others = new ArrayList<>(members.except(member));
    if (others.removeIf(other -> Clock.now() - other.failedAt < AVOID_SECONDS)) {
      surveyWithin(AVOID_SECONDS);
    }
    if (others.isEmpty()) {
      return;
    }

    double own = cost(member);
    if (own < GAIN_SECONDS_MIN || own == Clock.NEVER) {
      return;
    }

    var measurements = others.stream().map(other -> Threads.supply(() -> cost(other))).toList();
    List<Double> costs = measurements.stream().map(Threads::result).toList();
    if (worthMoving(own, costs) < 0) {
      return;
    }

    // The process may have been busy during the first measurement.
    int best = worthMoving(Math.min(own, cost(member)), costs);
    if (best >= 0) {
      members.move(member, others.get(best));
    }
  }

  private double cost(Member member) {
    double least = Clock.NEVER;
    for (int probes = 0; probes < PROBES_PER_COST; probes++) {
      double startedAt = Clock.now();
      Probe probe = probe(member);
      if (!probe.isAccepted()) {
        return Clock.NEVER;
      }
      if (!probe.isReady()) {
        surveyWithin(members.isCurrent(member) ? NOT_READY_SECONDS : AVOID_SECONDS);
        return Clock.NEVER;
      }

      double toLeader = (double) probe.message().number("leader_round_trip_us") / 1e6;
      least = Math.min(least, Clock.now() - startedAt + toLeader);
    }
    return least;
  }

  private Probe probe(Member member) {
    return members.isClosed() ? Probe.UNANSWERED : splitCheck.probe(member);
  }
}
