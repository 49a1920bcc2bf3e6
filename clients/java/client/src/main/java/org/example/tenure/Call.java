package org.example.tenure;

import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/** A request, the rules for its retries, and what became of them. By default it is idempotent. */
final class Call {
  final String path;
  final String body;
  boolean isIdempotent = true;
  boolean isUrgent;
  boolean isStateless;
  @Nullable Timeline timeline;
  @Nullable Consumer<Json> listener;
  double silenceMax;

  /** The call may wait for a grant, so its duration says nothing about the member. */
  boolean mayWait;

  /** An older member lacks the method, so HTTP status 404 is a refusal and not an outage. */
  boolean mayBeUnknown;

  /** The time just before the successful attempt was sent, or else the last one. */
  double sentAt;

  /** An attempt has failed or was abandoned, and may have been executed or may still be. */
  boolean isInDoubt;

  Call(String path, Json body) {
    this(path, body.toString());
  }

  private Call(String path, String body) {
    this.path = path;
    this.body = body;
  }

  /** Returns a copy of an idempotent call, for attempts beside one that is still open. */
  Call repetition() {
    Call copy = new Call(path, body);
    copy.isStateless = isStateless;
    copy.timeline = timeline;
    copy.mayWait = mayWait;
    copy.isInDoubt = true;
    return copy;
  }

  /** Repeats the call only after attempts that certainly had no effect. */
  Call atMostOnce() {
    isIdempotent = false;
    return this;
  }

  /** Bypasses the limit on concurrent calls, and works after the client was closed. */
  Call urgent() {
    isUrgent = true;
    return this;
  }

  /** Allows repeating the call in a new timeline. */
  Call stateless() {
    isStateless = true;
    return this;
  }

  /** Keeps the call from any other timeline. */
  Call within(Timeline timeline) {
    this.timeline = timeline;
    return this;
  }

  /** Expects a stream, which fails after so many seconds without a message. */
  Call streaming(double silenceMax, Consumer<Json> listener) {
    this.silenceMax = silenceMax;
    this.listener = listener;
    return urgent();
  }
}
