package org.example.tenure;

import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** A client of cluster 10, whose second endpoint leads to cluster 11. */
final class StrayClusterTest extends ClientTestBase {
  private final List<String> warnings = fixtures.warningsAbout("skipping an endpoint");
  private FakeMember own;
  private FakeMember stray;
  private Tenure client;

  @BeforeEach
  void connect() throws IOException {
    own = fixtures.own(new FakeMember());
    stray = fixtures.own(new FakeMember());
    stray.header = Json.of("cluster_id", 11).with("revision", 90);
    stray.otherCluster = Json.of("cluster_id", "b");

    Tenure.Builder builder = Tenure.builder(own.endpoint() + "," + stray.endpoint());
    client = fixtures.own(builder.orderedEndpoints(true).timeout(Duration.ofSeconds(8)).build());

    // On a busy machine, the second endpoint may be resolved first.
    Members members = client.cluster.members;
    Member first = members.current(Limit.after(60));
    eventually(() -> members.all().size() == 2);
    members.move(first, members.all().get(0));
    client.kv().get(name);
  }

  @ParameterizedTest
  @ValueSource(ints = {0, 3})
  void clientStaysWhileItsClusterServesOrElects(int unreadyProbes) {
    own.unreadyProbes = unreadyProbes;
    meetStrayCluster();

    assertEquals(10, client.cluster.timeline().id);
    eventually(() -> warnings.size() == 1);
    var error =
        assertThrows(
            RefusedException.class, () -> client.cluster.splitCheck.ruleOut(Limit.after(60)));
    assertEquals("TWO_CLUSTERS", error.reason());
  }

  @Test
  void unrelatedClusterIsNeverFollowed() {
    meetStrayCluster();
    eventually(() -> client.cluster.timeline().bystanders.contains(11L));
    own.close();
    // The call ends with a timeout, which must not hide the rejections before it.
    hangAfterReplies(stray, 3);

    var error = assertThrows(TenureException.class, () -> client.kv().get(name));
    assertTrue(error.getMessage().contains("cluster b"), error.getMessage());
    assertEquals(10, client.cluster.timeline().id);
  }

  @Test
  void successorIsFollowedAlthoughThePinnedClusterServes() {
    stray.otherCluster.with("successor", "true");
    meetStrayCluster();
    assertEquals(11, client.cluster.timeline().id);
  }

  @Test
  void serversThatIgnoreTheIdAndLackProbesAreFollowedAfterOneTtl() {
    client.cluster.timeline().ttl.set(2);
    stray.otherCluster = null;
    own.header = stray.header;
    own.probeStatus = 404;
    stray.probeStatus = 404;

    assertThrows(ClusterChangedException.class, () -> client.kv().get(name));
    eventually(() -> client.cluster.timeline().id == 11);
  }

  /** Lets a member reply to so many further calls, and then outlast the client's timeout. */
  private static void hangAfterReplies(FakeMember member, int replies) {
    int lastPromptCall = member.calls.get() + replies;
    member.beforeReply =
        () -> {
          if (member.calls.get() > lastPromptCall) {
            Limit.after(10).sleep();
          }
        };
  }

  /** Makes a call that fails once at the client's own member, and so reaches the other. */
  private void meetStrayCluster() {
    own.script.add(new FakeMember.Reply(503, Map.of(), ""));
    client.kv().get(name);
    assertTrue(stray.calls.get() > 0);
  }
}
