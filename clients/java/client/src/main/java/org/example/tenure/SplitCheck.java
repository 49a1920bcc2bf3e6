package org.example.tenure;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.BiFunction;
import java.util.function.Predicate;
import org.jspecify.annotations.Nullable;

/**
 * Deals with endpoints that lead to another cluster, where other processes can get the same locks.
 * "Cluster IDs" in docs/internals/holder-protocol.md is the rule.
 */
final class SplitCheck {
  static final String TWO_CLUSTERS = "TWO_CLUSTERS";

  /** Calls that create something that the client must renew. */
  private static final Set<String> OPENINGS = Set.of("/v1/sessions/open", "/v1/registry/register");

  /** Time that the pinned cluster gets to become ready, as after an election. */
  private static final double UNREADY_SECONDS_MAX = 5;

  private static final double PROBE_INTERVAL_SECONDS = 0.25;

  /** The least time between two rounds of probes for another cluster. */
  private static final double ROUND_INTERVAL_SECONDS = 30;

  /** The longest wait of the first request for such a round. */
  private static final double FIRST_WAIT_SECONDS = 1;

  private final Members members;
  private final Transport transport;
  private final Follower follower;
  private final BiFunction<Call, Limit, Json> send;

  /** The probes of the latest round. */
  private Map<Endpoint, Future<?>> round = Map.of();

  /** Created by the first request for a grant, and completed when that may be sent. */
  private @Nullable Future<?> firstWait;

  SplitCheck(
      Members members, Transport transport, Follower follower, BiFunction<Call, Limit, Json> send) {
    this.members = members;
    this.transport = transport;
    this.follower = follower;
    this.send = send;
  }

  void onSuccess(Call call) {
    if (OPENINGS.contains(call.path)) {
      look();
    }
  }

  /** Throws if another cluster serves beside the pinned one, or if the limit comes first. */
  void ruleOut(Limit limit) {
    look();
    await(startFirstWait(), limit);

    List<CompletableFuture<Void>> verifications = new ArrayList<>();
    for (Member member : members.all()) {
      if (member.isSuspect) {
        verifications.add(Threads.run(() -> verify(member)));
      }
    }
    for (CompletableFuture<Void> verification : verifications) {
      await(verification, limit);
      Threads.result(verification);
    }
  }

  /** Probes a member, and has its cluster judged if that is another one. */
  Probe probe(Member member) {
    return follower.probe(member, transport.pin.timeline());
  }

  /** Probes all other addresses in the background, if a round is due. */
  private synchronized void look() {
    Timeline timeline = transport.pin.timeline();
    if (Clock.now() < timeline.nextRound) {
      return;
    }

    timeline.nextRound = Clock.now() + ROUND_INTERVAL_SECONDS;
    round = new HashMap<>();
    if (members.countServers() > 1) {
      members.endpoints.forEach(one -> round.put(one, Threads.run(() -> compare(one))));
    }
  }

  private void compare(Endpoint endpoint) {
    List<CompletableFuture<Void>> probes =
        members.awaitAddresses(endpoint, probeLimit()).stream()
            .filter(member -> !members.isCurrent(member))
            .map(other -> Threads.run(() -> probeAndDisconnect(other)))
            .toList();
    probes.forEach(Threads::result);
  }

  private void probeAndDisconnect(Member member) {
    probe(member);
    if (!members.isCurrent(member)) {
      member.disconnect();
    }
  }

  private synchronized Future<?> startFirstWait() {
    if (firstWait == null) {
      Map<Endpoint, Future<?>> outstanding = new HashMap<>(round);
      outstanding.values().removeIf(Future::isDone);
      firstWait =
          outstanding.isEmpty()
              ? CompletableFuture.completedFuture(null)
              : Threads.run(() -> awaitStrangers(outstanding));
    }
    return firstWait;
  }

  /** Waits briefly for the probes, unless their addresses may all be members. */
  private void awaitStrangers(Map<Endpoint, Future<?>> probes) {
    Limit limit = Limit.after(FIRST_WAIT_SECONDS);
    if (hasStranger(probes, limit)) {
      probes.values().forEach(limit::awaitDone);
    }
  }

  /** Returns whether the member list shows that the addresses cannot all be members. */
  private boolean hasStranger(Map<Endpoint, Future<?>> probes, Limit limit) {
    try {
      Call call = new Call("/v3/cluster/member/list", new Json());
      List<Json> listed = send.apply(call, limit).list("members");
      if (members.countServers() > listed.size()) {
        return true;
      }

      List<String> urls =
          listed.stream().flatMap(member -> member.texts("clientURLs").stream()).toList();
      Predicate<Endpoint> isListed = one -> urls.stream().anyMatch(url -> url.endsWith("//" + one));
      return isListed.test(members.current(limit).endpoint)
          && probes.entrySet().stream()
              .anyMatch(probe -> !probe.getValue().isDone() && !isListed.test(probe.getKey()));
    } catch (TenureException | IllegalStateException e) {
      return false;
    }
  }

  /** Throws if a suspect is a ready member of another cluster while the pinned one serves. */
  private void verify(Member suspect) {
    Timeline timeline = transport.pin.timeline();
    OtherCluster other = sendProbe(suspect, timeline).otherCluster();
    Timeline foreign = new Timeline();
    foreign.id = other == null ? 0 : other.id();
    boolean isReady = other != null && sendProbe(suspect, foreign).isReady();
    Member own = isReady ? findReady(members.except(suspect), timeline) : null;
    if (own == null) {
      suspect.isSuspect = false;
      return;
    }

    timeline.bystanders.add(foreign.id);
    throw new RefusedException(
        String.format(
            "the endpoints lead to two clusters, which can grant the same lock: %s is in cluster"
                + " %x, and %s is in cluster %x; stop one of them, or remove it from the endpoints",
            own, timeline.id, suspect, foreign.id),
        TWO_CLUSTERS);
  }

  private static void await(Future<?> task, Limit limit) {
    if (!task.isDone() && !limit.awaitDone(task)) {
      throw new UnavailableException("cannot check the endpoints for a second cluster in time");
    }
  }

  /** Returns a ready member of a cluster, or null. Waits for the end of an election. */
  private @Nullable Member findReady(List<Member> addresses, Timeline timeline) {
    Limit limit = Limit.after(UNREADY_SECONDS_MAX).or(members::isClosed);
    do {
      List<CompletableFuture<Probe>> probes =
          addresses.stream().map(one -> Threads.supply(() -> sendProbe(one, timeline))).toList();
      Limit.after(Clock.NEVER)
          .poll(() ->
              indexOf(probes, Probe::isReady) >= 0 || probes.stream().allMatch(Future::isDone));

      int ready = indexOf(probes, Probe::isReady);
      if (ready >= 0) {
        return addresses.get(ready);
      }
      if (indexOf(probes, Probe::isAccepted) < 0) {
        return null;
      }
      limit.atMost(PROBE_INTERVAL_SECONDS).sleep();
    } while (!limit.isReached());
    return null;
  }

  /** Returns the index of the first probe whose response passes the test, or -1. */
  private static int indexOf(List<CompletableFuture<Probe>> probes, Predicate<Probe> test) {
    return probes.stream()
        .map(one -> test.test(one.getNow(Probe.UNANSWERED)))
        .toList()
        .indexOf(true);
  }

  private Probe sendProbe(Member member, Timeline timeline) {
    return transport.probe(member, timeline, probeLimit());
  }

  private Limit probeLimit() {
    return Limit.after(Transport.PROBE_SECONDS).or(members::isClosed);
  }
}
