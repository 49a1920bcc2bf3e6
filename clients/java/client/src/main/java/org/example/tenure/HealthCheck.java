package org.example.tenure;

import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/** An application's check of its own health. */
record HealthCheck(Callable<Boolean> function, double intervalSeconds) {
  private static final int FAILURES_MAX = 3;
  private static final double TIMEOUT_SECONDS_MIN = 2;

  /** Runs the check until the limit, and reports each verdict: a problem, or an empty text. */
  void run(Limit life, Consumer<String> verdicts) {
    long failures = 0;
    CompletableFuture<String> attempt = null;
    while (!life.isReached()) {
      Limit next = life.atMost(intervalSeconds);
      // A check that hangs is not started again, so that threads do not pile up.
      if (attempt == null || attempt.isDone()) {
        attempt = Threads.supply(this::findProblem);
      }
      boolean isDone =
          life.atMost(Math.max(intervalSeconds, TIMEOUT_SECONDS_MIN)).awaitDone(attempt);
      String problem = isDone ? attempt.join() : "the check timed out";

      failures = problem.isEmpty() ? 0 : failures + 1;
      if (failures == 0 || failures >= FAILURES_MAX) {
        verdicts.accept(problem.substring(0, Math.min(problem.length(), Arguments.TEXT_BYTES_MAX)));
      }
      next.sleep();
    }
  }

  private String findProblem() {
    try {
      return function.call() ? "" : "the check failed";
    } catch (Exception | Error e) {
      return "the check failed: " + e;
    }
  }
}
