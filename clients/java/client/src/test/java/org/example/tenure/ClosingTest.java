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
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Closing a client while code runs under its grants. */
final class ClosingTest extends ClientTestBase {
  private static final Duration HOUR = Duration.ofHours(1);

  private final Tenure client =
      fixtures.client(
          Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")).ttl(Duration.ofSeconds(9)));
  private final Instant slot = Instant.ofEpochSecond(Instant.now().getEpochSecond());

  private boolean runJob(Tenure host, Job.Body<RuntimeException> body) throws Exception {
    return host.lock(name).once(slot).retry().run(body);
  }

  /** Returns a job that ends like one that catches the interrupt and restores the flag. */
  private static Job.Body<RuntimeException> untilInterruptBy(Runnable closing) {
    return (held, run) -> {
      closing.run();
      eventually(Thread.currentThread()::isInterrupted);
    };
  }

  private static boolean isRefused(Future<?> request) {
    try {
      request.get();
      return false;
    } catch (ExecutionException | InterruptedException e) {
      assertEquals(Cluster.CLOSED, e.getCause().getMessage());
      return true;
    }
  }

  private List<Json> instances() {
    return post("/v1/registry/lookup", Json.of("services", Json.of("service", name)))
        .list("instances");
  }

  @Test
  void shutdownRenewsAndServesAHandleUntilItsRelease() throws Exception {
    Held held = client.lock(name).acquire();
    Future<?> closing = Threads.run(() -> client.close(HOUR));
    Lock other = client.lock(name + "/other");
    eventually(() -> isRefused(background(() -> other.call(Held::token))));

    PitfallsTest.awaitRenewal(held);
    held.kv().put(name, "done");
    assertEquals("done", client.kv().get(name).orElseThrow().value());
    assertTrue(db.lock(name).tryAcquire().isEmpty());

    held.close();
    closing.get();
    eventually(client.cluster::isClosed);
    assertEquals(0, count("holder_count"));
  }

  @Test
  void closeLeavesAHandleToExpireAndNamesIt() throws Exception {
    List<String> warnings = fixtures.warningsAbout(name + " is left to expire");
    Held held = client.lock(name).acquire();
    Task<RuntimeException> task =
        other -> {
          client.close();
          assertFalse(held.isValid());
          PitfallsTest.awaitRenewal(other);
        };

    assertThrows(LostException.class, () -> client.lock(name + "/task").run(task));
    eventually(client.cluster::isClosed);
    assertEquals(1, warnings.size());
    db.lock(name + "/task").tryAcquire().orElseThrow().close();
    assertEquals(1, count("holder_count"));
    db.lock(name).acquire(Fixtures.PATIENCE).close();
  }

  @Test
  void handleCanBeReleasedWhileCloseWaits() throws Exception {
    Held held = client.lock(name).acquire();
    held.onLost(reason -> held.release());

    client.close();
    assertEquals(0, count("holder_count"));
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void closeKeepsTheHandlesOfAFramework(boolean isManaged) throws Exception {
    Held held = client.lock(name).acquire();
    if (isManaged) {
      held.markManaged();
    } else {
      client.stopWork(Duration.ZERO, () -> false);
    }

    client.close();
    PitfallsTest.awaitRenewal(held);
    held.release();
  }

  @Test
  void workThatOutlastsTheGracePeriodIsReported() throws Exception {
    List<String> warnings = fixtures.warningsAbout("raise tenure.shutdown-grace");
    Held held = background(() -> client.lock(name).acquire()).get();
    held.onLost(reason -> held.release());

    client.stopWork(Duration.ofMillis(10), () -> false);
    assertEquals(1, warnings.stream().filter(warning -> warning.contains(name)).count());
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
  void jobThatReturnsWithinTheGraceIsNotRepeated() throws Exception {
    assertTrue(
        runJob(
            client,
            (held, run) -> {
              client.close(HOUR);
              client.lock(name + "/inner").run(Held::check);
              held.check();
            }));

    eventually(client.cluster::isClosed);
    assertFalse(runJob(db, (held, run) -> {}));
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void jobThatReturnsAfterItsInterruptIsRepeated(boolean hasGrace) throws Exception {
    Runnable closing = hasGrace ? () -> client.close(Duration.ofMillis(100)) : client::close;
    assertThrows(LostException.class, () -> runJob(client, untilInterruptBy(closing)));

    assertFalse(Thread.interrupted());
    assertTrue(runJob(db, (held, run) -> assertEquals(2, run.attempt())));
  }

  @Test
  void jobInsideATermIsStoppedWithIt() throws Exception {
    Job.Body<RuntimeException> body = untilInterruptBy(() -> client.close(HOUR));
    client.election(name).run("", term -> runJob(client, body));

    assertTrue(runJob(db, (held, run) -> assertEquals(2, run.attempt())));
  }

  @Test
  void onlyTheThreadOfAHandleGetsLocksUntilTheEarliestGraceEnds() throws Exception {
    Held held = client.lock(name).acquire();
    Future<?> closing = Threads.run(() -> client.close(HOUR));
    Lock inner = client.lock(name + "/inner");
    eventually(() -> isRefused(background(() -> inner.call(Held::token))));

    inner.run(Held::check);
    assertThrows(IllegalStateException.class, () -> client.election(name).lead(""));

    client.close(Duration.ZERO);
    assertFalse(held.isValid());
    assertThrows(IllegalStateException.class, inner::tryAcquire);
    closing.get();
    held.release();
  }

  @Test
  void leaderIsStoppedAndInstanceIsDrainedWhileWorkContinues() throws Exception {
    post(
        "/v1/registry/set-policy",
        Json.of("service", name).with("policy", Json.of("min_available", 1)));
    Held held = client.lock(name).acquire();
    Held term = client.election(name).lead("");
    client.service(name).register();
    assertTrue(instances().get(0).flag("routable"));

    Future<?> closing = Threads.run(() -> client.close(HOUR));
    eventually(() -> !term.isValid() && instances().stream().anyMatch(one -> one.has("drain")));
    assertFalse(instances().get(0).flag("routable"));
    assertThrows(IllegalStateException.class, client.service(name)::register);
    term.release();
    held.close();

    closing.get();
    assertEquals(List.of(), instances());
  }

  @Test
  void markLifelongWarnsUnlessItsThreadHoldsALock() throws Exception {
    List<String> warnings = fixtures.warningsAbout("markLifelong has no effect");
    Held held = client.lock(name).acquire();
    client.markLifelong();
    assertEquals(List.of(), warnings);

    Threads.run(client::markLifelong).get();
    assertEquals(1, warnings.size());
    held.close();
  }

  @Test
  void lostGrantGetsNoGrace() throws Exception {
    Held held = client.lock(name).acquire();
    post("/v1/sessions/close", Json.of("session", held.acquisition.session.id));
    eventually(() -> !held.isValid());

    Threads.run(() -> client.close(HOUR)).get(1, TimeUnit.MINUTES);
    assertFalse(held.release());
  }

  @Test
  void lossEndsTheGraceOfInnerLocksButTheFailureCanBeRecorded() throws Exception {
    Task<RuntimeException> task =
        term -> {
          Held inner = client.lock(name).acquire();
          Future<?> closing = Threads.run(() -> client.close(HOUR));
          eventually(() -> !term.isValid());

          post("/v1/elections/depose", Json.of("name", name).with("token", term.token()));
          eventually(closing::isDone);
          client.kv().put(name, "failed");
          inner.release();
        };

    client.election(name).run("", task);
    assertEquals("failed", db.kv().get(name).orElseThrow().value());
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
        background(() ->
            client
                .lock(name)
                .call(held -> {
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
