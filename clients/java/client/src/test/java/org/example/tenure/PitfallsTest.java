package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.example.tenure.Fixtures.failureOf;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** Faults that users have reported of other lock libraries. */
final class PitfallsTest extends ClientTestBase {
  private static final Duration SHORT_TTL = Duration.ofSeconds(4);

  @Test
  void hundredsOfWaitersTakeTurnsAtTheQueue() throws Exception {
    Held holder = fixtures.client().lock(name).acquire();
    List<Future<Long>> waiters =
        Stream.generate(
                () -> background(() -> db.lock(name).<Long, RuntimeException>call(Held::token)))
            .limit(320)
            .toList();
    eventually(() -> count("waiter_count") >= 256);
    assertThrows(
        BusyException.class,
        () -> db.lock(name).waitAtMost(Duration.ofSeconds(1)).acquire().close());
    eventually(() -> count("waiter_count") == 256);

    holder.close();
    for (Future<Long> waiter : waiters) {
      assertTrue(waiter.get() > holder.token());
    }
  }

  @Test
  void lostTermNeverReturnsAndCampaigningContinues() throws Exception {
    TestingServer member = fixtures.server();
    Tenure client = fixtures.client(Tenure.builder(member.endpoints()).ttl(SHORT_TTL));
    BlockingQueue<Held> terms = new LinkedBlockingQueue<>();
    Future<Boolean> campaign =
        background(() -> {
          client
              .election(name)
              .run(
                  "a",
                  term -> {
                    terms.add(term);
                    new CountDownLatch(1).await();
                  });
          return Thread.interrupted();
        });

    Held first = terms.take();
    member.stop();
    eventually(() -> first.wasLost);
    member.start();

    assertTrue(terms.take().token() > first.token());
    assertFalse(first.isValid());
    client.close();
    assertFalse(campaign.get());
  }

  @Test
  void interruptedThreadReleasesAndKeepsItsFlag() {
    Thread.currentThread().interrupt();
    db.lock(name).tryAcquire().orElseThrow().close();
    assertTrue(Thread.interrupted());
    eventually(() -> count("holder_count") == 0);
  }

  @Test
  void interruptedRequestLeavesNothing() throws Exception {
    try (Held held = db.lock(name).acquire()) {
      var waiter = new FutureTask<Held>(db.lock(name)::acquire);
      Thread thread = new Thread(waiter);
      thread.start();
      eventually(() -> count("waiter_count") == 1);
      thread.interrupt();
      assertInstanceOf(InterruptedException.class, failureOf(waiter));
    }
    eventually(() -> count("waiter_count") + count("holder_count") == 0);
  }

  @Test
  void blockedPoolsAndCallbacksDoNotStopRenewals() throws Exception {
    Tenure client =
        fixtures.client(
            Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")).ttl(SHORT_TTL.multipliedBy(2)));
    Semaphore gate = new Semaphore(0);
    fixtures.own(() -> gate.release(10_000));
    for (int i = 0; i < ForkJoinPool.getCommonPoolParallelism(); i++) {
      ForkJoinPool.commonPool().execute(gate::acquireUninterruptibly);
    }
    client.service(name).check(() -> gate.tryAcquire(1, TimeUnit.HOURS)).register();

    try (Held held = client.lock(name).acquire()) {
      held.onReleaseRequested(reason -> gate.acquireUninterruptibly());
      post("/v1/locks/request-release", Json.of("name", name).with("token", held.token()));
      eventually(held::isReleaseRequested);
      awaitRenewal(held);
    }
  }

  @Test
  void closingKeepsTheLockOfRunningCode() throws Exception {
    Tenure client = fixtures.client();
    Held held = client.lock(name).acquire();
    client.close();
    assertFalse(held.isValid());
    assertTrue(db.lock(name).tryAcquire().isEmpty());

    assertThrows(LostException.class, held::close);
    db.lock(name).acquire(Duration.ofSeconds(20)).close();
  }

  @Test
  void renewalsAndStreamsLogInAgain() throws Exception {
    TestingServer member = fixtures.server("--bcrypt-cost=4");
    Tenure client = fixtures.client(Tenure.builder(member.endpoints()).user("root", "example"));
    Fixtures.post(client, "/v3/auth/user/add", Json.of("name", "root").with("password", "example"));
    Fixtures.post(client, "/v3/auth/user/grant", Json.of("user", "root").with("role", "root"));
    Fixtures.post(client, "/v3/auth/enable", new Json());

    try (Held held = client.lock(name).acquire()) {
      client.cluster.timeline().token.set("expired.1");
      awaitRenewal(held);
    }
    client.cluster.timeline().token.set("expired.2");
    assertEquals(List.of(), client.resolve(name).all());

    assertThrows(
        RefusedException.class,
        fixtures.client(Tenure.builder(member.endpoints()).user("root", "wrong")).lock(name)
            ::acquire);
    assertThrows(
        RefusedException.class,
        fixtures.client(Tenure.builder(member.endpoints())).lock(name)::acquire);
  }

  @Test
  void libraryThreadsDoNotPreventExit() throws Exception {
    db.lock(name).run(Held::check);
    db.service(name).check(() -> true).register();
    db.resolve(name);
    var threads =
        Thread.getAllStackTraces().keySet().stream()
            .filter(thread -> thread.getName().equals("tenure"))
            .toList();
    assertFalse(threads.isEmpty());
    assertTrue(threads.stream().allMatch(Thread::isDaemon));
  }

  @Test
  void pausedHolderFailsItsCheckAndItsRun() {
    Tenure client =
        fixtures.client(Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")).ttl(SHORT_TTL));
    assertThrows(
        LostException.class,
        () ->
            client
                .lock(name)
                .run(held -> {
                  // Like a pause of the JVM, this keeps all other threads from noticing the
                  // deadline.
                  synchronized (held.acquisition.session) {
                    eventually(held.acquisition.session::isOverdue);
                    assertThrows(LostException.class, held::check);
                  }
                }));
    assertFalse(Thread.interrupted());
  }

  @Test
  void failedReleaseNeitherHangsNorHidesTheError() throws Exception {
    TestingServer member = fixtures.server();
    Lock lock =
        fixtures.client(Tenure.builder(member.endpoints()).ttl(Duration.ofHours(1))).lock(name);
    IOException failure = new IOException("the task failed");
    Limit promptly = Limit.after(40);

    assertSame(
        failure,
        assertThrows(
            IOException.class,
            () ->
                lock.run(held -> {
                  member.stop();
                  throw failure;
                })));
    assertFalse(promptly.isReached());

    member.start();
    lock.acquire(Fixtures.PATIENCE).close();
  }

  static void awaitRenewal(Held held) {
    double deadline = Clock.now() + held.acquisition.remaining();
    eventually(() -> Clock.now() + held.acquisition.remaining() > deadline + 1);
    held.acquisition.checkNotLost();
  }
}
