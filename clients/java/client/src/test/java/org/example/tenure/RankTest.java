package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.OptionalLong;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** The rank of a candidate that waits behind a leader. */
final class RankTest extends ClientTestBase {
  /** Gives a reading every 3 s. */
  private static final Duration SHORT_TTL = Duration.ofSeconds(9);

  /** Gives no periodic reading during a test. */
  private static final Duration LONG_TTL = Duration.ofHours(1);

  private final AtomicInteger calls = new AtomicInteger();
  private volatile Callable<OptionalLong> function = () -> OptionalLong.of(1);
  private Held leader;
  private Future<Held> next;

  @BeforeEach
  void lead() throws InterruptedException {
    leader = db.election(name).lead("leader");
    fixtures.own(leader::release);
  }

  @Test
  void fixedRankDecidesAndLabelsArePublished() throws Exception {
    Future<Held> last = background(() -> db.election(name).rank(-5).lead("behind"));
    awaitRank(-5);
    Election ahead = db.election(name).rank(Long.MAX_VALUE).label("zone", "east");
    next = background(() -> ahead.lead("ahead"));
    awaitRank(Long.MAX_VALUE);

    assertEquals("east", candidate().map("labels").get("zone"));
    assertFalse(candidate().flag("live_rank"));

    leader.close();
    assertEquals("ahead", db.election(name).leader().orElseThrow());
    next.get().close();
    last.get().close();
  }

  @Test
  void candidateStandsWithItsFirstReading() {
    stand(LONG_TTL);

    assertEquals(1, candidate().number("rank"));
    assertEquals(0, candidate().number("seq"));
    assertTrue(candidate().flag("live_rank"));
  }

  @Test
  void onlyChangesAreSent() {
    stand(SHORT_TTL);
    awaitCalls(2);
    assertEquals(0, candidate().number("seq"));

    function = () -> OptionalLong.of(2);
    awaitRank(2);
    long seq = candidate().number("seq");
    awaitCalls(2);
    assertEquals(seq, candidate().number("seq"));
  }

  @Test
  void failingFunctionKeepsItsRankAndIsLoggedOncePerFailure() {
    List<String> warnings = fixtures.warningsAbout(name);
    Callable<OptionalLong> failing =
        () -> {
          throw new IOException("the database is down");
        };
    stand(SHORT_TTL);

    function = failing;
    awaitIneligible();
    awaitCalls(2);
    assertEquals(1, candidate().number("rank"));
    assertEquals(1, warnings.size());
    assertTrue(warnings.get(0).endsWith("the database is down"), warnings.get(0));

    function = () -> OptionalLong.of(1);
    awaitRank(1);
    function = failing;
    awaitIneligible();
    assertEquals(2, warnings.size());
  }

  @Test
  void functionTooSlowForTheSettlingPeriodWarnsOnce() {
    List<String> warnings = fixtures.warningsAbout("tenure policy election " + name);
    function =
        () -> {
          Thread.sleep(700);
          return OptionalLong.of(1);
        };

    post("/v1/elections/policy", Json.of("name", name).with("set", Json.of("settle_s", 2)));
    stand(Duration.ofSeconds(3));
    awaitCalls(2);
    assertEquals(List.of(), warnings);

    post("/v1/elections/policy", Json.of("name", name).with("set", Json.of("settle_s", 1)));
    eventually(() -> !warnings.isEmpty());
    awaitCalls(3);
    assertEquals(1, warnings.size());
    assertTrue(warnings.get(0).endsWith(" --settle 2s`"), warnings.get(0));
  }

  @Test
  void hangingFunctionIsNotCalledAgainAndDelaysNoRenewal() throws Exception {
    Tenure client = client(SHORT_TTL);
    Held lock = fixtures.own(client.lock(name).acquire());
    stand(client);

    var hang = new CompletableFuture<OptionalLong>();
    fixtures.own(() -> hang.complete(OptionalLong.empty()));
    function = hang::get;
    awaitIneligible();
    int callsAtHang = calls.get();

    // Four renewals outlast the TTL.
    for (int renewal = 0; renewal < 4; renewal++) {
      PitfallsTest.awaitRenewal(lock);
    }
    assertTrue(lock.isValid());
    assertEquals(callsAtHang, calls.get());
  }

  @Test
  void lateResultIsDiscarded() {
    var results = new Semaphore(0);
    fixtures.own(results::release);
    function =
        () -> {
          results.acquire();
          return OptionalLong.of(9000);
        };
    stand(SHORT_TTL);
    assertTrue(candidate().flag("ineligible"));

    // The first call returns late, and the second one hangs.
    results.release();
    eventually(() -> calls.get() == 2);
    assertEquals(0, candidate().number("seq"));

    function = () -> OptionalLong.of(2);
    results.release();
    awaitRank(2);
  }

  @Test
  void hangingFunctionDoesNotExtendTheWaitLimit() {
    var hang = new CompletableFuture<OptionalLong>();
    fixtures.own(() -> hang.complete(OptionalLong.empty()));
    Election election = client(LONG_TTL).election(name).rank(hang::get);

    assertThrows(BusyException.class, () -> election.lead("next", Duration.ofSeconds(1)));
  }

  @Test
  void hangingFunctionDoesNotDelayTheExitOfTheJvm() throws Exception {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    String classPath = System.getProperty("java.class.path");

    String output = Fixtures.run(java, "-cp", classPath, HangingProgram.class.getName(), name);
    assertTrue(output.contains("the function hangs"), output);
  }

  @Test
  void vacancyIsReadRepeatedlyUntilTheElection() throws Exception {
    function = OptionalLong::empty;
    stand(LONG_TTL);

    leader.close();
    awaitCalls(3);
    assertFalse(next.isDone());

    function = () -> OptionalLong.of(1);
    fixtures.own(next.get(30, TimeUnit.SECONDS));
  }

  @Test
  void readingsStopWithTheElection() throws Exception {
    stand(SHORT_TTL);
    leader.close();
    Held term = fixtures.own(next.get());

    // A call may have been starting at the election.
    PitfallsTest.awaitRenewal(term);
    int callsAtElection = calls.get();
    PitfallsTest.awaitRenewal(term);
    PitfallsTest.awaitRenewal(term);
    assertEquals(callsAtElection, calls.get());
  }

  @Test
  void candidacyAfterALostSessionHasANewReadingAndIsUpdated() {
    stand(LONG_TTL);
    long session = candidate().number("session_id");

    function = () -> OptionalLong.of(2);
    post("/v1/sessions/close", Json.of("session", session));
    awaitRank(2);
    assertNotEquals(session, candidate().number("session_id"));
    assertEquals(0, candidate().number("seq"));

    // The settling period keeps the candidate waiting for its update.
    post("/v1/elections/policy", Json.of("name", name).with("set", Json.of("settle_s", 60)));
    function = () -> OptionalLong.of(3);
    leader.close();
    awaitRank(3);
  }

  @Test
  void updateWithoutAResponseIsOutdatedInTheNextCandidacy() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    Tenure client = fixtures.client(Tenure.builder(member.endpoint()));
    member.bodies.put(
        "/v1/sessions/open",
        Json.of("tracks_acquisitions", true).with("session", Json.of("id", 1).with("ttl", 3600)));
    member.bodies.put("/v1/elections/observe", Json.of("vacant", new Json()));

    // The rank changes after the first reading, and the cluster never confirms that.
    String update = "/v1/elections/update-candidate";
    member.bodies.put(update, Json.of("error", Json.of("code", 14)));
    Election election =
        client.election(name).id("a").rank(() -> OptionalLong.of(calls.getAndSet(1)));
    var first = new FutureTask<>(() -> election.lead(""));
    Thread thread = new Thread(first);
    thread.start();
    eventually(() -> member.paths.contains(update));
    thread.interrupt();
    assertInstanceOf(InterruptedException.class, Fixtures.failureOf(first));

    // The reading no longer changes.
    member.paths.clear();
    next = background(() -> election.lead(""));
    eventually(() -> member.paths.contains("/v1/elections/stand"));
    member.paths.clear();
    eventually(20, () -> member.paths.contains(update));
  }

  /** Returns from its main method while its rank function hangs. */
  static final class HangingProgram {
    private HangingProgram() {}

    public static void main(String[] arguments) throws InterruptedException {
      var called = new CountDownLatch(1);
      Callable<OptionalLong> hanging =
          () -> {
            called.countDown();
            return new CompletableFuture<OptionalLong>().join();
          };

      try (Tenure client = Tenure.connect(Fixtures.variable("TENURE_ENDPOINTS"))) {
        Election election = client.election(arguments[0]).rank(hanging);
        Future<Held> term = background(() -> election.lead("next"));
        called.await();
        assertFalse(term.isDone());
      }
      System.out.println("the function hangs");
    }
  }

  private Tenure client(Duration ttl) {
    return fixtures.client(Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")).ttl(ttl));
  }

  private void stand(Duration ttl) {
    stand(client(ttl));
  }

  private void stand(Tenure client) {
    Election election = client.election(name).rank(this::read);
    next = background(() -> election.lead("next"));
    eventually(() -> candidate().has("id"));
  }

  private OptionalLong read() throws Exception {
    Callable<OptionalLong> current = function;
    calls.incrementAndGet();
    return current.call();
  }

  /** Returns the best candidate, or an empty message. */
  private Json candidate() {
    return post("/v1/elections/leader", Json.of("name", name).with("detail", true))
        .first("candidates");
  }

  private void awaitRank(long rank) {
    eventually(() -> {
      Json candidate = candidate();
      return candidate.number("rank") == rank && !candidate.flag("ineligible");
    });
  }

  private void awaitIneligible() {
    eventually(() -> candidate().flag("ineligible"));
  }

  /** Waits until so many further calls have begun, so that all but the last were acted on. */
  private void awaitCalls(int count) {
    int target = calls.get() + count;
    eventually(() -> calls.get() >= target);
  }
}
