package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;

/** Closing a client while code runs under its grants. */
final class ClosingTest extends ClientTestBase {
  private final Tenure client =
      fixtures.client(
          Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")).ttl(Duration.ofSeconds(9)));
  private final Instant slot = Instant.ofEpochSecond(Instant.now().getEpochSecond());

  private boolean runJob(Tenure host, Job.Body<RuntimeException> body) throws Exception {
    return host.lock(name).once(slot).retry().run(body);
  }

  @Test
  void grantIsRenewedAndServedUntilItsRelease() throws Exception {
    Held held = client.lock(name).acquire();
    client.close();

    PitfallsTest.awaitRenewal(held);
    held.kv().put(name, "done");
    assertEquals("done", client.kv().get(name).orElseThrow().value());
    assertThrows(IllegalStateException.class, client.lock(name + "/other")::tryAcquire);
    assertTrue(db.lock(name).tryAcquire().isEmpty());

    held.close();
    eventually(client.cluster::isClosed);
    assertEquals(0, count("holder_count"));
  }

  @Test
  void codeIsAskedToStopThroughEverySignal() throws Exception {
    var heard = new CompletableFuture<String>();
    Task<RuntimeException> task =
        held -> {
          held.onLost(heard::complete);
          client.close();
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
          assertFalse(held.isValid());
          assertFalse(held.remaining().isZero());
        };

    var error = assertThrows(LostException.class, () -> client.lock(name).run(task));
    assertTrue(error.getMessage().endsWith("was asked to stop: " + heard.get()));
  }

  @Test
  void jobThatFinishesIsNotRepeated() throws Exception {
    assertTrue(
        runJob(
            client,
            (held, run) -> {
              client.close();
              eventually(Thread.currentThread()::isInterrupted);
            }));

    assertFalse(Thread.interrupted());
    assertFalse(runJob(db, (held, run) -> {}));
  }

  @Test
  void jobThatStopsAtItsCheckIsRepeated() throws Exception {
    assertThrows(
        LostException.class,
        () ->
            runJob(
                client,
                (held, run) -> {
                  client.close();
                  assertFalse(held.isValid());
                }));

    assertTrue(runJob(db, (held, run) -> assertEquals(2, run.attempt())));
  }

  @Test
  void futureKeepsItsLockUntilItCompletes() throws Exception {
    var work = new CompletableFuture<String>();
    var started = new CountDownLatch(1);
    Future<String> result =
        background(
            () ->
                client
                    .lock(name)
                    .call(
                        held -> {
                          started.countDown();
                          return work;
                        })
                    .get());
    started.await();

    client.close();
    assertEquals(1, count("holder_count"));
    work.complete("done");
    assertEquals("done", result.get());
  }
}
