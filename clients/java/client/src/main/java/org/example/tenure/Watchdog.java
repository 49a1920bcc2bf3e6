package org.example.tenure;

import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Closes connections whose limit is reached. This bounds connecting, handshakes and writes as well
 * as reads, and a call that ends in time wakes no other thread.
 *
 * <p>HttpCore has only the timeouts of a blocking socket. They do not end a write, and know neither
 * a cancellation nor a pause of this process.
 */
final class Watchdog {
  private static final double TICK = 0.05;

  /** A tick that is late by so many seconds shows that the process was blocked. */
  private static final double BLOCKED_SECONDS_MIN = 0.2;

  private static final Map<Connection, Limit> WATCHED = new ConcurrentHashMap<>();
  private static final Set<Runnable> POLLED = ConcurrentHashMap.newKeySet();
  private static final AtomicBoolean RUNNING = new AtomicBoolean();

  private Watchdog() {}

  static void watch(Connection connection, Limit limit) {
    WATCHED.put(connection, limit);
    start();
  }

  /** Runs a task at every tick. It must not block. */
  static void poll(Runnable task) {
    POLLED.add(task);
    start();
  }

  static void stopPolling(Runnable task) {
    POLLED.remove(task);
  }

  private static void start() {
    if (RUNNING.compareAndSet(false, true)) {
      try {
        // The time is read here, because the process may pause before the thread first runs.
        double now = Clock.now();
        Threads.start(() -> run(now));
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

  /** Gives back the time in which the process could neither send nor read, up to one attempt's. */
  private static Limit postpone(Limit limit, double blocked, double now) {
    double time = Math.min(limit.time() + blocked, now + Cluster.ATTEMPT_SECONDS);
    return new Limit(Math.max(time, limit.time()), limit.cancellation());
  }

  private static void run(double startedAt) {
    double previous = startedAt;
    do {
      try {
        Limit.after(TICK).sleep();
        double now = Clock.now();
        double late = now - previous - TICK;
        previous = now;
        if (late >= BLOCKED_SECONDS_MIN) {
          WATCHED.replaceAll((connection, limit) -> postpone(limit, late, now));
        }

        WATCHED.forEach((connection, limit) -> {
          boolean isReached = now >= limit.time() || limit.isCancelled();
          if (isReached && WATCHED.remove(connection, limit)) {
            connection.close();
          }
        });

        // After a pause, responses may be waiting unread.
        if (late < BLOCKED_SECONDS_MIN) {
          POLLED.forEach(Runnable::run);
        }
      } catch (OutOfMemoryError e) {
        // All time limits depend on this thread, and the application may recover.
      }
      RUNNING.set(false);
    } while (!(WATCHED.isEmpty() && POLLED.isEmpty()) && RUNNING.compareAndSet(false, true));
  }
}
