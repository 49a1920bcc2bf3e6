package org.example.tenure;

import java.util.function.Consumer;

/** Ties a client to one cluster ID. {@link Follower} decides when it moves. */
final class Pin {
  /** Is called after the first response of each timeline. */
  volatile Consumer<Timeline> onFirstResponse = _ -> {};

  private volatile Timeline timeline = new Timeline();

  /** The cluster that was last rejected, so that retries do not repeat the warning. */
  private long rejected;

  Timeline timeline() {
    return timeline;
  }

  /** Records the ID in a response to a request of a timeline. Throws if it must be discarded. */
  synchronized void observe(Timeline origin, long id) {
    if (origin.hasEnded()) {
      throw new Fault(Fault.Kind.HERE, true, origin.end);
    }
    if (id == 0) {
      return;
    }
    if (origin.id != 0 && origin.id != id) {
      Fault fault = new Fault(Fault.Kind.HERE, true, "another cluster has responded");
      fault.otherCluster = new OtherCluster(id, false);
      throw fault;
    }

    origin.id = id;
    origin.stranded = "";
    origin.ignorers.clear();
    if (origin.responses.incrementAndGet() == 1) {
      onFirstResponse.accept(origin);
    }
  }

  /** Moves from a timeline to another cluster, unless the client must not. */
  synchronized void follow(Timeline origin, OtherCluster other) {
    if (origin.hasEnded() || !origin.objectionTo(other).isEmpty()) {
      return;
    }

    Timeline next = new Timeline();
    next.id = other.id();
    next.replaced.addAll(origin.replaced);
    next.bystanders.addAll(origin.bystanders);
    String end = String.format("the cluster ID has changed from %x to %x", origin.id, next.id);
    if (other.isSuccessor()) {
      next.replaced.add(origin.id);
    } else {
      next.refilledAt = Clock.now() + origin.stopSeconds();
      warn(end + " without a recovery; all sessions are lost");
    }
    origin.end = end;
    timeline = next;
  }

  /** Returns the failure of an attempt at a cluster that the client does not follow. */
  synchronized Fault rejection(long id, boolean mayBeExecuted) {
    String objection = timeline.objectionTo(new OtherCluster(id, false));
    String sequel =
        objection.isEmpty()
            ? "which this client follows once all its endpoints have led there for one TTL"
            : objection + "; check the endpoints";
    String text =
        String.format("expected cluster %x, but found cluster %x, %s", timeline.id, id, sequel);
    if (rejected != id) {
      rejected = id;
      warn("skipping an endpoint: " + text);
    }
    return new Fault(Fault.Kind.FOREIGN, mayBeExecuted, text);
  }

  /** Logs on another thread, because a slow log must not hold the lock that responses need. */
  private static void warn(String text) {
    Threads.start(() -> Log.warning(text));
  }
}
