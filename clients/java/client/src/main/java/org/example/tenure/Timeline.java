package org.example.tenure;

import java.util.concurrent.atomic.AtomicReference;

/** A client's state for one cluster ID. Sessions, guards and logins belong to one timeline. */
final class Timeline {
  /** The auth token; empty before a login. */
  final AtomicReference<String> token = new AtomicReference<>("");

  /** The earliest time at which the other addresses are probed for another cluster. */
  volatile double nextRound = -Clock.NEVER;

  /** The cluster ID; 0 until the first response. */
  volatile long id;

  /** Why the client has left this timeline for good; empty until then. */
  volatile String end = "";

  boolean hasEnded() {
    return !end.isEmpty();
  }
}
