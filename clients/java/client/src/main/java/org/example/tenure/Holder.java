package org.example.tenure;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Predicate;
import org.jspecify.annotations.Nullable;

/**
 * The side of a client that holds grants: its current session, and the code that runs under them.
 */
final class Holder {
  /** The grants of all clients under which the current thread runs. */
  private static final ThreadLocal<Deque<Acquisition>> ENCLOSING =
      ThreadLocal.withInitial(ArrayDeque::new);

  final Cluster cluster;
  final List<Campaign> campaigns = new CopyOnWriteArrayList<>();
  final Lines lines = new Lines();
  private final long ttl;

  private final ReentrantLock opening = new ReentrantLock();

  /** The current session, and the lost ones under whose grants code may still run. */
  private final List<Session> sessions = new CopyOnWriteArrayList<>();

  private volatile @Nullable Session session;

  // The steps of the shutdown set these.
  volatile boolean hasLeftElections;
  volatile @Nullable Allowance allowance;
  volatile boolean isClosed;

  Holder(Cluster cluster, long ttl) {
    this.cluster = cluster;
    this.ttl = ttl;
  }

  /** Returns the grants under which the library runs the current thread's code. */
  static List<Acquisition> enclosing() {
    return List.copyOf(ENCLOSING.get());
  }

  /** Returns those of them that belong to one client. */
  static List<Acquisition> enclosing(Cluster cluster) {
    List<Acquisition> grants = new ArrayList<>(0);
    for (Acquisition outer : ENCLOSING.get()) {
      if (outer.session.cluster.equals(cluster)) {
        grants.add(outer);
      }
    }
    return grants;
  }

  /** Returns whether a thread may make a request, which after the close only running work may. */
  boolean admits(Claim claim, Thread thread, double askedAt) {
    if (claim.isTerm()) {
      return !hasLeftElections;
    }

    Allowance limits = allowance;
    Session current = session;
    return (!isClosed && (limits == null || limits.covers(claim, thread, askedAt)))
        || (current != null && current.hasWorkOn(thread));
  }

  /** Returns the session, and opens one if there is none or it is lost. */
  Session session(Limit limit) {
    Session current = session;
    if (current != null && !current.isLost()) {
      return current;
    }

    if (!limit.await(opening::tryLock)) {
      throw new UnavailableException("cannot open a session: no response in time");
    }
    try {
      current = session;
      if (current == null || current.isLost()) {
        current = Session.open(cluster, ttl, limit);
        sessions.removeIf(lost -> !lost.hasRunningCode());
        sessions.add(current);
        session = current;
      }
      return current;
    } finally {
      opening.unlock();
    }
  }

  void checkNotNested(Claim claim) {
    for (Acquisition outer : enclosing(cluster)) {
      if (outer.claim.excludes(claim)) {
        throw new IllegalStateException(
            "this thread already runs under " + claim.subject() + ", which is not reentrant");
      }
    }
  }

  /**
   * Runs code under a grant, interrupts it on a loss, and releases the grant when it has returned.
   */
  <T, E extends Exception> T run(Held held, Computation<T, E> code) throws E, InterruptedException {
    T result;
    boolean isInterruptedByLoss = false;
    try {
      ENCLOSING.get().push(held.acquisition);
      held.acquisition.attach();
      try {
        held.check();
        result = code.call(held);
      } catch (Exception | Error e) {
        // An interrupt is a request to stop, also if the code has wrapped it.
        boolean isInterrupt =
            e instanceof InterruptedException || e.getCause() instanceof InterruptedException;
        if (!isInterrupt
            && !Thread.currentThread().isInterrupted()
            && !held.acquisition.isHandingOver()) {
          held.acquisition.recordFailure(e);
        }
        throw e;
      } finally {
        isInterruptedByLoss = held.acquisition.detach();
        ENCLOSING.get().pop();
        // The code may have consumed an interrupt that also stood for an enclosing grant.
        ENCLOSING.get().forEach(Acquisition::interruptIfDue);
        held.release();
      }
    } catch (Exception e) {
      boolean isCancelled = e instanceof InterruptedException && !isInterruptedByLoss;
      if (!(held.wasLost || isInterruptedByLoss) || isCancelled || e instanceof LostException) {
        throw e;
      }
      LostException lost = held.acquisition.lost();
      lost.initCause(e);
      throw lost;
    }

    if (held.wasLost) {
      throw held.acquisition.lost();
    }
    return result;
  }

  <E extends Exception> void runTask(Held held, Task<E> task) throws E, InterruptedException {
    this.<Boolean, E>run(
        held,
        same -> {
          task.run(held);
          return true;
        });
  }

  List<Acquisition> acquisitions(Predicate<Acquisition> selection) {
    return sessions.stream().flatMap(one -> one.acquisitions().stream()).filter(selection).toList();
  }

  void stop(Predicate<Acquisition> selection) {
    sessions.forEach(one -> one.stop(selection));
  }

  /** Closes the session, including one that a refused waiter is just opening. */
  void closeSession() {
    opening.lock();
    try {
      Session current = session;
      if (current != null) {
        current.close();
      }
    } finally {
      opening.unlock();
    }
  }
}
