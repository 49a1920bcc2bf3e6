package org.example.tenure;

import java.net.InetAddress;
import java.util.ArrayDeque;
import java.util.Deque;
import org.jspecify.annotations.Nullable;

/** One address of an endpoint, with its idle connections. */
final class Member {
  private static final int IDLE_CONNECTIONS_MAX = 64;

  /** Below the idle timeouts of common proxies. */
  private static final double IDLE_SECONDS_MAX = 20;

  private static final double PROBE_AFTER_SECONDS = 0.02;

  final Endpoint endpoint;
  final InetAddress address;
  private final Deque<Connection> idle = new ArrayDeque<>();
  private boolean isRetired;

  Member(Endpoint endpoint, InetAddress address) {
    this.endpoint = endpoint;
    this.address = address;
  }

  /** Returns an idle or new connection. A call that cannot be repeated needs a probed one. */
  Connection take(boolean probed) {
    for (Connection connection = poll(); connection != null; connection = poll()) {
      if (!probed || connection.idleSeconds() < PROBE_AFTER_SECONDS || connection.probe()) {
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

  private synchronized @Nullable Connection poll() {
    while (!idle.isEmpty() && idle.getLast().idleSeconds() > IDLE_SECONDS_MAX) {
      idle.removeLast().close();
    }
    return idle.pollFirst();
  }
}
