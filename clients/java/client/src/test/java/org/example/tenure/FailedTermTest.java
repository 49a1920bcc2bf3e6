package org.example.tenure;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;

/** The record of a term whose work runs on a thread of the application. */
final class FailedTermTest extends ClientTestBase {
  private final IOException error = new IOException("a secret");

  @Test
  void runRecordsTheFailureAndThrowsIt() {
    Task<IOException> task =
        term -> {
          throw error;
        };

    assertSame(error, assertThrows(IOException.class, () -> db.election(name).run("", task)));
    assertEquals(List.of("java.io.IOException"), failedTerms());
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
  void errorDuringAHandoverIsNotAFailure() throws Exception {
    Task<IOException> task =
        term -> {
          Fixtures.eventually(term::isReleaseRequested);
          throw error;
        };
    Future<IOException> thrown =
        Fixtures.background(
            () -> assertThrows(IOException.class, () -> db.election(name).run("", task)));
    Fixtures.eventually(() -> db.election(name).leader().isPresent());
    db.election(name).id("next").latch("").start();
    Json request = Json.of("name", name).with("detail", true);
    Fixtures.eventually(() -> !post("/v1/elections/leader", request).list("candidates").isEmpty());

    Fixtures.run(Fixtures.variable("TENURE_BIN") + "/tenure", "transfer", name, "--to", "next");
    assertSame(error, thrown.get());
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
}
