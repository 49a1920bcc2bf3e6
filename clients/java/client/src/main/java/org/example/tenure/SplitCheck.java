package org.example.tenure;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.function.Predicate;

/**
 * Deals with endpoints that lead to another cluster, where other processes can get the same locks.
 * "Cluster IDs" in docs/internals/holder-protocol.md is the rule.
 */
final class SplitCheck {
  /** Calls that create something that the client must renew. */
  private static final Set<String> OPENINGS = Set.of("/v1/sessions/open", "/v1/registry/register");

  /** Time that the pinned cluster gets to become ready, as after an election. */
  private static final double UNREADY_SECONDS_MAX = 5;

  private static final double PROBE_INTERVAL_SECONDS = 0.25;

  /** The subject of a check. Only the refusal of a call may change the pinned cluster. */
  private record Subject(long clusterId, boolean mayFollow) {}

  private final Members members;
  private final Transport transport;
  private final Map<Subject, CompletableFuture<Void>> checks = new HashMap<>();
  private final Set<String> warnings = ConcurrentHashMap.newKeySet();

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

  /**
   * Follows the cluster that has refused a call, and returns. Throws a {@link Fault} if the client
   * stays with its own, or if the limit comes before the decision.
   */
  void onRefusal(Member member, Timeline timeline, OtherCluster other, Limit limit) {
    if (timeline.hasEnded()) {
      return;
    }

    Pin pin = transport.pin;
    CompletableFuture<Void> decision = check(member, timeline, other, true);
    if (pin.mayFollow(other.id(), other.revision()) && !limit.awaitDone(decision)) {
      throw new Fault(
          Fault.Kind.ELSEWHERE,
          false,
          String.format("%s belongs to another cluster, %x", member.endpoint, other.id()));
    }
    if (!timeline.hasEnded()) {
      throw pin.rejection(other.id(), other.revision(), false);
    }
  }

  /** Probes a member, and notes its cluster in the background if that is another one. */
  @SuppressWarnings("FutureReturnValueIgnored") // The check records its own result.
  Probe probe(Member member) {
    Timeline timeline = transport.pin.timeline();
    Probe probe = sendProbe(member);

    OtherCluster other = probe.otherCluster();
    if (other != null) {
      check(member, timeline, other, false);
    }
    return probe;
  }

  private void reportIfForeign(Member member, Timeline timeline) {
    OtherCluster other = probe(member).otherCluster();
    if (!members.isCurrent(member)) {
      member.disconnect();
    }

    if (other != null) {
      warn(member, timeline, other);
    }
  }

  /** Starts or joins the decision about a cluster, which outlasts the callers' limits. */
  private synchronized CompletableFuture<Void> check(
      Member member, Timeline timeline, OtherCluster other, boolean mayFollow) {
    if (transport.pin.isExcluded(other.id())) {
      return CompletableFuture.completedFuture(null);
    }

    checks.values().removeIf(CompletableFuture::isDone);
    return checks.computeIfAbsent(
        new Subject(other.id(), mayFollow),
        subject -> Threads.run(() -> decide(member, timeline, other, mayFollow)));
  }

  private void decide(Member member, Timeline timeline, OtherCluster other, boolean mayFollow) {
    boolean serves = serves(members.except(member));
    if (timeline.hasEnded()) {
      return;
    }

    if (serves) {
      if (!other.isSuccessor()) {
        transport.pin.exclude(other.id());
      }
      warn(member, timeline, other);
    } else if (mayFollow) {
      transport.pin.follow(other.id(), other.revision());
    }
  }

  /** Returns whether one of the addresses has a ready member of the pinned cluster. */
  private boolean serves(List<Member> addresses) {
    Limit limit = Limit.after(UNREADY_SECONDS_MAX).or(members::isClosed);
    do {
      List<CompletableFuture<Probe>> probes =
          addresses.stream().map(member -> Threads.supply(() -> sendProbe(member))).toList();
      Limit.after(Clock.NEVER)
          .poll(() -> any(probes, Probe::isReady) || probes.stream().allMatch(Future::isDone));
      if (any(probes, Probe::isReady) || !any(probes, Probe::isAccepted)) {
        return any(probes, Probe::isReady);
      }
      limit.atMost(PROBE_INTERVAL_SECONDS).sleep();
    } while (!limit.isReached());
    return false;
  }

  private static boolean any(List<CompletableFuture<Probe>> probes, Predicate<Probe> test) {
    return probes.stream().map(probe -> probe.getNow(Probe.UNANSWERED)).anyMatch(test);
  }

  private Probe sendProbe(Member member) {
    return transport.probe(member, Limit.after(Transport.PROBE_SECONDS).or(members::isClosed));
  }

  private void warn(Member member, Timeline timeline, OtherCluster other) {
    String warning =
        String.format(
            "the endpoints lead to two clusters, which can grant the same lock: %s is in cluster"
                + " %x, but this client uses cluster %x; run `tenure doctor` with these endpoints",
            member.endpoint, other.id(), timeline.id);
    if (warnings.add(warning)) {
      Log.warning(warning);
    }
  }
}
