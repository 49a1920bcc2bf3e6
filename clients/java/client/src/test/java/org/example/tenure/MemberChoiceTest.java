package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** "The choice of a member" in docs/internals/holder-protocol.md. */
final class MemberChoiceTest extends ClientTestBase {
  private final FakeMember first;
  private final FakeMember refusing;
  private final FakeMember last;
  private final Tenure.Builder builder;

  MemberChoiceTest() throws IOException {
    first = fixtures.own(new FakeMember());
    last = fixtures.own(new FakeMember());
    // A timeout would lead to this member, but a probe does not.
    refusing = fixtures.own(new FakeMember());
    refusing.probeStatus = 404;
    builder = Tenure.builder(first.endpoint() + "," + refusing.endpoint() + "," + last.endpoint());
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void afterSilenceEitherAttemptCountsWithItsOwnTime(boolean firstWins) throws Exception {
    Runnable resumeFirst = freeze(first);
    Runnable resumeLast = holdCalls(last);
    Tenure client = fixtures.client(builder);
    Call call = new Call("/read", new Json());
    double startedAt = Clock.now();
    Future<Json> response = background(() -> client.cluster.send(call));
    eventually(() -> last.calls.get() == 1);
    double firstSentAt = call.sentAt;

    (firstWins ? resumeFirst : resumeLast).run();
    response.get();
    assertTrue(call.sentAt >= startedAt);
    assertEquals(firstWins, call.sentAt == firstSentAt);
    assertTrue(call.isInDoubt);
    assertEquals(List.of(1, 0, 1), calls());
  }

  @Test
  void writeStaysAtASilentMemberWhileLaterCallsMove() throws Exception {
    Runnable resume = freeze(first);
    Tenure client = fixtures.client(builder);
    Future<Long> write = background(() -> client.kv().put(name, ""));
    eventually(() -> uses(client, last));
    last.beforeReply = () -> Limit.after(0.2).sleep();
    client.ping();

    resume.run();
    assertEquals(5, write.get());
    assertEquals(List.of(1, 0, 1), calls());
  }

  @Test
  void writeThatWaitsForItsLoginLeavesASilentMember() {
    freeze(first);
    fixtures.client(builder.user("a", "b")).kv().put(name, "");
    assertEquals(List.of(0, 0, 1), calls());
  }

  @Test
  void errorDoesNotLeadBackToASilentMember() {
    freeze(first);
    last.script.add(new FakeMember.Reply(503, Map.of(), ""));
    fixtures.client(builder).ping();
    assertEquals(List.of(1, 1, 1), calls());
  }

  @Test
  void slowCallsShareAProbeAndAreNotRepeated() {
    first.beforeReply = () -> Limit.after(0.9).sleep();
    first.probeStatus = 429;
    Tenure client = fixtures.client(builder.orderedEndpoints(true));
    Stream.generate(() -> Threads.run(client::ping))
        .limit(10)
        .toList()
        .forEach(CompletableFuture::join);

    assertTrue(first.probes.get() >= 1 && first.probes.get() <= 3, first.probes + " probes");
    assertEquals(List.of(10, 0, 0), calls());
  }

  @Test
  void clientFollowsTheFastestMemberUnlessEndpointsAreOrdered() {
    Tenure free = fixtures.client(builder);
    Tenure ordered = fixtures.client(builder.orderedEndpoints(true));
    first.unreadyProbes = 1;
    elect(last, 1);
    eventually(
        20,
        () -> {
          free.ping();
          ordered.ping();
          return last.calls.get() > 10;
        });
    assertTrue(uses(ordered, first));

    elect(first, 2);
    eventually(
        20,
        () -> {
          free.ping();
          return uses(free, first);
        });
  }

  @Test
  void clientWithOneAddressSendsNoProbes() {
    first.beforeReply = () -> Limit.after(first.calls.get() == 1 ? 0.4 : 0.01).sleep();
    Tenure client = fixtures.client(Tenure.builder(first.endpoint()));
    for (int i = 0; i < 6; i++) {
      client.ping();
    }
    assertEquals(0, first.probes.get());
  }

  @Test
  void moveEndsAnOpenStream() {
    Tenure client = fixtures.client(Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")));
    CompletableFuture<Json> message = new CompletableFuture<>();
    Call watch =
        new Call("/v1/registry/watch", Json.of("services", Json.of("service", name)))
            .streaming(Clock.NEVER, message::complete);
    Future<Json> stream = background(() -> client.cluster.send(watch));
    message.join();

    Members members = client.cluster.members;
    Member from = members.current(Limit.after(1));
    Member to = members.except(from).get(1);
    members.move(from, to);
    eventually(20, stream::isDone);
    assertTrue(members.isCurrent(to));
  }

  @Test
  void successorTakesItsTermFromTheReportWithoutASecondRequest() throws Exception {
    String endpoint = Fixtures.variable("TENURE_ENDPOINTS").split(",", 2)[0];
    Tenure client = fixtures.client(Tenure.builder(endpoint).ttl(Duration.ofHours(1)));
    Member member = client.cluster.members.current(Limit.after(10));

    // No renewal is due, so the news of a loss shows that the stream of reports is open.
    Held broken = client.lock(name).acquire();
    post(
        "/v1/locks/break",
        Json.of("name", name).with("token", broken.token()).with("reason", "test"));
    eventually(() -> !broken.isValid());
    broken.release();

    Held leader = client.election(name).lead("");
    long before = member.successes.get();
    Future<Held> successor = background(() -> client.election(name).lead(""));
    eventually(() -> member.successes.get() > before);

    leader.close();
    try (Held term = successor.get()) {
      assertEquals(before + 2, member.successes.get(), "one Stand and one EndAcquisitions");
      term.kv().put(name, "");
    }
  }

  private void elect(FakeMember leader, int term) {
    for (FakeMember member : List.of(first, last)) {
      member.beforeReply = () -> Limit.after(0.01).sleep();
      member.leaderMillis = member.equals(leader) ? 0 : 900;
      member.header = Json.of("raft_term", term);
    }
  }

  /** Delays the responses to calls until the returned task is run. */
  private Runnable holdCalls(FakeMember member) {
    CompletableFuture<Boolean> resumed = new CompletableFuture<>();
    member.beforeReply = resumed::join;
    fixtures.<AutoCloseable>own(() -> resumed.complete(true));
    return () -> resumed.complete(true);
  }

  /** Does the same for probes too. */
  private Runnable freeze(FakeMember member) {
    Runnable resume = holdCalls(member);
    member.beforeProbeReply = member.beforeReply;
    return resume;
  }

  private List<Integer> calls() {
    return List.of(first.calls.get(), refusing.calls.get(), last.calls.get());
  }

  private static boolean uses(Tenure client, FakeMember member) {
    return client.cluster.members.current(Limit.after(10)).endpoint.port() == member.port();
  }
}
