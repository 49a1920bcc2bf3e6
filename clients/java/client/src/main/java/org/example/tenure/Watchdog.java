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
      try {
        Threads.start(Watchdog::run);
      } catch (OutOfMemoryError e) {
        RUNNING.set(false);
        throw e;
      }
    }
  }

  /** Stops watching a connection. Returns false if it has been closed at its limit. */
  static boolean forget(Connection connection) {
    return WATCHED.remove(connection) != null;
  }

  private static void run() {
    do {
      try {
        Limit.after(TICK).sleep();
        WATCHED.forEach(
            (connection, limit) -> {
              if (limit.isReached() && WATCHED.remove(connection, limit)) {
                connection.close();
              }
            });
      } catch (OutOfMemoryError e) {
        // All time limits depend on this thread, and the application may recover.
      }
      RUNNING.set(false);
    } while (!WATCHED.isEmpty() && RUNNING.compareAndSet(false, true));
  }
}
