package org.example.tenure;

import org.jspecify.annotations.Nullable;

/** The response to a probe. Its HTTP status is 0 if none has arrived. */
record Probe(int status, Json message) {
  static final Probe UNANSWERED = new Probe(0, new Json());

  /** Returns whether a member of the pinned cluster has responded. */
  boolean isAccepted() {
    return status == 200;
  }

  /** Returns whether a member of etcd has responded. */
  boolean lacksMethod() {
    return status == 404 || status == 501;
  }

  boolean isReady() {
    return isAccepted() && message.flag("ready");
  }

  @Nullable OtherCluster otherCluster() {
    return OtherCluster.of(message);
  }
}
