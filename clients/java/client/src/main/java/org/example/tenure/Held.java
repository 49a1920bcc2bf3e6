package org.example.tenure;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * A grant: a lock, permits or a term. Any thread may use it. Close it when the work has stopped.
 */
public final class Held implements AutoCloseable {
  final Acquisition acquisition;
  volatile boolean wasLost;
  private final long token;
  private final long epoch;
  private final String guard;
  private final AtomicBoolean isReleased = new AtomicBoolean();

  Held(Acquisition acquisition, long token, long epoch, String guard) {
    this.acquisition = acquisition;
    this.token = token;
    this.epoch = epoch;
    this.guard = guard;
  }

  /**
   * Returns a check to run before committing a transaction that begins now. It throws {@link
   * LostException} if a grant in whose {@code run} or {@code call} this thread is has been lost
   * since, or if the library's interrupt has hit the transaction. Later transactions pass, so that
   * they can record the failure.
   */
  public static Runnable commitCheck() {
    List<Acquisition> grants = Holder.enclosing();
    List<Acquisition> valid = grants.stream().filter(grant -> grant.remaining() > 0).toList();
    List<Acquisition> undisturbed =
        grants.stream().filter(grant -> !grant.hasTakenInterrupt()).toList();
    return () -> {
      valid.forEach(Acquisition::checkNotLost);
      for (Acquisition grant : undisturbed) {
        if (grant.hasTakenInterrupt()) {
          throw grant.lost();
        }
      }
    };
  }

  /** Returns the name of the lock or election. */
  public String name() {
    return acquisition.claim.name();
  }

  /** Returns the fencing token, which grows with each grant of the same lock or election. */
  public long token() {
    return token;
  }

  /**
   * Returns the number of the term: 1 for the election's first one.
   *
   * @throws IllegalStateException if this grant is not a term
   */
  public long epoch() {
    if (!acquisition.claim.isTerm()) {
      throw new IllegalStateException("only a term has an epoch, unlike " + this);
    }
    return epoch;
  }

  /** Returns the text for {@link Keys#guarded} or the {@code Tenure-Guard} header. */
  public String guard() {
    return guard;
  }

  /** Returns keys whose writes throw {@link StaleException} once the grant has ended. */
  public Keys kv() {
    return new Keys(acquisition.session.cluster, Guard.parse(guard), acquisition.session.timeline);
  }

  /**
   * Returns how long the grant may be relied on without another renewal, also after a request to
   * stop.
   */
  public Duration remaining() {
    return Clock.duration(acquisition.remaining());
  }

  /**
   * Returns false if the work should stop, because the grant has ended, the client was closed, or a
   * handover has no {@linkplain #onReleaseRequested listener}. Sends no request. Once false, it
   * stays false.
   */
  public boolean isValid() {
    return acquisition.mayContinue();
  }

  /** Throws {@link LostException} unless the grant {@linkplain #isValid is valid}. */
  public void check() {
    if (!isValid()) {
      throw acquisition.lost();
    }
  }

  /**
   * Calls the listener with the reason, on its own thread, if the grant is lost or the work is
   * asked to stop before the release.
   */
  public void onLost(Consumer<String> listener) {
    acquisition.onLost(Objects.requireNonNull(listener, "listener"));
  }

  /**
   * Calls the listener, on its own thread, with the reason of a request to release a lock, or with
   * the successor to which a term should be handed over. A pending request counts. A term with a
   * listener is not asked to stop by a handover, but is reported if it does not end in time.
   */
  public void onReleaseRequested(Consumer<String> listener) {
    acquisition.onReleaseRequested(Objects.requireNonNull(listener, "listener"));
  }

  /**
   * Returns whether a request to release or hand over is pending. From its first call, the work
   * counts as having a {@linkplain #onReleaseRequested listener}.
   */
  public boolean isReleaseRequested() {
    return acquisition.isReleaseRequested();
  }

  /**
   * Declares that a framework releases this grant when its task returns, so that {@link
   * Tenure#close()} does not leave it to expire.
   */
  public void markManaged() {
    acquisition.isManaged = true;
  }

  /**
   * Reports that a leader's work has failed, where the library cannot see the exception. The rest
   * of the work is asked to stop as after a loss, and the release records the term as failed. Has
   * no effect unless the term {@linkplain #isValid is valid}.
   *
   * @throws IllegalStateException if this grant is not a term
   */
  public void fail(Throwable error) {
    if (!acquisition.claim.isTerm()) {
      throw new IllegalStateException("only a term can fail; release " + this + " instead");
    }
    acquisition.fail(Objects.requireNonNull(error, "error"));
  }

  /**
   * Releases the grant, also on an interrupted thread. After 3 s without a confirmation, it returns
   * and continues in the background.
   *
   * @return false if the grant had been lost or released, or if closing the client has stopped the
   *     work
   */
  public boolean release() {
    if (isReleased.getAndSet(true)) {
      return false;
    }
    wasLost =
        !acquisition.end(
                Limit.after(Math.min(acquisition.session.cluster.timeout, Cluster.ATTEMPT_SECONDS)))
            || acquisition.wasStopped();
    return !wasLost;
  }

  /**
   * Releases the grant, unless that has been done, and throws {@link LostException} if it had been
   * lost, or if closing the client has stopped the work.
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
}
