package org.example.tenure;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import org.jspecify.annotations.Nullable;

/**
 * A candidate that stands for term after term on a thread of the library, from {@link #start} until
 * it or its client is closed. Any thread may use it.
 */
public final class LeaderLatch implements AutoCloseable {
  /**
   * A receiver of the latch's events. Listeners are called one at a time, in the order in which
   * they were added. An exception is logged, and has no other effect.
   */
  public interface Listener {
    /**
     * Starts the leader's work, and returns. The loss of the term interrupts this call. The latch
     * releases the term.
     */
    void onElected(Held term) throws Exception;

    /**
     * Stops the leader's work, after a loss, a request to hand over, or a close. Follows each call
     * of {@link #onElected}. The term is not resigned before this returns.
     */
    void onEnded(Held term) throws Exception;

    /** Reports the error at which the latch has given up; see {@link LeaderLatch#failure}. */
    default void onFailed(RuntimeException error) throws Exception {}
  }

  private interface Event {
    void deliver() throws Exception;
  }

  private final Holder holder;
  private final Election election;
  private final Claim claim;
  private final List<Listener> listeners = new CopyOnWriteArrayList<>();

  /** Has a permit when the current term may have to end. */
  private final Semaphore news = new Semaphore(0);

  private volatile @Nullable Held term;
  private volatile @Nullable RuntimeException failure;
  private volatile @Nullable Thread listenerThread;

  // The monitor guards these. Each start has its own flag, so that it revives no earlier campaign.
  private AtomicBoolean isStarted = new AtomicBoolean();
  private CompletableFuture<Void> campaign = CompletableFuture.completedFuture(null);

  LeaderLatch(Holder holder, Election election, Claim claim) {
    this.holder = holder;
    this.election = election;
    this.claim = claim;
  }

  /**
   * Adds a listener, and returns this latch.
   *
   * @throws IllegalStateException if the latch is started, as the listener might miss a term
   */
  public synchronized LeaderLatch addListener(Listener listener) {
    Objects.requireNonNull(listener, "listener");
    if (isStarted.get()) {
      throw new IllegalStateException(
          "the latch of " + claim.subject() + " is already started; add listeners before that");
    }

    listeners.add(listener);
    return this;
  }

  /**
   * Starts to campaign, unless the latch is started, and returns at once. It outlasts outages, also
   * one at the start. A latch that was closed or has failed can be started again.
   */
  public synchronized void start() {
    if (holder.isClosed()) {
      throw new IllegalStateException(Cluster.CLOSED);
    }
    if (isStarted.get()) {
      return;
    }

    AtomicBoolean isWanted = new AtomicBoolean(true);
    isStarted = isWanted;
    failure = null;

    // The listeners of an earlier start may still be running.
    CompletableFuture<Void> previous = campaign;
    campaign =
        Threads.run(
            () -> {
              Limit.after(Clock.NEVER).awaitDone(previous);
              campaign(isWanted);
            });
  }

  /**
   * Returns whether this candidate leads, by its own deadline. Sends no request, and does not wait
   * for listeners.
   */
  public boolean isLeader() {
    return term().isPresent();
  }

  /** Returns the term, with its token and guard, while this candidate {@link #isLeader leads}. */
  public Optional<Held> term() {
    return Optional.ofNullable(term).filter(held -> !holder.isClosed() && held.isValid());
  }

  /**
   * Returns the error at which the latch has given up since its last start, because a retry would
   * not help. That is usually a {@link RefusedException}, such as for a wrong password.
   */
  public Optional<RuntimeException> failure() {
    return Optional.ofNullable(failure);
  }

  /** Does the same as {@link #close(Duration)}, and waits up to the client's timeout. */
  @Override
  public void close() {
    close(Clock.duration(holder.cluster.timeout));
  }

  /**
   * Withdraws the candidate, or tells the listeners and then resigns. After this time, at an
   * interrupt, or if a listener calls it, it returns and continues in the background.
   */
  public void close(Duration wait) {
    double seconds = Arguments.seconds("the wait limit", wait);
    CompletableFuture<Void> ending;
    synchronized (this) {
      isStarted.set(false);
      term = null;
      ending = campaign;
    }
    news.release();

    // A listener's call would wait for itself.
    boolean waits = seconds > 0 && !Thread.currentThread().equals(listenerThread);
    if (waits && !Limit.after(seconds).interruptibly().awaitDone(ending)) {
      Log.warning("the latch of " + claim.subject() + " continues to close in the background");
    }
  }

  private void campaign(AtomicBoolean isWanted) {
    BooleanSupplier isStopped = () -> !isWanted.get() || holder.isClosed();
    while (!isStopped.getAsBoolean()) {
      try {
        election.run(claim, held -> serve(held, isStopped), isStopped);
      } catch (InterruptedException e) {
        // The thread is the library's, so an interrupt is not a request to stop.
        Log.debug("ignoring an interrupt of the latch of " + claim.subject());
      } catch (RuntimeException e) {
        fail(isWanted, e);
      }
    }
  }

  /** Returns when the term is over and the listeners know it. The caller then resigns. */
  private void serve(Held held, BooleanSupplier isStopped) {
    // A request to hand over can be cancelled, but an end that has begun is final.
    AtomicBoolean isHandingOver = new AtomicBoolean();
    held.onReleaseRequested(
        successor -> {
          isHandingOver.set(true);
          news.release();
        });
    held.onLost(reason -> news.release());

    Limit life = Limit.until(isStopped).or(isHandingOver::get).or(() -> !held.isValid());
    synchronized (this) {
      term = life.isReached() ? null : held;
    }

    // No listener may start work for a term that has ended during an earlier listener.
    List<Listener> elected = new ArrayList<>();
    for (Listener listener : listeners) {
      if (!life.isReached()) {
        elected.add(listener);
        tell(() -> listener.onElected(held));
      }
    }

    while (!life.isReached()) {
      life.await(news::tryAcquire);
    }

    // The interrupt for a loss must not cut the cleanup short.
    term = null;
    held.acquisition.detach();
    elected.forEach(listener -> tell(() -> listener.onEnded(held)));
  }

  private void fail(AtomicBoolean isWanted, RuntimeException error) {
    synchronized (this) {
      if (!isWanted.getAndSet(false)) {
        return;
      }
      failure = error;
    }

    Log.error("no longer campaigning in " + claim.subject() + ": " + error.getMessage(), error);
    listeners.forEach(listener -> tell(() -> listener.onFailed(error)));
  }

  private void tell(Event event) {
    listenerThread = Thread.currentThread();
    try {
      event.deliver();
    } catch (Exception | Error e) {
      Log.error("a listener of " + claim.subject() + " failed", e);
    } finally {
      listenerThread = null;

      // A flag that one listener leaves behind would interrupt the next.
      Thread.interrupted();
    }
  }
}
