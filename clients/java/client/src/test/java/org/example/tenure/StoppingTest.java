package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Requests to stop a leader, and their report to the server. */
final class StoppingTest extends ClientTestBase {
  private Json state(Tenure client) {
    return Fixtures.post(
        client, "/v1/elections/leader", Json.of("name", name).with("detail", true));
  }

  private void awaitReport(Tenure client) {
    eventually(() -> state(client).object("term").has("stopping"));
  }

  /** Starts a transfer to a new candidate, which resigns as soon as it is elected. */
  private Future<String> transfer() {
    Future<Boolean> successor = background(() -> db.election(name).id("next").lead("").release());
    eventually(() -> state(db).has("candidates") || successor.isDone());

    String cli = Fixtures.variable("TENURE_BIN") + "/tenure";
    return background(() -> Fixtures.run(cli, "transfer", name, "--to", "next"));
  }

  @Test
  void handoverWithoutAListenerAsksToStopAndLeavesTheTermValid() throws Exception {
    var reason = new CompletableFuture<String>();
    var successor = new CompletableFuture<String>();
    try (Held lock = db.lock(name).acquire();
        Held term = db.election(name).lead("")) {
      term.onLost(reason::complete);
      var _ = transfer();

      assertEquals("a handover to next was requested", reason.get());
      assertTrue(
          assertThrows(LostException.class, term::check).getMessage().endsWith(reason.get()));
      awaitReport(db);
      assertFalse(term.remaining().isZero());
      term.kv().put(name, "late");
      lock.check();

      term.onReleaseRequested(successor::complete);
      assertEquals("next", successor.get());
    }
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void handoverThatTheCodeAwaitsIsOnlyReported(boolean polls) throws Exception {
    try (Held term = db.election(name).lead("")) {
      if (polls) {
        assertFalse(term.isReleaseRequested());
      } else {
        term.onReleaseRequested(successor -> {});
      }

      var _ = transfer();
      awaitReport(db);
      term.check();
    }
  }

  @Test
  void handoverInterruptsTheTaskAndFailsItsJobAndTheLoopStandsAgain() throws Exception {
    Tenure client = fixtures.client();
    Job job = client.lock(name).once(Instant.ofEpochSecond(Instant.now().getEpochSecond())).retry();
    Job.Body<RuntimeException> body =
        (held, run) -> {
          if (run.attempt() > 1) {
            client.close();
            return;
          }
          var _ = transfer();
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
        };

    client.election(name).run("", term -> assertTrue(job.run(body)));
    assertEquals(List.of(), failedTerms());
  }

  @Test
  void closeOfALatchIsReportedWhileItsListenerHangs() throws Exception {
    var elected = new CountDownLatch(1);
    var resumed = new CountDownLatch(1);
    fixtures.own(resumed::countDown);
    LeaderLatch latch = db.election(name).latch("");
    latch.addListener(
        new LeaderLatch.Listener() {
          @Override
          public void onElected(Held term) throws InterruptedException {
            elected.countDown();
            resumed.await();
          }

          @Override
          public void onEnded(Held term) {}
        });
    latch.start();
    elected.await();

    latch.close(Duration.ZERO);
    awaitReport(db);
  }

  @Test
  void bareHandleIsNoLongerRenewedAfterTheGracePeriod() throws Exception {
    TestingServer member = fixtures.server();
    Tenure.Builder builder = Tenure.builder(member.endpoints()).ttl(Duration.ofSeconds(2));
    Tenure client = fixtures.own(builder.build());
    Held forgotten = client.lock(name).acquire();

    client.close(Duration.ofMillis(100));

    Held successor = fixtures.client(builder).lock(name).acquire(Fixtures.PATIENCE);
    assertTrue(successor.token() > forgotten.token());
    successor.release();
  }

  @Test
  void shutdownIsReportedAfterAnOutage() throws Exception {
    TestingServer member = fixtures.server();
    Tenure client =
        fixtures.own(
            Tenure.builder(member.endpoints())
                .ttl(Fixtures.PATIENCE)
                .timeout(Duration.ofSeconds(2))
                .build());
    var started = new CompletableFuture<Void>();
    var mayReturn = new CompletableFuture<Void>();
    Task<RuntimeException> deafToInterrupts =
        term -> {
          started.complete(null);
          mayReturn.join();
        };
    Future<?> leading =
        background(() -> {
          client.election(name).run("", deafToInterrupts);
          return null;
        });
    started.join();

    // The shutdown waits for the term, so the outage outlasts the timeout of a call.
    member.stop();
    client.close(Duration.ofSeconds(1));
    member.start();

    awaitReport(fixtures.client(Tenure.builder(member.endpoints())));
    mayReturn.complete(null);
    leading.get();
  }
}
