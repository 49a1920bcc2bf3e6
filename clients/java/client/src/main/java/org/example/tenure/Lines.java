package org.example.tenure;

import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Semaphore;

/**
 * Limits the requests that a client has in the queue of one lock. The others wait in this process,
 * in order. Every handover sends a report of all queued requests, so thousands would slow it down.
 */
final class Lines {
  private static final int QUEUED_MAX = 256;

  /** The places of all requests, by lock. The first {@link #QUEUED_MAX} of each are admitted. */
  private final Map<String, Set<Semaphore>> lines = new HashMap<>();

  /** Returns a place, which has a permit once it is admitted. Pass it to {@link #leave}. */
  synchronized Semaphore join(String name) {
    Set<Semaphore> line = lines.computeIfAbsent(name, _ -> new LinkedHashSet<>());
    Semaphore place = new Semaphore(line.size() < QUEUED_MAX ? 1 : 0);
    line.add(place);
    return place;
  }

  synchronized void leave(String name, Semaphore place) {
    Set<Semaphore> line = lines.getOrDefault(name, Set.of());
    line.remove(place);
    if (line.isEmpty()) {
      lines.remove(name);
    } else if (line.size() >= QUEUED_MAX) {
      line.stream().skip(QUEUED_MAX - 1).findFirst().ifPresent(Semaphore::release);
    }
  }
}
