package org.example.tenure;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Closes connections whose limit is reached. This bounds connecting, handshakes and writes as well
 * as reads, and a call that ends in time wakes no other thread.
 */
final class Watchdog {
  private static final double TICK = 0.05;
  private static final Map<Connection, Limit> WATCHED = new ConcurrentHashMap<>();
  private static final AtomicBoolean RUNNING = new AtomicBoolean();

  private Watchdog() {}

  static void watch(Connection connection, Limit limit) {
    WATCHED.put(connection, limit);
    if (RUNNING.compareAndSet(false, true)) {
      Threads.start(Watchdog::run);
    }
  }

  /** Stops watching a connection. Returns false if it has been closed at its limit. */
  static boolean forget(Connection connection) {
    return WATCHED.remove(connection) != null;
  }

  private static void run() {
    do {
      Limit.after(TICK).sleep();
      WATCHED.forEach(
          (connection, limit) -> {
            if (limit.isReached() && WATCHED.remove(connection, limit)) {
              connection.close();
            }
          });
      RUNNING.set(false);
    } while (!WATCHED.isEmpty() && RUNNING.compareAndSet(false, true));
  }
}
