package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.example.tenure.Fixtures.failureOf;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** Jobs with a crontab expression: runners, and callers under an outside scheduler. */
class ScheduleTest extends ClientTestBase {
  private static final String EVERY_SECOND = "* * * * * *";

  /** Fires on leap days, so a test is unlikely to meet the start of a slot. */
  private static final String RARELY = "0 0 29 2 *";

  private final BlockingQueue<Job.Run> runs = new LinkedBlockingQueue<>();
  private final Job.Body<RuntimeException> recording = (_, run) -> runs.add(run);

  @Test
  void twoRunnersNeverStartASlotTwice() {
    List<Instant> slots = new CopyOnWriteArrayList<>();
    for (Tenure client : List.of(db, fixtures.client())) {
      var _ = serve(client.lock(name).schedule(EVERY_SECOND), (_, run) -> slots.add(run.slot()));
    }
    awaitRunners(2);

    int count = slots.size() + 4;
    eventually(() -> slots.size() >= count);
    List<Instant> started = List.copyOf(slots);
    assertEquals(started.size(), Set.copyOf(started).size());
  }

  @Test
  void runnerContinuesAfterAnExceptionAnErrorAndALoss() throws Exception {
    TestingServer server = fixtures.server();
    BlockingQueue<Job.Body<?>> bodies = new LinkedBlockingQueue<>();
    bodies.add((_, _) -> {
      throw new IllegalStateException("the disk is full");
    });
    bodies.add((_, _) -> {
      throw new AssertionError("a bug");
    });
    bodies.add((_, _) -> {
      var _ =
          background(() -> {
            server.breakLock(name);
            return true;
          });
      new CountDownLatch(1).await();
    });

    List<String> failures = fixtures.warningsAbout(name + " has failed");
    var _ =
        serve(
            server.connect().lock(name).schedule(EVERY_SECOND),
            (held, run) -> (bodies.isEmpty() ? recording : bodies.remove()).run(held, run));
    runs.take();
    assertTrue(failures.size() >= 3, failures.toString());
  }

  @Test
  void runnerOutlastsOutagesAtItsStartAndLater() throws Exception {
    TestingServer server = fixtures.server();
    List<String> warnings = fixtures.warningsAbout("cannot wait for job " + name);
    server.stop();
    var _ = serve(server.connect().lock(name).schedule(EVERY_SECOND), recording);
    eventually(() -> !warnings.isEmpty());
    server.start();
    runs.take();

    server.stop();
    Instant stoppedAt = Instant.now();
    server.start();
    eventually(() -> runs.stream().anyMatch(run -> run.slot().isAfter(stoppedAt)));
  }

  @Test
  void invalidExpressionEndsTheRunner() {
    Throwable failure = failureOf(serve(db.lock(name).schedule("61 * * * *"), recording));
    assertEquals("INVALID", assertInstanceOf(RefusedException.class, failure).reason());
  }

  @Test
  void refusedLoginOrPermissionEndsTheRunner() throws Exception {
    TestingServer server = fixtures.server("--bcrypt-cost=4");
    command(server.endpoints(), "user", "add", "root:example", "--role", "root");
    command(server.endpoints(), "user", "add", "guest:example", "--role", "guest:read:other");
    command(server.endpoints(), "auth", "enable");

    for (Tenure.Builder builder :
        List.of(
            Tenure.builder(server.endpoints()),
            Tenure.builder(server.endpoints()).user("root", "mistyped"),
            Tenure.builder(server.endpoints()).user("guest", "example"))) {
      Schedule schedule = fixtures.client(builder).lock(name).schedule(RARELY);
      assertInstanceOf(RefusedException.class, failureOf(serve(schedule, recording)));
    }
  }

  @Test
  void runnerWaitsForTheUpgradeOfAMember() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    Tenure client = fixtures.client(Tenure.builder(member.endpoint()));
    client.kv().put("k", "");
    List<String> warnings = fixtures.warningsAbout("upgrade");
    member.script.add(new FakeMember.Reply(404, Map.of(), "Not Found\n"));
    member.bodies.put("/v1/jobs/serve", Json.of("warning", "upgraded"));

    var _ = serve(client.lock(name).schedule(RARELY), recording);
    eventually(() -> warnings.contains("upgraded"));
    assertTrue(warnings.getFirst().contains("has no schedules"), warnings.getFirst());
  }

  @Test
  void reopenedStreamDoesNotUndoANewerSchedule() {
    TestingServer server = fixtures.server();
    Tenure operator = server.connect();
    var _ = serve(server.connect().lock(name).schedule(EVERY_SECOND), recording);
    eventually(() -> !runs.isEmpty());
    Tenure newer = server.connect();
    var _ = serve(newer.lock(name).schedule(RARELY), recording);
    eventually(() -> cronOf(operator).equals(RARELY));
    newer.close();

    // A manual run shows that the older runner has opened another stream.
    server.stop();
    server.start();
    eventually(() -> {
      try {
        Fixtures.post(operator, "/v1/jobs/trigger", control(operator));
        return true;
      } catch (RefusedException e) {
        assertEquals("NO_RUNNER", e.reason());
        return false;
      }
    });
    eventually(() -> runs.stream().anyMatch(Job.Run::manual));
    assertEquals(RARELY, cronOf(operator));
  }

  @Test
  void shutdownClosesTheStreamAndLetsTheRunFinish() throws Exception {
    Tenure client = fixtures.client();
    var mayReturn = new CountDownLatch(1);
    Future<?> serving =
        serve(
            client.lock(name).schedule(EVERY_SECOND),
            (_, run) -> {
              runs.add(run);
              mayReturn.await();
            });
    runs.take();

    Future<?> closing =
        background(() -> {
          client.close(Fixtures.PATIENCE.multipliedBy(2));
          return true;
        });
    awaitRunners(0);
    assertFalse(serving.isDone());

    mayReturn.countDown();
    serving.get();
    closing.get();
    assertEquals("SUCCEEDED", inspect(db).object("run").text("state"));
  }

  @Test
  void interruptEndsTheRunnerAlsoIfTheBodyWrapsIt() throws Exception {
    Future<?> serving =
        serve(
            db.lock(name).schedule(EVERY_SECOND),
            (_, _) -> {
              throw new IllegalStateException(new InterruptedException());
            });
    assertInstanceOf(InterruptedException.class, failureOf(serving));
    awaitRunners(0);
  }

  @Test
  void triggerGivesAManualRunOfTheDeclaredSchedule() throws Exception {
    Schedule schedule = db.lock(name).schedule(RARELY).timeZone(ZoneId.of("Asia/Tokyo"));
    var _ = serve(schedule.startWithin(Duration.ofMinutes(1)).retries(2), recording);
    awaitRunners(1);
    Json declared = inspect(db).object("schedule").object("schedule");
    assertEquals("Asia/Tokyo", declared.text("time_zone"));
    assertEquals(60, declared.number("start_within_s"));
    assertEquals(2, declared.number("retries"));

    post("/v1/jobs/trigger", control(db));
    assertTrue(runs.take().manual());
  }

  @Test
  void onceWithAnExpressionRunsAndThenSkips() throws Exception {
    Job job = db.lock(name).oncePerCron(RARELY);
    assertTrue(job.run(recording));
    assertFalse(job.run(recording));

    Job.Run run = runs.remove();
    assertEquals(new Job.Run(run.slot(), 1, false, RARELY), run);
    assertTrue(run.slot().toString().endsWith("-02-29T00:00:00Z"), run.toString());
  }

  @Test
  void onceSkipsAPausedJobThatHasNeverRun() throws Exception {
    var _ = serve(db.lock(name).schedule(RARELY), recording);
    awaitRunners(1);
    post("/v1/jobs/pause", control(db).with("paused", true));

    List<String> warnings = fixtures.warningsAbout("paused");
    assertFalse(db.lock(name).oncePerCron(RARELY).run(recording));
    assertFalse(warnings.isEmpty());
  }

  @Test
  void onceWithoutALimitOutlastsAnOutageUnlessTheClientCloses() throws Exception {
    TestingServer server = fixtures.server();
    server.stop();
    List<String> warnings = fixtures.warningsAbout("retrying the check");
    Tenure.Builder builder = Tenure.builder(server.endpoints()).timeout(Duration.ofSeconds(5));
    Tenure client = fixtures.own(builder.build());
    Tenure closing = fixtures.own(builder.build());

    List<Future<Boolean>> calls =
        Stream.of(
                client.lock("period").oncePer(Duration.ofDays(1)),
                client.lock("cron").oncePerCron(RARELY),
                client.lock("slot").once(Instant.ofEpochSecond(Instant.now().getEpochSecond())),
                closing.lock("closing").oncePerCron(RARELY))
            .map(job -> background(() -> job.run(recording)))
            .toList();
    for (String job : List.of("period", "cron", "slot", "closing")) {
      eventually(() -> warnings.stream().anyMatch(text -> text.contains("job " + job)));
    }

    closing.close();
    assertInstanceOf(IllegalStateException.class, failureOf(calls.getLast()));
    server.start();
    for (Future<Boolean> call : calls.subList(0, 3)) {
      assertTrue(call.get());
    }
  }

  private static Future<?> serve(Schedule schedule, Job.Body<?> body) {
    return background(() -> {
      schedule.serve(body);
      return true;
    });
  }

  private static void command(String endpoints, String... arguments) throws Exception {
    String binary = Path.of(Fixtures.variable("TENURE_BIN"), "tenure").toString();
    Fixtures.run(
        Stream.concat(Stream.of(binary, "--endpoints=" + endpoints), Stream.of(arguments))
            .toArray(String[]::new));
  }

  private Json inspect(Tenure client) {
    return Fixtures.post(client, "/v1/jobs/inspect", Json.of("name", name));
  }

  private String cronOf(Tenure client) {
    return inspect(client).object("schedule").object("schedule").text("cron");
  }

  /** Returns a request for Trigger or Pause, which the fixtures may send more than once. */
  private Json control(Tenure client) {
    long version = inspect(client).object("schedule").number("version");
    return Json.of("name", name)
        .with("condition", Json.of("version", version).with("request_id", Fixtures.unique()));
  }

  private void awaitRunners(int count) {
    eventually(() -> inspect(db).object("schedule").number("runner_count") == count);
  }
}
