package org.example.tenure;

import java.util.Objects;
import java.util.OptionalLong;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import org.jspecify.annotations.Nullable;

/** An application's rank function. Only one call runs at a time, also across candidacies. */
final class RankFunction {
  private static final double FINAL_SECONDS_MAX = 60;

  private record Result(OptionalLong rank, String failure, String reason) {}

  private record Invocation(CompletableFuture<Result> result, double deadline, String allowance) {}

  /** Set by the warning about the settling period, which is not repeated in later candidacies. */
  final AtomicBoolean wasTooSlow = new AtomicBoolean();

  /** Why the latest reading has declined, or an empty string. */
  volatile String declineReason = "";

  private final String election;
  private final Callable<OptionalLong> function;
  private final AtomicBoolean isFailing = new AtomicBoolean();
  private @Nullable Invocation latest;

  RankFunction(String election, Callable<OptionalLong> function) {
    this.election = election;
    this.function = function;
  }

  /** Returns the seconds between two readings, which also limit each of them. */
  static double interval(Session session) {
    return session.ttl() / 3;
  }

  /** Takes a reading. It is empty if the candidate is ineligible, or if the limit ends the wait. */
  OptionalLong read(Session session, Limit limit) {
    Invocation invocation;
    synchronized (this) {
      invocation = Objects.requireNonNullElseGet(running(), () -> invoke(session));
    }
    return await(invocation, limit.atMost(interval(session)));
  }

  /** Takes a final reading. It never uses a running call, which may predate the term's end. */
  OptionalLong readFinal(
      Election.@Nullable FinalRank finalRank, long endedEpoch, Session session, Limit limit) {
    Invocation earlier = running();
    if (earlier != null) {
      limit.notAfter(earlier.deadline).awaitDone(earlier.result);
    }
    if (limit.isReached()) {
      return OptionalLong.empty();
    }

    Invocation invocation;
    synchronized (this) {
      if (running() != null) {
        return OptionalLong.empty();
      }
      invocation =
          finalRank == null
              ? invoke(session)
              : invoke(
                  () -> finalRank.read(endedEpoch),
                  FINAL_SECONDS_MAX,
                  "the 60 s of a final reading");
    }
    return await(invocation, limit);
  }

  private OptionalLong await(Invocation invocation, Limit limit) {
    if (limit.notAfter(invocation.deadline).awaitDone(invocation.result)) {
      Result result = invocation.result.join();
      report(result.failure);
      declineReason = result.reason;
      return result.rank;
    }

    declineReason = "";
    if (Clock.now() >= invocation.deadline) {
      report("has not returned within " + invocation.allowance);
    }
    return OptionalLong.empty();
  }

  /** Returns the call that still runs. Java cannot cancel it, and threads must not pile up. */
  private synchronized @Nullable Invocation running() {
    return latest == null || latest.result.isDone() ? null : latest;
  }

  private Invocation invoke(Session session) {
    return invoke(function, interval(session), "a third of the TTL");
  }

  private synchronized Invocation invoke(
      Callable<OptionalLong> code, double seconds, String allowance) {
    latest = new Invocation(Threads.supply(() -> call(code)), Clock.now() + seconds, allowance);
    return latest;
  }

  private static Result call(Callable<OptionalLong> code) {
    try {
      return new Result(Objects.requireNonNull(code.call(), "it returned null"), "", "");
    } catch (DeclineException e) {
      return new Result(OptionalLong.empty(), "", Objects.requireNonNullElse(e.getMessage(), ""));
    } catch (Exception | Error e) {
      return new Result(OptionalLong.empty(), "failed: " + e, "");
    }
  }

  private void report(String failure) {
    boolean wasFailing = isFailing.getAndSet(!failure.isEmpty());
    if (!failure.isEmpty() && !wasFailing) {
      Log.warning("ineligible in election " + election + ": the rank function " + failure);
    }
  }
}
