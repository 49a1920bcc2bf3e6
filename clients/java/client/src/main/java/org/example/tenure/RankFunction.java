package org.example.tenure;

import java.util.Objects;
import java.util.OptionalLong;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import org.jspecify.annotations.Nullable;

/** An application's rank function. Only one call runs at a time, also across candidacies. */
final class RankFunction {
  private record Result(OptionalLong rank, String failure) {}

  private record Invocation(CompletableFuture<Result> result, double deadline) {}

  /** Set by the warning about the settling period, which is not repeated in later candidacies. */
  final AtomicBoolean wasTooSlow = new AtomicBoolean();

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
    Invocation invocation = invoke(interval(session));
    if (limit.notAfter(invocation.deadline).awaitDone(invocation.result)) {
      Result result = invocation.result.join();
      report(result.failure);
      return result.rank;
    }

    if (Clock.now() >= invocation.deadline) {
      report("has not returned within a third of the TTL");
    }
    return OptionalLong.empty();
  }

  /** Starts a call, unless one still runs. Java cannot cancel it, and threads must not pile up. */
  private synchronized Invocation invoke(double seconds) {
    if (latest == null || latest.result.isDone()) {
      latest = new Invocation(Threads.supply(this::call), Clock.now() + seconds);
    }
    return latest;
  }

  private Result call() {
    try {
      return new Result(Objects.requireNonNull(function.call(), "it returned null"), "");
    } catch (Exception | Error e) {
      return new Result(OptionalLong.empty(), "failed: " + e);
    }
  }

  private void report(String failure) {
    boolean wasFailing = isFailing.getAndSet(!failure.isEmpty());
    if (!failure.isEmpty() && !wasFailing) {
      Log.warning("ineligible in election " + election + ": the rank function " + failure);
    }
  }
}
