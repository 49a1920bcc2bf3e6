package org.example.tenure;

import java.util.concurrent.CompletableFuture;
import java.util.function.BiFunction;
import org.jspecify.annotations.Nullable;

/**
 * An attempt under watch for silence. It blocks the caller's thread, so a call that is safe to
 * repeat continues at the other members on a second thread. The first success counts.
 */
final class Attempt {
  private final Chooser chooser;
  private final Member member;
  private final Call call;
  private final BiFunction<Call, Limit, Json> retry;
  private final double startedAt = Clock.now();
  private volatile @Nullable Repetition repetition;
  private volatile boolean isSettled;

  // The monitor guards these.
  private boolean isOpen = true;
  private boolean isChecked;

  private record Repetition(Call call, CompletableFuture<Json> response) {}

  Attempt(Chooser chooser, Member member, Call call, BiFunction<Call, Limit, Json> retry) {
    this.chooser = chooser;
    this.member = member;
    this.call = call;
    this.retry = retry;
  }

  /** Does the same as {@link Transport#attempt}, but may also end as the repetition does. */
  Json run(Transport transport, Timeline timeline, Limit timeout, Limit limit) {
    Runnable watch = this::watch;
    try {
      Json response;
      try {
        Watchdog.poll(watch);
        response = transport.attempt(member, timeline, call, timeout.or(this::isObsolete), limit);
      } finally {
        Watchdog.stopPolling(watch);
        endWatch();
      }
      chooser.onSuccess(member, call, response.object("header").number("raft_term"));
      return response;
    } catch (Fault fault) {
      return awaitRepetition(fault, limit);
    } finally {
      isSettled = true;
    }
  }

  private synchronized void watch() {
    // A stream that has opened may be quiet.
    boolean isStream = call.listener != null;
    if (!isOpen || repetition != null || (isStream && member.answeredAt > startedAt)) {
      return;
    }

    if (member.silentAt < startedAt) {
      isChecked = isChecked || chooser.checkIfDue(member, startedAt);
    } else if (call.isIdempotent && !isStream) {
      // The caller applies the limit, so the new member is not blamed for the time already spent.
      Call copy = call.repetition();
      Limit limit = Limit.until(() -> isSettled);
      repetition = new Repetition(copy, Threads.supply(() -> retry.apply(copy, limit)));
    }
  }

  private synchronized void endWatch() {
    isOpen = false;
    call.isInDoubt |= repetition != null;
  }

  /** Returns whether to give up. A call that cannot be repeated asks only until it is sent. */
  private boolean isObsolete() {
    if (!call.isIdempotent) {
      return member.silentAt >= startedAt;
    }
    Repetition second = repetition;
    return second != null && second.response.isDone();
  }

  private Json awaitRepetition(Fault fault, Limit limit) {
    Repetition second = repetition;
    if (second == null || !(second.response.isDone() || limit.awaitDone(second.response))) {
      throw fault;
    }

    call.sentAt = second.call.sentAt;
    call.timeline = second.call.timeline;
    return Threads.result(second.response);
  }
}
