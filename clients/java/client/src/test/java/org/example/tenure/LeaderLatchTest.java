package org.example.tenure;

import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTimeoutPreemptively;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** An election with a lifecycle. */
final class LeaderLatchTest extends ClientTestBase {
  private static final Duration FOREVER = Duration.ofHours(1);
  private static final Task<Exception> NOTHING = term -> {};

  private final BlockingQueue<String> events = new LinkedBlockingQueue<>();
  private final CompletableFuture<RuntimeException> failure = new CompletableFuture<>();

  /** Lets slow listeners return. */
  private final CompletableFuture<Boolean> proceed = new CompletableFuture<>();

  @AfterEach
  void endSlowListeners() {
    proceed.complete(true);
  }

  @Test
  void latchLeadsFromItsStartUntilItsClose() throws Exception {
    LeaderLatch latch = latch(db).addListener(listener("a")).addListener(listener("b"));
    assertFalse(latch.isLeader());

    latch.start();
    latch.start();
    expect("a elected", "b elected");
    assertTrue(latch.isLeader());
    assertEquals(Optional.of("latch"), leader());
    assertThrows(IllegalStateException.class, () -> latch.addListener(listener("late")));
    Keys guarded = db.kv().guarded(latch.term().orElseThrow().guard());
    guarded.put(name, "written");

    latch.close();
    assertEquals(List.of("a ended", "b ended"), List.copyOf(events));
    assertFalse(latch.isLeader());
    assertEquals(Optional.empty(), leader());
    assertThrows(StaleException.class, () -> guarded.put(name, "late"));
  }

  @Test
  void closeWithdrawsAWaitingCandidate() throws Exception {
    fixtures.own(db.election(name).lead("other"));
    LeaderLatch latch = started(db, listener("a"));
    eventually(() -> candidates().size() == 1);
    assertFalse(latch.isLeader());

    latch.close();
    assertEquals(List.of(), candidates());
    assertEquals(List.of(), List.copyOf(events));
    assertEquals(Optional.empty(), latch.failure());
  }

  @Test
  void latchStandsAgainAfterALoss() throws Exception {
    LeaderLatch latch = started(db, listener("a"));
    expect("a elected");
    long token = latch.term().orElseThrow().token();

    depose(latch);
    expect("a ended", "a elected");
    assertTrue(latch.term().orElseThrow().token() > token);
  }

  @Test
  void transferEndsTheTermAndTheLatchStandsAgain() throws Exception {
    LeaderLatch latch = started(db, listener("a"));
    expect("a elected");
    LeaderLatch successor = fixtures.own(db.election(name).id("n2").latch("successor"));
    successor.addListener(listener("b")).start();
    eventually(() -> candidates().size() == 1);

    Fixtures.run(Fixtures.variable("TENURE_BIN") + "/tenure", "transfer", name, "--to", "n2");
    expect("a ended", "b elected");
    assertFalse(latch.isLeader());

    successor.close();
    expect("b ended", "a elected");
  }

  @Test
  void latchHasTheRankOfItsElection() throws Exception {
    fixtures.own(db.election(name).lead("other"));
    fixtures.own(db.election(name).rank(() -> OptionalLong.of(7)).latch("latch")).start();

    eventually(() -> candidates().size() == 1);
    assertEquals(7, candidates().get(0).number("rank"));
  }

  @Test
  void termIsRenewedUntilTheListenerForItsEndHasReturned() throws Exception {
    Tenure client = client(Fixtures.variable("TENURE_ENDPOINTS"));
    LeaderLatch latch = started(client, listener("a", NOTHING, term -> proceed.get()));
    expect("a elected");
    Held term = latch.term().orElseThrow();

    latch.close(Duration.ofMillis(10));
    expect("a ended");
    assertFalse(latch.isLeader());
    PitfallsTest.awaitRenewal(term);
    assertEquals(Optional.of("latch"), leader());

    proceed.complete(true);
    latch.close();
    assertEquals(Optional.empty(), leader());
  }

  @Test
  void checkFollowsTheDeadlineWhileAListenerHangs() throws Exception {
    TestingServer server = fixtures.server();
    LeaderLatch latch = latch(client(server.endpoints()));
    latch.addListener(listener("a", term -> proceed.join(), NOTHING));
    latch.addListener(listener("b")).start();
    expect("a elected");
    assertTrue(latch.isLeader());

    server.stop();
    eventually(() -> !latch.isLeader());
    proceed.complete(true);
    server.start();

    // The second listener learns nothing of the term that had ended before its turn.
    expect("a ended", "a elected", "b elected");
  }

  @Test
  void lossInterruptsTheListenerForTheStart() throws Exception {
    Task<Exception> blocking =
        term -> {
          try {
            proceed.get();
          } catch (InterruptedException e) {
            proceed.complete(true);
            Thread.currentThread().interrupt();
          }
        };
    LeaderLatch latch = started(db, listener("a", blocking, NOTHING));
    expect("a elected");

    depose(latch);
    expect("a ended", "a elected");
  }

  @Test
  void lossDoesNotInterruptTheListenerForTheEnd() throws Exception {
    Task<Exception> cleanup =
        term -> {
          proceed.get();
          events.add("cleaned up");
        };
    LeaderLatch latch = started(db, listener("a", NOTHING, cleanup));
    expect("a elected");
    Held term = latch.term().orElseThrow();

    latch.close(Duration.ZERO);
    expect("a ended");
    depose(term);
    eventually(() -> !term.isValid() && !term.acquisition.isSignalling());
    proceed.complete(true);
    expect("cleaned up");
  }

  @Test
  void throwingListenerFailsItsTermAndTheLatchStandsAgain() throws Exception {
    List<String> warnings = fixtures.warningsAbout("a listener of election " + name);
    Task<Exception> throwing =
        term -> {
          if (proceed.complete(true)) {
            Thread.currentThread().interrupt();
            throw new IOException("a secret");
          }
        };
    Task<Exception> asserting =
        term -> {
          throw new AssertionError("another bug");
        };
    LeaderLatch latch = latch(db).addListener(listener("a", NOTHING, asserting));
    latch.addListener(listener("b", throwing, NOTHING)).addListener(listener("c"));
    double start = Clock.now();
    latch.start();

    expect("a elected", "b elected", "a ended", "b ended", "a elected", "b elected", "c elected");
    assertTrue(Clock.now() - start >= 1);
    assertTrue(latch.isLeader());
    assertEquals(List.of("java.io.IOException"), failedTerms());
    assertEquals(2, warnings.size());
  }

  @Test
  void workThatFailsLaterKeepsItsTermUntilItHasStopped() throws Exception {
    LeaderLatch latch = started(db, listener("a", NOTHING, term -> proceed.get()));
    expect("a elected");

    latch.term().orElseThrow().fail(new IOException());
    assertFalse(latch.isLeader());
    expect("a ended");
    assertEquals(Optional.of("latch"), leader());

    proceed.complete(true);
    expect("a elected");
    assertEquals(List.of("java.io.IOException"), failedTerms());
  }

  @Test
  void listenersCanCloseTheirLatch() throws Exception {
    LeaderLatch latch = latch(db);
    Task<Exception> closing = term -> latch.close(FOREVER);
    latch.addListener(listener("a", closing, closing)).start();

    expect("a elected", "a ended");
    eventually(() -> leader().isEmpty());
  }

  @Test
  void listenerCanCloseTheClient() throws Exception {
    Tenure client = fixtures.client();
    started(client, listener("a", term -> client.close(FOREVER), NOTHING));

    expect("a elected", "a ended");
    eventually(() -> leader().isEmpty());
  }

  @Test
  void restartWaitsForTheListenersOfTheLastTerm() throws Exception {
    Task<Exception> cleanup =
        term -> {
          proceed.get();
          events.add("cleaned up");
        };
    LeaderLatch latch = started(db, listener("a", NOTHING, cleanup));
    expect("a elected");
    Held first = latch.term().orElseThrow();

    latch.close(Duration.ZERO);
    latch.start();
    expect("a ended");

    // Without its session, nothing at the server keeps the latch from a new term.
    post("/v1/sessions/close", Json.of("session", first.acquisition.session.id));
    eventually(() -> !first.isValid());
    assertNull(events.poll(2, TimeUnit.SECONDS));

    proceed.complete(true);
    expect("cleaned up", "a elected");
  }

  @Test
  void closingTheClientEndsTheTermWithoutWaitingForTheGracePeriod() throws Exception {
    Tenure client = fixtures.client();
    LeaderLatch latch = started(client, listener("a", NOTHING, term -> proceed.get()));
    expect("a elected");

    Future<?> closing = Threads.run(() -> client.close(FOREVER));
    expect("a ended");
    assertFalse(latch.isLeader());
    assertEquals(Optional.of("latch"), leader());

    proceed.complete(true);
    closing.get();
    assertEquals(Optional.empty(), leader());
    assertEquals(Optional.empty(), latch.failure());
    assertThrows(IllegalStateException.class, latch::start);
  }

  @Test
  void latchOutlastsAnOutageAtItsStart() throws Exception {
    List<String> warnings = fixtures.warningsAbout("retrying the request for election " + name);
    TestingServer server = fixtures.server();
    server.stop();
    Tenure client =
        fixtures.own(Tenure.builder(server.endpoints()).timeout(Duration.ofSeconds(2)).build());
    started(client, listener("a"));
    eventually(() -> !warnings.isEmpty());

    server.start();
    expect("a elected");
  }

  @Test
  void closeEndsACampaignDuringAnOutage() {
    List<String> warnings = fixtures.warningsAbout("retrying the request for election " + name);
    TestingServer server = fixtures.server();
    server.stop();
    Tenure client =
        fixtures.own(Tenure.builder(server.endpoints()).timeout(Duration.ofSeconds(1)).build());
    LeaderLatch latch = started(client, listener("a"));
    eventually(() -> !warnings.isEmpty());

    assertTimeoutPreemptively(Fixtures.PATIENCE, () -> latch.close(FOREVER));
    assertEquals(Optional.empty(), latch.failure());
  }

  @Test
  void fullQuotaIsAFailureUntilTheCandidateStands() throws Exception {
    TestingServer server = fixtures.server("--compact-when-full=false");
    Tenure client = fixtures.client(Tenure.builder(server.endpoints()));
    fixtures.own(client.election(name).lead("other"));
    Json alarm = Json.of("alarm", "NOSPACE").with("memberID", 1);
    Fixtures.post(client, "/v3/maintenance/alarm", alarm.with("action", "ACTIVATE"));

    LeaderLatch latch = started(client, listener("a"));
    eventually(() -> latch.failure().isPresent());
    assertEquals("QUOTA", ((RefusedException) client.electionFailures().get(name)).reason());

    Fixtures.post(client, "/v3/maintenance/alarm", alarm.with("action", "DEACTIVATE"));
    eventually(() -> latch.failure().isEmpty());
    assertFalse(failure.isDone());
  }

  @Test
  void invalidRequestEndsTheLatchAndIsReportedUntilItsClose() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    member.script.add(new FakeMember.Reply(400, Map.of(), Json.of("code", 3).toString()));
    Tenure client = client(member.endpoint());

    LeaderLatch latch = started(client, listener("a"));
    assertEquals(Map.of(name, failure.get()), client.electionFailures());

    // Only a latch that is not started accepts a listener.
    latch.addListener(listener("b")).close();
    assertEquals(Map.of(), client.electionFailures());
  }

  private Tenure client(String endpoints) {
    return fixtures.client(Tenure.builder(endpoints).ttl(Duration.ofSeconds(9)));
  }

  private LeaderLatch latch(Tenure client) {
    return fixtures.own(client.election(name).latch("latch"));
  }

  private LeaderLatch started(Tenure client, LeaderLatch.Listener listener) {
    LeaderLatch latch = latch(client).addListener(listener);
    latch.start();
    return latch;
  }

  private LeaderLatch.Listener listener(String label) {
    return listener(label, NOTHING, NOTHING);
  }

  /** Returns a listener that records each event, and then runs its task. */
  private LeaderLatch.Listener listener(
      String label, Task<Exception> onElected, Task<Exception> onEnded) {
    return new LeaderLatch.Listener() {
      @Override
      public void onElected(Held term) throws Exception {
        record("elected");
        onElected.run(term);
      }

      @Override
      public void onEnded(Held term) throws Exception {
        record("ended");
        onEnded.run(term);
      }

      @Override
      public void onFailed(RuntimeException error) {
        failure.complete(error);
      }

      private void record(String event) {
        boolean isInterrupted = Thread.currentThread().isInterrupted();
        events.add(label + " " + event + (isInterrupted ? " with an interrupt" : ""));
      }
    };
  }

  private void expect(String... expected) throws InterruptedException {
    for (String event : expected) {
      assertEquals(event, events.poll(Fixtures.PATIENCE.toSeconds(), TimeUnit.SECONDS));
    }
  }

  private void depose(LeaderLatch latch) {
    depose(latch.term().orElseThrow());
  }

  private void depose(Held term) {
    post("/v1/elections/depose", Json.of("name", name).with("token", term.token()));
  }

  private Optional<String> leader() {
    return db.election(name).leader();
  }

  private List<Json> candidates() {
    return post("/v1/elections/leader", Json.of("name", name).with("detail", true))
        .list("candidates");
  }
}
