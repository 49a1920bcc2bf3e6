package org.example.tenure;

import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * A grant: a lock, permits or a term. Any thread may use it. Close it when the work has stopped.
 */
public final class Held implements AutoCloseable {
  final Acquisition acquisition;
  private final long token;
  private final String guard;
  private final AtomicBoolean isReleased = new AtomicBoolean();
  private volatile boolean wasLost;

  Held(Acquisition acquisition, long token, String guard) {
    this.acquisition = acquisition;
    this.token = token;
    this.guard = guard;
  }

  /** Returns the name of the lock or election. */
  public String name() {
    return acquisition.claim.name();
  }

  /** Returns the fencing token, which grows with each grant of the same lock or election. */
  public long token() {
    return token;
  }

  /** Returns the text for {@link Keys#guarded} or the {@code Tenure-Guard} header. */
  public String guard() {
    return guard;
  }

  /** Returns keys whose calls throw {@link StaleException} once the grant has ended. */
  public Keys kv() {
    return new Keys(acquisition.session.cluster, Guard.parse(guard), acquisition.session.timeline);
  }

  /** Returns how long the grant may be relied on without another renewal. */
  public Duration remaining() {
    return Clock.duration(acquisition.remaining());
  }

  /** Returns whether the grant may be relied on. Sends no request. Once false, it stays false. */
  public boolean isValid() {
    return acquisition.remaining() > 0;
  }

  /** Throws {@link LostException} unless the grant {@linkplain #isValid is valid}. */
  public void check() {
    acquisition.check();
  }

  /**
   * Calls the listener with the reason, on its own thread, if the grant is lost before its release.
   */
  public void onLost(Consumer<String> listener) {
    acquisition.onLost(Objects.requireNonNull(listener, "listener"));
  }

  /**
   * Calls the listener, on its own thread, with the reason of a request to release a lock, or with
   * the successor to which a term should be handed over. A pending request counts.
   */
  public void onReleaseRequested(Consumer<String> listener) {
    acquisition.onReleaseRequested(Objects.requireNonNull(listener, "listener"));
  }

  /** Returns whether a request to release or hand over is pending. */
  public boolean isReleaseRequested() {
    return acquisition.isReleaseRequested();
  }

  /**
   * Releases the grant, also on an interrupted thread. After 3 s without a confirmation, it returns
   * and continues in the background.
   *
   * @return false if the grant had been lost or released
   */
  public boolean release() {
    if (isReleased.getAndSet(true)) {
      return false;
    }
    wasLost =
        !acquisition.end(
            Limit.after(Math.min(acquisition.session.cluster.timeout, Cluster.ATTEMPT_SECONDS)));
    return !wasLost;
  }

  /**
   * Releases the grant, unless that has been done, and throws {@link LostException} if it had been
   * lost.
   */
  @Override
  public void close() {
    if (!isReleased.get() && !release() && wasLost) {
      throw acquisition.lost();
    }
  }

  @Override
  public String toString() {
    return acquisition.claim.subject() + " with token " + token;
  }

  boolean wasLost() {
    return wasLost;
  }
}
