package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.example.tenure.Fixtures.failureOf;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Grants of a client whose endpoints lead to a second cluster, or to a recreated server. */
final class TwoClustersTest extends ClientTestBase {
  private final String own = Fixtures.variable("TENURE_ENDPOINTS").split(",", -1)[0];

  @Test
  void nothingIsGrantedWhileTwoClustersServe() throws Exception {
    List<String> warnings = fixtures.warningsAbout("two clusters");
    FakeMember stranger = stranger();
    Tenure client = client(own, stranger);

    var error = assertThrows(RefusedException.class, () -> client.lock(name).acquire());
    assertEquals("TWO_CLUSTERS", error.reason());
    String both =
        String.format(
            "%s is in cluster %x, and %s is in cluster b",
            own, client.cluster.timeline().id, stranger.endpoint());
    assertTrue(error.getMessage().contains(both), error.getMessage());
    client.kv().put(name, "v");
    AtomicInteger terms = campaign(client);
    eventually(() -> !warnings.isEmpty());
    assertEquals(0, terms.get());

    stranger.close();
    assertTrue(client.lock(name).acquire().release());
    eventually(() -> terms.get() == 1);
  }

  @Test
  void lateSecondClusterSparesHoldersButNotWaiters() throws Exception {
    FakeMember stranger = stranger();
    stranger.unreadyProbes = Integer.MAX_VALUE;
    Tenure client = client(own, stranger);
    Held held = client.lock(name).acquire();
    Future<Held> waiter = background(() -> client.lock(name).acquire());
    eventually(() -> count("waiter_count") == 1);

    stranger.unreadyProbes = 0;
    client.cluster.timeline().nextRound = -Clock.NEVER;
    eventually(() -> isRefused(client));

    assertTrue(held.release());
    assertEquals("TWO_CLUSTERS", ((RefusedException) failureOf(waiter)).reason());
    assertTrue(db.lock(name).acquire().release());
  }

  @ParameterizedTest
  @CsvSource({"OWN HUNG, 0", "a:1 b:1, 0", "OWN b:1, 1", "a:1, 1"})
  void firstRequestWaitsOnlyForAnAddressThatCannotBeAMember(String urls, int seconds)
      throws IOException {
    FakeMember first = fixtures.own(new FakeMember());
    FakeMember hung = fixtures.own(new FakeMember());
    hung.beforeProbeReply = () -> Limit.after(3).sleep();
    String addresses = urls.replace("OWN", first.endpoint()).replace("HUNG", hung.endpoint());
    List<Json> members =
        Stream.of(addresses.split(" ", -1))
            .map(address -> Json.of("clientURLs", List.of("http://" + address)))
            .toList();
    first.bodies.put("/v3/cluster/member/list", Json.of("members", members));
    Tenure client = client(first.endpoint(), hung);

    double began = Clock.now();
    client.cluster.splitCheck.ruleOut(Limit.after(60));
    assertEquals(seconds, (int) (Clock.now() - began));
  }

  @Test
  void callsFailUntilTheClientFollowsARecreatedServer(@TempDir Path folder) throws Exception {
    String advice = "for one TTL";
    List<String> warnings = fixtures.warningsAbout(advice);
    fixtures.server("--data-dir=" + folder.resolve("new"), "--initial-cluster-token=new").stop();
    TestingServer server = fixtures.server("--data-dir=" + folder.resolve("data"));
    Tenure client = fixtures.client(Tenure.builder(server.endpoints()).ttl(Duration.ofSeconds(9)));
    Held held = client.lock(name).acquire();
    Future<Held> waiter = background(() -> client.lock(name).acquire());
    Json lock = Json.of("name", name);
    eventually(() -> Fixtures.post(client, "/v1/locks/inspect", lock).has("waiters"));
    AtomicInteger terms = campaign(client);
    eventually(() -> terms.get() == 1);
    client.service(name).register();
    Resolver resolver = client.resolve(name);

    server.stop();
    Files.move(folder.resolve("data"), folder.resolve("old"));
    Files.move(folder.resolve("new"), folder.resolve("data"));
    server.start();

    var error = assertThrows(ClusterChangedException.class, () -> client.kv().get(name));
    for (Throwable failure : List.of(error, failureOf(waiter))) {
      assertTrue(String.valueOf(failure.getMessage()).contains(advice), failure.toString());
    }
    eventually(() -> !held.isValid());
    for (String subject : List.of("skipping an endpoint", "cannot stand")) {
      eventually(() -> warnings.stream().anyMatch(warning -> warning.startsWith(subject)));
    }

    Tenure fresh = server.connect();
    fresh.service(name).register();
    eventually(() -> terms.get() == 2 && resolver.all().size() == 2);
    assertFalse(held.release());
  }

  /** Starts a member of another cluster, which responds only after the first request is due. */
  private FakeMember stranger() throws IOException {
    FakeMember stranger = fixtures.own(new FakeMember());
    stranger.otherCluster = Json.of("cluster_id", "b");
    stranger.beforeProbeReply = () -> Limit.after(0.1).sleep();
    return stranger;
  }

  /** Returns a client that has pinned the cluster of its first endpoint. */
  private Tenure client(String first, FakeMember second) {
    Tenure.Builder builder = Tenure.builder(first + "," + second.endpoint());
    Tenure client = fixtures.client(builder.orderedEndpoints(true).ttl(Fixtures.PATIENCE));

    // On a busy machine, the second endpoint may be resolved first.
    Members members = client.cluster.members;
    Member current = members.current(Limit.after(60));
    eventually(() -> members.all().size() == 2);
    members.move(current, members.all().get(0));
    client.kv().get(name);
    return client;
  }

  /** Starts an election loop, and returns the number of its terms. */
  private AtomicInteger campaign(Tenure client) {
    AtomicInteger terms = new AtomicInteger();
    Task<InterruptedException> lead =
        term -> {
          terms.incrementAndGet();
          Thread.sleep(Long.MAX_VALUE);
        };
    Future<?> loop =
        background(() -> {
          client.election(name).run("", lead);
          return null;
        });
    fixtures.own(() -> loop.cancel(true));
    return terms;
  }

  private static boolean isRefused(Tenure client) {
    try {
      client.lock(Fixtures.unique()).tryAcquire().ifPresent(Held::release);
      return false;
    } catch (RefusedException e) {
      return true;
    }
  }
}
