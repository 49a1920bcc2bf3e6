package org.example.tenure;

import java.net.InetAddress;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.atomic.AtomicLong;
import org.jspecify.annotations.Nullable;

/** One address of an endpoint, with its idle connections. */
final class Member {
  private static final int IDLE_CONNECTIONS_MAX = 64;

  /** Below the idle timeouts of common proxies. */
  private static final double IDLE_SECONDS_MAX = 20;

  private static final double VERIFY_AFTER_SECONDS = 0.02;

  final Endpoint endpoint;
  final InetAddress address;

  /** The successful calls since the client moved here. */
  final AtomicLong successes = new AtomicLong();

  volatile double answeredAt = -Clock.NEVER;

  /** The time at which it last did not respond, while another member did. */
  volatile double silentAt = -Clock.NEVER;

  /** The time at which the client last left it after a failure or silence. */
  volatile double failedAt = -Clock.NEVER;

  /** It has refused the pinned cluster ID, and has not been found harmless since. */
  volatile boolean isSuspect;

  private final Deque<Connection> idle = new ArrayDeque<>();
  private boolean isRetired;

  Member(Endpoint endpoint, InetAddress address) {
    this.endpoint = endpoint;
    this.address = address;
  }

  /** Returns an idle or new connection. A call that cannot be repeated needs a verified one. */
  Connection take(boolean verified) {
    for (Connection connection = poll(); connection != null; connection = poll()) {
      if (!verified
          || connection.idleSeconds() < VERIFY_AFTER_SECONDS
          || connection.isStillOpen()) {
        return connection;
      }
      connection.close();
    }
    return new Connection();
  }

  synchronized void giveBack(Connection connection) {
    if (isRetired || idle.size() >= IDLE_CONNECTIONS_MAX) {
      connection.close();
    } else {
      idle.addFirst(connection);
    }
  }

  synchronized void disconnect() {
    idle.forEach(Connection::close);
    idle.clear();
  }

  /** Keeps no idle connections from now on. */
  synchronized void retire() {
    isRetired = true;
    disconnect();
  }

  @Override
  public String toString() {
    return endpoint + (endpoint.isAddress() ? "" : " (" + address.getHostAddress() + ")");
  }

  private synchronized @Nullable Connection poll() {
    while (!idle.isEmpty() && idle.getLast().idleSeconds() > IDLE_SECONDS_MAX) {
      idle.removeLast().close();
    }
    return idle.pollFirst();
  }
}
