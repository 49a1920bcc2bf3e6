package org.example.tenure;

import java.util.HashSet;
import java.util.Set;

/** Ties a client to one cluster ID, and decides what a response with another one means. */
final class Pin {
  private final Set<Long> left = new HashSet<>();
  private volatile Timeline timeline = new Timeline();
  private long revisionMax;

  Timeline timeline() {
    return timeline;
  }

  /** Records a response. Follows another cluster, unless it is behind or was left before. */
  synchronized void observe(long id, long revision, boolean mayBeExecuted) {
    Timeline current = timeline;
    if (id == 0) {
      return;
    }
    if (current.id == 0 || current.id == id) {
      current.id = id;
      revisionMax = Math.max(revisionMax, revision);
      return;
    }

    if (revision < revisionMax || left.contains(id)) {
      throw new Fault(
          Fault.Kind.FOREIGN,
          mayBeExecuted,
          String.format(
              "the member belongs to cluster %x at revision %s, but this client uses cluster %x at"
                  + " revision %s; restart the application if the change is intended",
              id, revision, current.id, revisionMax));
    }

    Timeline next = new Timeline();
    next.id = id;
    left.add(current.id);
    revisionMax = revision;
    current.end = String.format("the cluster ID has changed from %x to %x", current.id, id);
    timeline = next;
  }
}
