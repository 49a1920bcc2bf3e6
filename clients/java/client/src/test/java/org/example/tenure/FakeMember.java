package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;

/** An HTTP server that gives scripted errors, and otherwise succeeds. */
final class FakeMember implements AutoCloseable {
  record Reply(int status, Map<String, String> headers, String body) {}

  final BlockingQueue<Reply> script = new LinkedBlockingQueue<>();

  /** The responses of some methods by their path, without the header. */
  final Map<String, Json> bodies = new ConcurrentHashMap<>();

  final Set<String> paths = ConcurrentHashMap.newKeySet();
  final AtomicInteger calls = new AtomicInteger();
  final AtomicInteger logins = new AtomicInteger();
  final AtomicInteger probes = new AtomicInteger();
  volatile int probeStatus = 200;
  volatile int unreadyProbes;
  volatile int leaderMillis;
  volatile Runnable beforeProbeReply = () -> {};
  volatile Json header = Json.of("cluster_id", 10).with("revision", 5);
  volatile String host = "";
  volatile Runnable beforeReply = () -> {};

  /** If set, requests for any other cluster are refused with this metadata. */
  volatile Json otherCluster;

  private final HttpServer server;

  FakeMember() throws IOException {
    server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
    server.createContext("/", this::serve);
    server.createContext("/v1/members/probe", this::serveProbe);
    server.setExecutor(Threads::start);
    server.start();
  }

  int port() {
    return server.getAddress().getPort();
  }

  String endpoint() {
    return "127.0.0.1:" + port();
  }

  private void serve(HttpExchange exchange) throws IOException {
    try (exchange) {
      String path = exchange.getRequestURI().getPath();
      paths.add(path);
      boolean isLogin = path.endsWith("authenticate");
      (isLogin ? logins : calls).incrementAndGet();
      host = exchange.getRequestHeaders().getFirst("Host");
      beforeReply.run();
      if (refuses(exchange)) {
        return;
      }

      Json body = bodies.getOrDefault(path, Json.of("token", "t")).copy().with("header", header);
      Reply reply =
          isLogin || script.isEmpty()
              ? new Reply(body.has("error") ? 503 : 200, Map.of(), body + "\n")
              : script.remove();
      reply.headers.forEach(exchange.getResponseHeaders()::add);
      exchange.sendResponseHeaders(reply.status, 0);
      exchange.getResponseBody().write(reply.body.getBytes(UTF_8));
    }
  }

  private void serveProbe(HttpExchange exchange) throws IOException {
    try (exchange) {
      boolean isReady = probes.incrementAndGet() > unreadyProbes;
      beforeProbeReply.run();
      if (refuses(exchange)) {
        return;
      }

      Json body = Json.of("ready", isReady).with("leader_round_trip_us", leaderMillis * 1000);
      exchange.sendResponseHeaders(probeStatus, 0);
      exchange.getResponseBody().write(body.toString().getBytes(UTF_8));
    }
  }

  private boolean refuses(HttpExchange exchange) throws IOException {
    Json metadata = otherCluster;
    String pinned = exchange.getRequestHeaders().getFirst("Grpc-Metadata-Tenure-Cluster-Id");
    if (metadata == null || metadata.text("cluster_id").equals(pinned)) {
      return false;
    }

    Json details = Json.of("reason", "CLUSTER_CHANGED").with("metadata", metadata);
    Json error = Json.of("code", 9).with("details", List.of(details));
    exchange.sendResponseHeaders(400, 0);
    exchange.getResponseBody().write(error.toString().getBytes(UTF_8));
    return true;
  }

  @Override
  public void close() {
    server.stop(0);
  }
}
