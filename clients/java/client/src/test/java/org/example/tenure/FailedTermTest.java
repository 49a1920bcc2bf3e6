package org.example.tenure;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The record of a term whose work runs on a thread of the application. */
final class FailedTermTest extends ClientTestBase {
  private final IOException error = new IOException("a secret");

  @Test
  void runRecordsTheFailureAndLogsAndThrowsIt() {
    List<String> errors = fixtures.warningsAbout("no longer campaigning in election " + name);
    Task<IOException> task =
        term -> {
          throw error;
        };

    assertSame(error, assertThrows(IOException.class, () -> db.election(name).run("", task)));
    assertEquals(List.of("java.io.IOException"), failedTerms());
    assertEquals(1, errors.size());
  }

  @Test
  void handleRecordsAReportedFailure() throws Exception {
    try (Held term = db.election(name).lead("")) {
      term.fail(error);
      assertThrows(LostException.class, term::check);
    }

    assertEquals(List.of("java.io.IOException"), failedTerms());
  }

  @Test
  void reportedFailureInterruptsTheTaskAndRunContinues() throws Exception {
    Tenure client = fixtures.client();
    Task<RuntimeException> task =
        term -> {
          if (failedTerms().isEmpty()) {
            term.fail(error);
          } else {
            client.close();
          }
          new CountDownLatch(1).await();
        };

    client.election(name).run("", task);
    assertEquals(List.of("java.io.IOException"), failedTerms());
  }

  @Test
  void runLogsAnErrorDuringAHandoverAndStandsAgain() throws Exception {
    List<String> warnings = fixtures.warningsAbout("had to stop, and threw " + error);
    Task<IOException> task =
        term -> {
          Fixtures.eventually(term::isReleaseRequested);
          throw error;
        };
    Future<?> loop =
        Fixtures.background(() -> {
          db.election(name).id("first").run("", task);
          return true;
        });
    Fixtures.eventually(() -> db.election(name).leader().isPresent());
    db.election(name).id("next").latch("").start();
    Fixtures.eventually(() -> isWaiting("next"));

    Fixtures.run(Fixtures.variable("TENURE_BIN") + "/tenure", "transfer", name, "--to", "next");
    Fixtures.eventually(() -> isWaiting("first"));
    assertFalse(loop.isDone());
    assertEquals(1, warnings.size());
    assertEquals(List.of(), failedTerms());
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void runLogsAnyErrorAfterALossAndStandsAgain(boolean isException) throws Exception {
    List<String> warnings = fixtures.warningsAbout("a secret");
    Tenure client = fixtures.client();
    var isFirst = new AtomicBoolean(true);
    Task<IOException> task =
        term -> {
          if (!isFirst.getAndSet(false)) {
            client.close();
            return;
          }

          post("/v1/elections/depose", Json.of("name", name).with("token", term.token()));
          Fixtures.eventually(() -> !term.isValid());
          if (isException) {
            throw error;
          }
          throw new AssertionError("a secret");
        };

    client.election(name).run("", task);
    assertEquals(1, warnings.size());
    assertEquals(List.of(), failedTerms());
  }

  @Test
  void errorAfterARequestToStopIsNotAFailure() throws Exception {
    Tenure client = fixtures.client();
    Task<IOException> interrupted =
        term -> {
          throw new IOException(new InterruptedException());
        };
    Task<IOException> closed =
        term -> {
          client.close();
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
          throw error;
        };

    assertThrows(IOException.class, () -> client.election(name).run("", interrupted));
    client.election(name).run("", closed);
    assertEquals(List.of(), failedTerms());
  }

  private boolean isWaiting(String candidate) {
    Json election = post("/v1/elections/leader", Json.of("name", name).with("detail", true));
    return election.list("candidates").stream().anyMatch(one -> one.text("id").equals(candidate));
  }
}
