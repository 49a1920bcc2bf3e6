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
   * they were added. Their exceptions are logged.
   */
  public interface Listener {
    /**
     * Starts the leader's work, and returns. The loss of the term interrupts this call. The latch
     * releases the term.
     *
     * <p>An exception ends the term as failed, and the latch stands again after a pause. Work that
     * fails later does the same with {@link Held#fail}.
     */
    void onElected(Held term) throws Exception;

    /**
     * Stops the leader's work, after a loss, a failure, a request to hand over, or a close. Follows
     * each call of {@link #onElected}. The term is not resigned before this returns.
     */
    void onEnded(Held term) throws Exception;

    /**
     * Reports each new {@link LeaderLatch#failure}, except a full quota or queue, or a second
     * cluster among the endpoints.
     */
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
  private volatile @Nullable Thread listenerThread;

  // The monitor guards these. Each start has its own campaign, so that it revives no earlier one.
  private @Nullable Campaign campaign;
  private boolean isStarted;
  private CompletableFuture<Void> ended = CompletableFuture.completedFuture(null);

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
    if (isStarted) {
      throw new IllegalStateException(
          "the latch of " + claim.subject() + " is already started; add listeners before that");
    }

    listeners.add(listener);
    return this;
  }

  /**
   * Starts to campaign, unless the latch is started, and returns at once. It outlasts outages, also
   * one at the start. A latch that was closed or has given up can be started again.
   */
  public synchronized void start() {
    if (holder.hasLeftElections) {
      throw new IllegalStateException(Cluster.CLOSED);
    }
    if (isStarted) {
      return;
    }

    if (campaign != null) {
      campaign.stop();
    }
    Campaign next = new Campaign(holder, election, claim, this::announce);
    campaign = next;
    isStarted = true;

    // The listeners of an earlier start may still be running.
    CompletableFuture<Void> previous = ended;
    ended =
        Threads.run(() -> {
          Limit.after(Clock.NEVER).awaitDone(previous);
          run(next);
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
    return Optional.ofNullable(term).filter(held -> !holder.hasLeftElections && held.isValid());
  }

  /**
   * Returns the error that keeps the latch from standing, other than an outage. After a missing
   * permission, a full quota or queue, or a second cluster among the endpoints, the latch keeps
   * trying, and the error clears when it stands. It gives up at an invalid request, or at a login
   * or TLS settings that have never worked.
   */
  public synchronized Optional<RuntimeException> failure() {
    return Optional.ofNullable(campaign == null ? null : campaign.failure);
  }

  /** Does the same as {@link #close(Duration)}, and waits up to the client's timeout. */
  @Override
  public void close() {
    close(Clock.duration(holder.cluster.timeout));
  }

  /**
   * Withdraws the candidate, or tells the listeners and then resigns. After this time, at an
   * interrupt, or if a listener calls it or exits the JVM, it returns and continues in the
   * background.
   */
  public void close(Duration wait) {
    double seconds = Arguments.seconds("the wait limit", wait);
    CompletableFuture<Void> ending;
    synchronized (this) {
      if (campaign != null) {
        campaign.stop();
      }
      isStarted = false;
      Optional.ofNullable(term).ifPresent(held -> held.acquisition.reportStopping());
      term = null;
      ending = ended;
    }
    news.release();

    Limit limit = Limit.after(seconds).interruptibly().or(this::isCalledByListener);
    if (seconds > 0 && !limit.awaitDone(ending) && !isCalledByListener()) {
      Log.warning("the latch of " + claim.subject() + " continues to close in the background");
    }
  }

  /** Returns whether a listener waits for the caller, directly or in System.exit. */
  private boolean isCalledByListener() {
    Thread thread = listenerThread;
    return thread != null && (thread.equals(Thread.currentThread()) || Threads.isExiting(thread));
  }

  private void run(Campaign current) {
    while (!current.isStopped()) {
      try {
        current.run(held -> serve(held, current::isStopped));
      } catch (InterruptedException e) {
        // The thread is the library's, so an interrupt is not a request to stop.
        Log.debug("ignoring an interrupt of the latch of " + claim.subject());
      } catch (RuntimeException e) {
        giveUp(current, e);
        return;
      }
    }
  }

  /** Returns when the term is over and the listeners know it. The caller then resigns. */
  private void serve(Held held, BooleanSupplier isStopped) {
    // A request to hand over can be cancelled, but an end that has begun is final.
    AtomicBoolean isHandingOver = new AtomicBoolean();
    held.onReleaseRequested(successor -> {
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
        tell(() -> startWork(listener, held, life));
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

  private static void startWork(Listener listener, Held held, Limit life) throws Exception {
    try {
      listener.onElected(held);
    } catch (Exception | Error e) {
      if (!life.isReached()) {
        held.fail(e);
      }
      throw e;
    }
  }

  private void giveUp(Campaign current, RuntimeException error) {
    synchronized (this) {
      if (current.isStopped()) {
        return;
      }
      isStarted = false;
      current.failure = error;
    }

    Log.error("no longer campaigning in " + claim.subject() + ": " + error.getMessage(), error);
    announce(error);
  }

  private void announce(RuntimeException error) {
    // Applications may exit in this listener, which would not help a full or split cluster.
    if (!(error instanceof RefusedException refusal && refusal.concernsAllClients())) {
      listeners.forEach(listener -> tell(() -> listener.onFailed(error)));
    }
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
