package org.example.tenure;

import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;

/** A client's state for one cluster ID. Sessions, guards and logins belong to one timeline. */
final class Timeline {
  /** Stands in for the TTL of former holders, if this client has opened no session. */
  private static final long DEFAULT_TTL_SECONDS = 15;

  /** The auth token; empty before a login. */
  final AtomicReference<String> token = new AtomicReference<>("");

  final AtomicLong responses = new AtomicLong();

  /** The longest TTL of a session in seconds, or 0. */
  final AtomicLong ttl = new AtomicLong();

  /** The clusters that this one or an earlier one has replaced. */
  final Set<Long> replaced = ConcurrentHashMap.newKeySet();

  /** The clusters that have served beside this one or an earlier one. */
  final Set<Long> bystanders = ConcurrentHashMap.newKeySet();

  /** The other clusters that have executed a request since this one's last response. */
  final Map<Member, OtherCluster> ignorers = new ConcurrentHashMap<>();

  /** The earliest time at which the other addresses are probed for another cluster. */
  volatile double nextRound = -Clock.NEVER;

  /** Until this time, instances may not have followed from an unrelated cluster yet. */
  volatile double refilledAt = -Clock.NEVER;

  /** The cluster ID; 0 until the first response. */
  volatile long id;

  /** Why no endpoint has been of use for a minute; empty otherwise. */
  volatile String stranded = "";

  /** Why the client has left this timeline; empty until then. */
  volatile String end = "";

  boolean hasEnded() {
    return !end.isEmpty();
  }

  /** Returns the seconds within which the holders of this cluster stop without it. */
  long stopSeconds() {
    return ttl.get() == 0 ? DEFAULT_TTL_SECONDS : ttl.get();
  }

  /** Returns why the client must never move to a cluster, as a relative clause, or "". */
  String objectionTo(OtherCluster other) {
    if (replaced.contains(other.id())) {
      return "which was replaced";
    }
    boolean isBystander = bystanders.contains(other.id()) && !other.isSuccessor();
    return isBystander ? "which has served beside it" : "";
  }

  /** Throws the error that ends loops, once no endpoint has been of use for a minute. */
  void checkNotStranded() {
    String reason = stranded;
    if (!reason.isEmpty()) {
      throw new ClusterChangedException(reason);
    }
  }
}
