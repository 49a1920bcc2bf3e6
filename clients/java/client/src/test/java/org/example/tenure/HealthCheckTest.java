package org.example.tenure;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;

/** What an application's health check publishes. */
final class HealthCheckTest {
  @Test
  void failureNamesOnlyTheTypeOfAnException() {
    Callable<Boolean> failing =
        () -> {
          throw new IOException("postgres://app:made-up@db");
        };
    List<String> verdicts = new CopyOnWriteArrayList<>();

    new HealthCheck(failing, 0.01).run(Limit.until(() -> !verdicts.isEmpty()), verdicts::add);

    assertEquals(List.of("the check failed: java.io.IOException"), verdicts);
  }
}
