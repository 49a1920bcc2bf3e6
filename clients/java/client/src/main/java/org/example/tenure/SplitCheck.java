package org.example.tenure;

import java.util.Set;

/**
 * Reports endpoints that lead to another cluster, where other processes can get the same locks.
 * "Cluster IDs" in docs/internals/holder-protocol.md is the rule.
 */
final class SplitCheck {
  /** Calls that create something that the client must renew. */
  private static final Set<String> OPENINGS = Set.of("/v1/sessions/open", "/v1/registry/register");

  private final Members members;
  private final Transport transport;

  SplitCheck(Members members, Transport transport) {
    this.members = members;
    this.transport = transport;
  }

  /** Probes all other addresses in the background, after the first opening in each cluster. */
  void onSuccess(Member member, Timeline timeline, Call call) {
    if (OPENINGS.contains(call.path) && !timeline.isCompared.getAndSet(true)) {
      members
          .except(member)
          .forEach(other -> Threads.start(() -> reportIfForeign(other, timeline)));
    }
  }

  private void reportIfForeign(Member other, Timeline timeline) {
    long id =
        transport.foreignId(other, Limit.after(Transport.PROBE_SECONDS).or(members::isClosed));
    if (!members.isCurrent(other)) {
      other.disconnect();
    }

    if (id != 0) {
      Log.warning(
          String.format(
              "the endpoints lead to two clusters, which can grant the same lock: %s is in cluster"
                  + " %x, but this client uses cluster %x; run `tenure doctor` with these endpoints",
              other.endpoint, id, timeline.id));
    }
  }
}
