package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import org.apache.hc.core5.http.ClassicHttpRequest;
import org.apache.hc.core5.http.io.entity.ByteArrayEntity;
import org.apache.hc.core5.http.message.BasicClassicHttpRequest;
import org.jspecify.annotations.Nullable;

/** Makes one attempt at one member, on the caller's thread. Every failure is a {@link Fault}. */
final class Transport {
  static final double PROBE_SECONDS = 2;

  private static final double LOGIN_SECONDS_MAX = 6;
  private static final Call PROBE = new Call("/v1/members/probe", new Json());

  private record Login(Member member, Timeline timeline) {}

  final Pin pin = new Pin();
  private final Supplier<SSLContext> tls;
  private final @Nullable Json credentials;
  private final Map<Login, CompletableFuture<String>> logins = new HashMap<>();
  private volatile boolean hasLoggedIn;

  Transport(Supplier<SSLContext> tls, @Nullable Json credentials) {
    this.tls = tls;
    this.credentials = credentials;
  }

  /**
   * Sends a call, after a login if needed. A call that cannot be repeated, and a stream, may
   * outlast {@code timeout} up to {@code limit}.
   */
  Json attempt(Member member, Timeline timeline, Call call, Limit timeout, Limit limit) {
    String token = Objects.requireNonNull(timeline.token.get());
    if (token.isEmpty() && credentials != null) {
      token = awaitLogin(new Login(member, timeline), credentials, timeout);
    }

    try {
      return exchange(member, timeline, call, token, timeout, limit);
    } catch (Fault fault) {
      if (fault.kind == Fault.Kind.LOGIN) {
        if (credentials == null) {
          throw new Fault(Fault.Kind.NEVER, false, fault.text + "; set a user", fault.reason)
              .withCode(Fault.UNAUTHENTICATED);
        }
        timeline.token.compareAndSet(token, "");
      }
      throw fault;
    }
  }

  Probe probe(Member member, Timeline timeline, Limit limit) {
    Connection connection = member.take(true);
    boolean isReusable = false;
    try {
      Watchdog.watch(connection, limit);
      connection.open(member.endpoint, member.address, tls);
      Response response = connection.send(encode(member, timeline, PROBE, ""));
      member.answeredAt = Clock.now();

      String body = response.readBody();
      isReusable = response.allowsReuse();
      Json message = Json.parse(body);
      message.texts("replaces").forEach(id -> timeline.replaced.add(Long.parseUnsignedLong(id)));
      return new Probe(response.status, message);
    } catch (IOException | NumberFormatException e) {
      return Probe.UNANSWERED;
    } finally {
      finish(member, connection, isReusable);
    }
  }

  /** Shares one login among concurrent calls. It outlives their limits, as hashing can be slow. */
  private String awaitLogin(Login login, Json user, Limit limit) {
    CompletableFuture<String> token;
    synchronized (logins) {
      logins.values().removeIf(CompletableFuture::isDone);
      token = logins.computeIfAbsent(login, key -> Threads.supply(() -> logIn(key, user)));
    }

    if (!limit.awaitDone(token)) {
      throw new Fault(
          Fault.Kind.ELSEWHERE, false, login.member.endpoint + ": no response to the login");
    }
    return Threads.result(token);
  }

  private String logIn(Login login, Json user) {
    Limit limit = Limit.after(LOGIN_SECONDS_MAX);
    String token;
    try {
      token =
          exchange(
                  login.member,
                  login.timeline,
                  new Call("/v3/auth/authenticate", user),
                  "",
                  limit,
                  limit)
              .text("token");
      hasLoggedIn = true;
    } catch (Fault fault) {
      if (!fault.text.contains("authentication is not enabled")) {
        // The calls that wait for this login have not been sent.
        Fault.Kind kind = fault.kind == Fault.Kind.LOGIN ? Fault.Kind.NEVER : fault.kind;
        Fault unsent = new Fault(kind, false, fault.text, fault.reason).deniedIf(hasLoggedIn);
        unsent.otherCluster = fault.otherCluster;
        throw unsent.withCode(Fault.UNAUTHENTICATED);
      }
      // This is refused once authentication is enabled, which leads to a login.
      token = "authentication-disabled";
    }

    if (!token.matches("[ -~]+")) {
      throw new Fault(Fault.Kind.ELSEWHERE, false, "the login returned no valid token");
    }
    login.timeline.token.set(token);
    return token;
  }

  private Json exchange(
      Member member, Timeline timeline, Call call, String token, Limit timeout, Limit limit) {
    // On a virtual thread, a pending interrupt would close the socket.
    boolean interrupted =
        Thread.currentThread().isInterrupted() && !limit.isCancelled() && Thread.interrupted();
    Connection connection = member.take(!call.isIdempotent);
    boolean isSent = false;
    boolean isReusable = false;
    try {
      Watchdog.watch(connection, timeout);
      connection.open(member.endpoint, member.address, tls);
      if (!call.isIdempotent) {
        Watchdog.watch(connection, limit);
      }

      isSent = true;
      call.sentAt = Clock.now();
      Response response = connection.send(encode(member, timeline, call, token));
      member.answeredAt = Clock.now();
      while (call.listener != null && response.status == 200) {
        Watchdog.watch(connection, limit.atMost(call.silenceMax));
        call.listener.accept(decode(response, response.readLine(), timeline, token));
      }

      String body = response.readBody();
      isReusable = response.allowsReuse();
      if (call.mayBeUnknown && response.status == 404) {
        throw Fault.ofPage(response.status, body).withCode(Fault.UNIMPLEMENTED);
      }
      return decode(response, body, timeline, token);
    } catch (IOException e) {
      if (connection.isRejection(e)) {
        throw new Fault(
            Fault.Kind.UNTRUSTED, false, member.endpoint + ": TLS failed: " + e.getMessage());
      }
      String cause = Watchdog.forget(connection) ? e.toString() : "no response in time";
      if (isSent && timeline.id == 0 && !member.endpoint.isTls()) {
        cause += "; check that this is a client port, and whether it needs TLS";
      }
      throw new Fault(Fault.Kind.ELSEWHERE, isSent, member.endpoint + ": " + cause);
    } finally {
      finish(member, connection, isReusable);
      if (interrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private static void finish(Member member, Connection connection, boolean isReusable) {
    if (Watchdog.forget(connection) && isReusable) {
      member.giveBack(connection);
    } else {
      connection.close();
    }
  }

  private static ClassicHttpRequest encode(
      Member member, Timeline timeline, Call call, String token) {
    byte[] body = call.body.getBytes(UTF_8);
    var request = new BasicClassicHttpRequest("POST", null, null, call.path);
    request.setEntity(new ByteArrayEntity(body, null));
    request.addHeader("Host", member.endpoint);
    request.addHeader("Content-Type", "application/json");
    request.addHeader("Content-Length", body.length);
    // An older member lacks the newest fields.
    request.addHeader("Prefer", "handling=lenient");

    if (timeline.id != 0) {
      request.addHeader("Grpc-Metadata-Tenure-Cluster-Id", Long.toHexString(timeline.id));
    }
    if (!token.isEmpty()) {
      request.addHeader("Authorization", token);
    }
    if (call.listener != null) {
      request.addHeader("Grpc-Metadata-Hasleader", "true");
    }
    return request;
  }

  private Json decode(Response response, String text, Timeline timeline, String token) {
    Json message = Json.parse(text);
    // Every field is optional, so a proxy's JSON page would pass for an empty response.
    if (response.status == 200 && (message.hasObject("header") || message.hasObject("result"))) {
      Json result = message.has("result") ? message.object("result") : message;
      pin.observe(timeline, result.object("header").number("cluster_id"));
      return result;
    }

    Json error = Fault.codeOf(message) > 0 ? message : message.object("error");
    String reason = error.first("details").text("reason");
    if (reason.equals("CLUSTER_CHANGED")) {
      Fault fault = new Fault(Fault.Kind.HERE, false, error.text("message"), reason);
      fault.otherCluster = OtherCluster.of(error);
      throw fault;
    }
    if (Fault.codeOf(error) > 0) {
      throw Fault.ofError(error, response.headers());
    }

    // Once the cluster has been reached, a proxy's page means an outage.
    Fault page = Fault.ofPage(response.status, text);
    boolean mayLogIn = page.kind == Fault.Kind.LOGIN && !token.isEmpty();
    boolean isOutage = timeline.id != 0 && response.status != 413 && !mayLogIn;
    throw isOutage ? new Fault(Fault.Kind.ELSEWHERE, true, page.text) : page;
  }
}
