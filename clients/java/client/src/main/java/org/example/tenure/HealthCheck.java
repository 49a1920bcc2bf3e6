package org.example.tenure;

import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/** An application's check of its own health. */
record HealthCheck(Callable<Boolean> function, double intervalSeconds) {
  private static final int FAILURES_MAX = 3;
  private static final double TIMEOUT_SECONDS_MIN = 2;

  /** A problem or an empty text, and the exception's description, which may contain a secret. */
  private record Outcome(String problem, String detail) {}

  /** Runs the check until the limit, and reports each verdict: a problem, or an empty text. */
  void run(Limit life, Consumer<String> verdicts) {
    long failures = 0;
    String reported = "";
    CompletableFuture<Outcome> attempt = null;
    while (!life.isReached()) {
      Limit next = life.atMost(intervalSeconds);
      // A check that hangs is not started again, so that threads do not pile up.
      if (attempt == null || attempt.isDone()) {
        attempt = Threads.supply(this::findProblem);
      }
      boolean isDone =
          life.atMost(Math.max(intervalSeconds, TIMEOUT_SECONDS_MIN)).awaitDone(attempt);
      Outcome outcome = isDone ? attempt.join() : new Outcome("the check timed out", "");
      String problem = outcome.problem();

      failures = problem.isEmpty() ? 0 : failures + 1;
      if (failures == 0 || failures >= FAILURES_MAX) {
        verdicts.accept(problem.substring(0, Math.min(problem.length(), Arguments.TEXT_BYTES_MAX)));
        if (!problem.equals(reported) && !outcome.detail().isEmpty()) {
          Log.warning("a health check failed: " + outcome.detail());
        }
        reported = problem;
      }
      next.sleep();
    }
  }

  private Outcome findProblem() {
    try {
      return new Outcome(function.call() ? "" : "the check failed", "");
    } catch (Exception | Error e) {
      return new Outcome("the check failed: " + e.getClass().getName(), e.toString());
    }
  }
}
