package org.example.tenure.spring;

import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import org.example.tenure.Held;
import org.jspecify.annotations.Nullable;

/**
 * A reentrant lock that belongs to a thread. The threads of one registry queue locally, and only
 * the first of them queues in the cluster.
 *
 * <p>After a loss, locking again and the last {@link #unlock} throw {@code LostException}.
 */
public class TenureLock implements Lock {
  /** The grants that the current thread holds through any registry. */
  private static final ThreadLocal<Set<Held>> OWNED = ThreadLocal.withInitial(HashSet::new);

  /** The state that all handles of one name share. */
  static final class State {
    private final ReentrantLock local = new ReentrantLock(true);

    /** The number of holds and attempts. It changes only within the map's atomic updates. */
    private int uses;

    /** The grant, which only the owner of {@code local} accesses. */
    private @Nullable Held held;
  }

  private interface LocalStep<E extends Exception> {
    boolean lock(ReentrantLock local) throws E;
  }

  private interface RemoteStep<E extends Exception> {
    Optional<Held> acquire() throws E;
  }

  private final String name;
  private final org.example.tenure.Lock remote;
  private final ConcurrentMap<String, State> inUse;

  TenureLock(org.example.tenure.Lock remote, String name, ConcurrentMap<String, State> inUse) {
    this.name = name;
    this.remote = remote;
    this.inUse = inUse;
  }

  /** Returns the calling thread's grant, for checks and guarded keys. Do not close it. */
  public Held held() {
    return Objects.requireNonNull(owned().held);
  }

  /** Returns the fencing token of the calling thread's grant. */
  public long token() {
    return held().token();
  }

  @Override
  public void lock() {
    boolean interrupted = false;
    try {
      while (true) {
        try {
          lockInterruptibly();
          return;
        } catch (InterruptedException e) {
          interrupted = true;
        }
      }
    } finally {
      if (interrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    enter(
        local -> {
          local.lockInterruptibly();
          return true;
        },
        () -> Optional.of(remote.acquire()));
  }

  @Override
  public boolean tryLock() {
    return enter(ReentrantLock::tryLock, remote::tryAcquire);
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    long start = System.nanoTime();
    return enter(
        local -> local.tryLock(time, unit),
        () -> {
          long left = Math.max(0, unit.toNanos(time)) - (System.nanoTime() - start);
          return left > 0 ? remote.tryAcquire(Duration.ofNanos(left)) : remote.tryAcquire();
        });
  }

  @Override
  public void unlock() {
    State state = owned();
    try {
      if (state.local.getHoldCount() == 1) {
        Held held = held();
        state.held = null;
        OWNED.get().remove(held);
        held.close();
      }
    } finally {
      state.local.unlock();
      endUse();
    }
  }

  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("Tenure's locks have no conditions");
  }

  TenureLock withLockDelay(Duration delay) {
    return new TenureLock(remote.lockDelay(delay), name, inUse);
  }

  /** Does the same as {@link Held#commitCheck} for the locks that the current thread holds. */
  static Runnable commitCheck() {
    List<Held> lost = OWNED.get().stream().filter(held -> held.remaining().isZero()).toList();
    return () ->
        OWNED.get().stream().filter(held -> !lost.contains(held)).forEach(TenureLock::checkNotLost);
  }

  /** Does the same as {@link Held#check}, but passes while the client is merely closing. */
  static void checkNotLost(Held held) {
    if (held.remaining().isZero()) {
      held.check();
    }
  }

  /** Takes the local lock and the grant, or neither. */
  private <E extends Exception> boolean enter(LocalStep<E> localStep, RemoteStep<E> remoteStep)
      throws E {
    State state = beginUse();
    boolean locked = false;
    boolean granted = false;
    try {
      locked = localStep.lock(state.local);
      if (!locked) {
        return false;
      }

      if (state.held == null) {
        Optional<Held> grant = remoteStep.acquire();
        grant.ifPresent(Held::markManaged);
        grant.ifPresent(OWNED.get()::add);
        state.held = grant.orElse(null);
      } else {
        // LockRegistryLeaderInitiator unlocks after an exception, but never after `false`.
        checkNotLost(state.held);
      }
      granted = state.held != null;
      return granted;
    } finally {
      if (!granted) {
        if (locked) {
          state.local.unlock();
        }
        endUse();
      }
    }
  }

  private State beginUse() {
    return inUse.compute(
        name,
        (key, existing) -> {
          State state = existing == null ? new State() : existing;
          state.uses++;
          return state;
        });
  }

  private void endUse() {
    inUse.computeIfPresent(name, (key, state) -> --state.uses == 0 ? null : state);
  }

  private State owned() {
    State state = inUse.get(name);
    if (state == null || !state.local.isHeldByCurrentThread()) {
      throw new IllegalMonitorStateException("this thread does not hold lock " + name);
    }
    return state;
  }
}
