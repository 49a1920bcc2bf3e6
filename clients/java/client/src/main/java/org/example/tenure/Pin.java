package org.example.tenure;

import java.util.HashSet;
import java.util.Set;

/** Ties a client to one cluster ID, and decides what a response with another one means. */
final class Pin {
  /** The clusters that the client has left, or knows to be unrelated. */
  private final Set<Long> excluded = new HashSet<>();

  private volatile Timeline timeline = new Timeline();
  private long revisionMax;

  /** The cluster that was last rejected, so that retries do not repeat the warning. */
  private long rejected;

  Timeline timeline() {
    return timeline;
  }

  /** Records the header of a response. Throws if it is from a cluster that must not be followed. */
  synchronized void observe(long id, long revision) {
    if (id == 0) {
      return;
    }

    Timeline current = timeline;
    if (current.id == 0 || current.id == id) {
      current.id = id;
      revisionMax = Math.max(revisionMax, revision);
    } else if (!follow(id, revision)) {
      throw rejection(id, revision, true);
    }
  }

  /** Pins another cluster, unless it is behind or excluded. Returns whether it did. */
  synchronized boolean follow(long id, long revision) {
    Timeline current = timeline;
    if (current.id == id || !mayFollow(id, revision)) {
      return false;
    }

    Timeline next = new Timeline();
    next.id = id;
    excluded.add(current.id);
    revisionMax = revision;
    current.end = String.format("the cluster ID has changed from %x to %x", current.id, id);
    timeline = next;
    return true;
  }

  synchronized boolean mayFollow(long id, long revision) {
    return revision >= revisionMax && !isExcluded(id);
  }

  synchronized void exclude(long id) {
    excluded.add(id);
  }

  synchronized boolean isExcluded(long id) {
    return excluded.contains(id);
  }

  /** Returns the failure of an attempt at a cluster that the client does not follow. */
  synchronized Fault rejection(long id, long revision, boolean mayBeExecuted) {
    String text =
        String.format(
            "the member belongs to cluster %x at revision %s, but this client uses cluster %x at"
                + " revision %s; restart the application if the change is intended, or else check"
                + " the endpoints or restore the data",
            id, revision, timeline.id, revisionMax);
    if (rejected != id) {
      rejected = id;
      // A slow log must not hold the lock that every response needs.
      Threads.start(() -> Log.warning("skipping an endpoint: " + text));
    }
    return new Fault(Fault.Kind.FOREIGN, mayBeExecuted, text);
  }
}
