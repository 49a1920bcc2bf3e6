package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.example.tenure.Fixtures.failureOf;
import static org.example.tenure.Fixtures.unique;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** The behaviour that the shared cases do not cover. */
final class ApiTest extends ClientTestBase {
  @Test
  void exampleRunsAndContainsTheCodeOfTheReadme() throws Exception {
    String output =
        Fixtures.run(
            System.getProperty("java.home") + "/bin/java",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            System.getProperty("java.class.path"),
            "examples/Tour.java",
            Fixtures.variable("TENURE_ENDPOINTS"));
    assertTrue(output.matches("(?s).*token \\d+.*report for.*leading.*8080.*"), output);

    String example = Files.readString(Path.of("examples/Tour.java")).replaceAll("\\s", "");
    Matcher block =
        Pattern.compile("(?s)```java(.*?)```").matcher(Files.readString(Path.of("../README.md")));
    assertTrue(block.find() && example.contains(block.group(1).replaceAll("\\s", "")));
  }

  @Test
  void invalidArgumentsFailAtOnce() {
    Lock lock = db.lock(name);
    Stream.<Executable>of(
            () -> db.lock(""),
            () -> db.lock("ä".repeat(129)),
            () -> db.lock("\ud800"),
            () -> db.semaphore(name, 0),
            () -> db.semaphore(name, 2).permits(3),
            () -> db.semaphore(name, 2).shared(),
            () -> lock.acquire(Duration.ofNanos(-1)),
            () -> lock.oncePer(Duration.ofMillis(1500)),
            () -> lock.shared().once(Instant.EPOCH),
            () -> lock.once(Instant.ofEpochMilli(1_800_000_000_250L)),
            () -> db.service(name).port(0),
            () -> Tenure.builder("db").ttl(Duration.ZERO),
            () -> Tenure.builder("db").ca(Path.of("pom.xml")).build())
        .forEach(call -> assertThrows(IllegalArgumentException.class, call));
    assertEquals(2, Arguments.ttl(Duration.ofSeconds(1, 1)));
  }

  @Test
  void clockCountsSuspendAndNeverGoesBack() {
    double[] wall = {1000};
    Clock clock = new Clock(() -> 5, () -> wall[0]);
    assertEquals(5, clock.read());
    wall[0] -= 100;
    assertEquals(5, clock.read());
    wall[0] += 60;
    assertEquals(65, clock.read());
  }

  @Test
  void clockKeepsASuspendThatAnotherThreadRecordsDuringAReading() {
    Deque<Runnable> overtakers = new ArrayDeque<>();
    double[] wall = {1000};
    Clock clock =
        new Clock(
            () -> 5,
            () -> {
              double time = wall[0];
              if (!overtakers.isEmpty()) {
                overtakers.pop().run();
              }
              return time;
            });
    assertEquals(5, clock.read());

    wall[0] += 60;
    overtakers.add(() -> {
      wall[0] += 30;
      assertEquals(95, clock.read());
    });
    assertEquals(95, clock.read());
    assertEquals(95, clock.read());
  }

  @Test
  void callKeepsTheLockUntilItsFutureCompletes() throws Exception {
    var later = CompletableFuture.delayedExecutor(300, TimeUnit.MILLISECONDS);
    var wasValid = db.lock(name).call(held -> CompletableFuture.supplyAsync(held::isValid, later));
    assertTrue(wasValid.getNow(false));
  }

  @Test
  void interruptDoesNotReleaseTheLockOfAFuture() throws Exception {
    Thread caller = Thread.currentThread();
    Computation<Future<Boolean>, RuntimeException> work =
        held ->
            background(() -> {
              caller.interrupt();
              eventually(() -> !caller.isInterrupted());
              return count("holder_count") == 1;
            });

    Future<Boolean> wasHeld = db.lock(name).call(work);
    assertTrue(Thread.interrupted());
    assertTrue(wasHeld.get());
  }

  @Test
  void lossEndsTheWaitForAFuture() {
    var endless = new CompletableFuture<Boolean>();
    Computation<Future<Boolean>, RuntimeException> work =
        held -> {
          Threads.start(() -> held.acquisition.session.lose("the test ended it"));
          return endless;
        };

    assertThrows(LostException.class, () -> db.lock(name).call(work).get());
    assertTrue(endless.isCancelled());
  }

  @Test
  void nestedRunThrowsInsteadOfHanging() throws Exception {
    db.lock(name)
        .run(held ->
            assertThrows(IllegalStateException.class, () -> db.lock(name).run(Held::check)));
  }

  @Test
  void lossInterruptsEachOfTwoNestedRuns() {
    Task<RuntimeException> inner =
        held -> {
          held.acquisition.session.lose("the test ended it");
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
        };
    Task<RuntimeException> outer =
        held -> {
          assertThrows(LostException.class, () -> db.lock(unique()).run(inner));
          assertTrue(Thread.currentThread().isInterrupted());
        };

    assertThrows(LostException.class, () -> db.lock(name).run(outer));
    assertFalse(Thread.interrupted());
  }

  @Test
  void threadsOfOneClientExcludeEachOther() throws Exception {
    Callable<Long> append =
        () ->
            db.lock(name)
                .call(held ->
                    held.kv().put(name, held.kv().get(name).map(KeyValue::value).orElse("") + "x"));
    for (Future<Long> thread : Stream.generate(() -> background(append)).limit(70).toList()) {
      thread.get();
    }
    assertEquals(70, db.kv().get(name).orElseThrow().bytes().length);
  }

  @Test
  void guardedKeysAreReplacedListedAndDeleted() throws Exception {
    Held held = db.lock(name).acquire();
    Keys keys = held.kv();
    assertTrue(keys.replace(name, 0, "ä"));
    assertFalse(keys.replace(name, 0, "b"));
    assertTrue(keys.replace(name, keys.get(name).orElseThrow().modRevision(), "c"));
    assertTrue(keys.delete(name));
    assertFalse(db.kv().delete(name));

    List<String> names = Stream.generate(() -> name + unique()).limit(130).sorted().toList();
    names.forEach(key -> keys.put(key, ""));
    assertEquals(names, keys.list(name).stream().map(KeyValue::key).toList());

    held.close();
    assertThrows(StaleException.class, () -> keys.replace(name, 0, "d"));
  }

  @Test
  void jobIsSkippedWhileItRunsAndRetriedOnlyOnRequest() throws Exception {
    Job job = db.lock(name).once(Instant.ofEpochSecond(Instant.now().getEpochSecond()));
    assertThrows(
        IOException.class,
        () ->
            job.run((held, run) -> {
              assertFalse(background(() -> job.run((other, same) -> {})).get());
              throw new IOException("disk full");
            }));
    assertTrue(
        post("/v1/jobs/inspect", Json.of("name", name))
            .object("run")
            .text("error")
            .contains("disk full"));

    assertFalse(job.run((held, run) -> {}));
    assertTrue(job.retry().run((held, run) -> assertEquals(2, run.attempt())));
    assertFalse(job.retry().run((held, run) -> {}));
  }

  @Test
  void leaderHandsOverOnRequest() throws Exception {
    Held term = db.election(name).lead("first");
    var successor = new CompletableFuture<String>();
    term.onReleaseRequested(successor::complete);
    Future<Held> next = background(() -> db.election(name).id("n2").lead("second"));
    Fixtures.run(Fixtures.variable("TENURE_FAULTS"), "stands", name);
    Future<String> transfer =
        background(() ->
            Fixtures.run(
                Fixtures.variable("TENURE_BIN") + "/tenure", "transfer", name, "--to", "n2"));

    assertEquals("n2", successor.get());
    term.close();
    transfer.get();
    next.get().close();
  }

  @Test
  void closingWithGraceEndsWaitersAndLetsHoldersFinish() throws Exception {
    Tenure client = fixtures.client();
    Held held = client.lock(name).acquire();
    Future<Held> waiter = background(client.lock(name)::acquire);
    eventually(() -> count("waiter_count") == 1);

    Thread closing = new Thread(() -> client.close(Duration.ofHours(1)));
    closing.start();
    assertInstanceOf(IllegalStateException.class, failureOf(waiter));
    held.kv().put(name, "");
    held.close();
    closing.join();
  }

  @Test
  void usedInstanceIdNeedsATakeover() {
    Registration first = db.service(name).id("a").register();
    Service second = db.service(name).id("a").label("k", "v");
    assertEquals(
        "ALREADY_REGISTERED", assertThrows(RefusedException.class, second::register).reason());

    second.takeover().register();
    first.close();
    assertEquals(Health.CRITICAL, first.health());
    eventually(
        () -> db.resolve(name).pick().filter(one -> one.labels().containsKey("k")).isPresent());
    assertTrue(db.services().contains(name));
  }
}
