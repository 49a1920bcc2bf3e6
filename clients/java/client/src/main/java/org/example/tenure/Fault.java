package org.example.tenure;

import java.util.Map;
import java.util.Set;
import java.util.regex.Pattern;
import org.jspecify.annotations.Nullable;

/** The failure of one attempt, with the next step that it calls for. Applications never see it. */
final class Fault extends RuntimeException {
  private static final long serialVersionUID = 1;
  static final int INVALID_ARGUMENT = 3;
  private static final int PERMISSION_DENIED = 7;
  static final int UNIMPLEMENTED = 12;
  static final int UNAUTHENTICATED = 16;

  /** CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, ABORTED, INTERNAL and UNAVAILABLE. */
  private static final Set<Long> CODES_INTERRUPTED = Set.of(1L, 2L, 4L, 10L, 13L, 14L);

  private static final Set<String> REASONS_NOT_SERVED =
      Set.of("NO_LEADER", "NO_QUORUM", "OVERLOADED", "NOT_SERVING");
  private static final Pattern TEXTS_NOT_SERVED =
      Pattern.compile("etcdserver: (no leader|too many requests|rpc not supported for learner)");
  private static final Pattern TEXTS_LOGIN =
      Pattern.compile("etcdserver: (user name is empty|revision of auth store is old)");
  private static final Map<String, Kind> HINTS =
      Map.of(
          "here", Kind.HERE, "elsewhere", Kind.ELSEWHERE, "login", Kind.LOGIN, "never", Kind.NEVER);

  /** The server's retry hints, a rejected handshake, and a member of another cluster. */
  enum Kind {
    HERE,
    ELSEWHERE,
    LOGIN,
    NEVER,
    UNTRUSTED,
    FOREIGN
  }

  final Kind kind;
  final boolean mayBeExecuted;
  final String text;
  final String reason;

  /** The member's cluster, if it has refused the attempt because that was meant for another. */
  transient @Nullable OtherCluster otherCluster;

  private boolean isDenial;
  private long code;

  Fault(Kind kind, boolean mayBeExecuted, String text) {
    this(kind, mayBeExecuted, text, "");
  }

  Fault(Kind kind, boolean mayBeExecuted, String text, String reason) {
    super(text, null, false, false);
    this.kind = kind;
    this.mayBeExecuted = mayBeExecuted;
    this.text = text;
    this.reason = reason;
  }

  static Fault ofError(Json error, Json headers) {
    return classify(error, headers)
        .withCode(codeOf(error))
        .deniedIf(codeOf(error) == PERMISSION_DENIED);
  }

  /** Classifies a gRPC status by its hints, or else by the fallback for proxies and etcd. */
  private static Fault classify(Json error, Json headers) {
    String text = error.text("message");
    String reason = error.first("details").text("reason");
    Json hints = error.has("tenure-retry") ? error : headers;
    Kind hint = HINTS.get(hints.text("tenure-retry"));
    if (hint != null) {
      return new Fault(hint, !hints.text("tenure-executed").equals("no"), text, reason);
    }

    long code = codeOf(error);
    if (code == UNAUTHENTICATED || TEXTS_LOGIN.matcher(text).matches()) {
      return new Fault(Kind.LOGIN, false, text, reason);
    }
    if (REASONS_NOT_SERVED.contains(reason) || TEXTS_NOT_SERVED.matcher(text).matches()) {
      return new Fault(Kind.ELSEWHERE, false, text, reason);
    }
    return new Fault(
        CODES_INTERRUPTED.contains(code) ? Kind.ELSEWHERE : Kind.NEVER, true, text, reason);
  }

  /** Classifies a response that no member has written. */
  static Fault ofPage(int status, String body) {
    String excerpt =
        body.substring(0, Math.min(body.length(), 300)).replaceAll("(<[^>]*>|\\s)+", " ").trim();
    String text = "unexpected response with HTTP status " + status + ": " + excerpt;
    if (status == 401) {
      return new Fault(Kind.LOGIN, false, text);
    }

    boolean isFinal = status >= 300 && status < 500 && status != 408 && status != 429;
    return new Fault(isFinal ? Kind.NEVER : Kind.ELSEWHERE, true, text).deniedIf(status == 403);
  }

  /** Returns the gRPC code of an error, or 0. */
  static long codeOf(Json error) {
    long code = error.number(error.has("code") ? "code" : "grpc_code");
    return code <= UNAUTHENTICATED ? code : 0;
  }

  /** Returns whether a retry at the same member would fail in the same way. */
  boolean isRejection() {
    return kind == Kind.UNTRUSTED || kind == Kind.FOREIGN;
  }

  /** Sets {@link RefusedException#isDenial}, and returns this fault. */
  Fault deniedIf(boolean condition) {
    isDenial = condition;
    return this;
  }

  /** Sets {@link RefusedException#code}, and returns this fault. */
  Fault withCode(long grpcCode) {
    code = grpcCode;
    return this;
  }

  RefusedException refusal() {
    return reason.equals("STALE_TOKEN")
        ? new StaleException(text)
        : new RefusedException(text, reason, isDenial, code);
  }
}
