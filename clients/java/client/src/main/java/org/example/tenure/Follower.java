package org.example.tenure;

import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Collectors;

/**
 * Decides when a client moves to another cluster. "Cluster IDs" in
 * docs/internals/holder-protocol.md is the rule.
 */
final class Follower {
  /** Separates two rounds of probes while endpoints lead to another cluster. */
  private static final double ROUND_INTERVAL_SECONDS = 1;

  /** Loops then end, if every endpoint leads to a cluster that the client does not follow. */
  private static final double STRANDED_AFTER_SECONDS = 60;

  /** Delays the probe that asks a cluster which ones it replaces. Short programs need none. */
  private static final double INQUIRY_DELAY_SECONDS = 0.25;

  private static final double INQUIRY_INTERVAL_SECONDS = 10;

  /**
   * The result of a round of probes.
   *
   * @param elsewhere the other clusters if all endpoints lead to those, or else none
   * @param goesOn whether another cluster needs further rounds
   * @param responses the number of responses from the pinned cluster so far
   */
  private record Finding(List<Long> elsewhere, boolean goesOn, long responses) {}

  private final Members members;
  private final Transport transport;
  private final AtomicBoolean isWatching = new AtomicBoolean();

  Follower(Members members, Transport transport) {
    this.members = members;
    this.transport = transport;
  }

  /** Learns in the background which clusters that of the timeline replaces. */
  void inquire(Timeline timeline) {
    Threads.start(() -> {
      Limit life = lifeOf(timeline);
      life.atMost(INQUIRY_DELAY_SECONDS).sleep();
      while (!life.isReached()) {
        Probe probe = probe(members.current(life), timeline);
        if (probe.isAccepted() || probe.lacksMethod()) {
          return;
        }
        life.atMost(INQUIRY_INTERVAL_SECONDS).sleep();
      }
    });
  }

  /** Judges the cluster of a member that has refused a call or a probe of the timeline. */
  void consider(Member member, Timeline timeline, OtherCluster other) {
    member.isSuspect = members.countServers() > 1;
    if (other.isSuccessor()) {
      transport.pin.follow(timeline, other);
    }
    if (!timeline.hasEnded() && !isWatching.getAndSet(true)) {
      Threads.start(() -> {
        try {
          watch(timeline, other.id());
        } finally {
          isWatching.set(false);
        }
      });
    }
  }

  /** Probes a member, and judges its cluster if that is another one. */
  Probe probe(Member member, Timeline timeline) {
    Limit limit = Limit.after(Transport.PROBE_SECONDS).or(members::isClosed);
    Probe probe = transport.probe(member, timeline, limit);

    OtherCluster other = probe.otherCluster();
    if (other != null) {
      consider(member, timeline, other);
    }
    return probe;
  }

  /** Makes rounds of probes until the client has moved, or no other cluster is left to judge. */
  private void watch(Timeline timeline, long refuser) {
    Limit life = lifeOf(timeline);
    Set<Long> refusers = Set.of(refuser);
    Finding previous = new Finding(List.of(), true, -1);
    double since = 0;

    while (previous.goesOn && !life.isReached()) {
      double began = Clock.now();
      Finding finding = findClusters(timeline, refusers);
      if (!finding.equals(previous)) {
        since = Clock.now();
        timeline.stranded = "";
      }
      if (!finding.elsewhere.isEmpty()) {
        conclude(timeline, finding.elsewhere, began - since);
      }

      previous = finding;
      refusers = Set.of();
      life.atMost(ROUND_INTERVAL_SECONDS).sleep();
    }
  }

  private Finding findClusters(Timeline timeline, Set<Long> refusers) {
    Map<Member, Probe> probes = new ConcurrentHashMap<>();
    List<CompletableFuture<Void>> tasks =
        members.all().stream()
            .map(member -> Threads.run(() -> probes.put(member, probe(member, timeline))))
            .toList();
    tasks.forEach(Threads::result);

    Set<Member> refusing = new HashSet<>();
    Set<Long> others = new TreeSet<>();
    probes.forEach((member, probe) -> {
      // Only a call shows the cluster of etcd.
      OtherCluster other =
          probe.lacksMethod() ? timeline.ignorers.get(member) : probe.otherCluster();
      if (other != null) {
        refusing.add(member);
        others.add(other.id());
      }
    });

    long responses = timeline.responses.get();
    if (probes.values().stream().anyMatch(Probe::isReady)) {
      timeline.bystanders.addAll(others);
      timeline.bystanders.addAll(refusers);
      return new Finding(List.of(), false, responses);
    }
    boolean isElsewhere =
        probes.values().stream().noneMatch(Probe::isAccepted) && members.isCoveredBy(refusing);
    return new Finding(isElsewhere ? List.copyOf(others) : List.of(), !others.isEmpty(), responses);
  }

  /** Acts on endpoints that have led only to other clusters for so many seconds. */
  private void conclude(Timeline timeline, List<Long> others, double seconds) {
    OtherCluster other = new OtherCluster(others.getFirst(), false);
    String objection = others.size() > 1 ? "which differ" : timeline.objectionTo(other);

    if (objection.isEmpty() && seconds >= timeline.stopSeconds()) {
      transport.pin.follow(timeline, other);
    } else if (!objection.isEmpty() && seconds >= STRANDED_AFTER_SECONDS) {
      String names = others.stream().map(Long::toHexString).collect(Collectors.joining(" and "));
      timeline.stranded =
          String.format(
              "expected cluster %x, but for a minute all endpoints have led to %s, %s; check the"
                  + " endpoints, and restart the application",
              timeline.id, names, objection);
    }
  }

  private Limit lifeOf(Timeline timeline) {
    return Limit.until(timeline::hasEnded).or(members::isClosed);
  }
}
