package org.example.tenure.spring;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.time.format.DateTimeParseException;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentMap;
import java.util.concurrent.TimeUnit;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.example.tenure.Held;
import org.example.tenure.KeyValue;
import org.example.tenure.Tenure;

/**
 * ShedLock's locks. A task holds its lock until it returns or its session ends, even beyond {@code
 * lockAtMostFor}. A key with the lock's name stores the end of {@code lockAtLeastFor}.
 */
public final class TenureLockProvider implements ExtensibleLockProvider {
  private static final System.Logger LOG = System.getLogger(TenureLockProvider.class.getName());

  private final Tenure tenure;
  private final String prefix;

  /** The grants by task. A lost one stays until its task ends, so it never sees a later token. */
  private final ConcurrentMap<String, Held> running = new ConcurrentHashMap<>();

  /** Creates a provider whose locks and keys start with {@code prefix}. */
  public TenureLockProvider(Tenure tenure, String prefix) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
    this.prefix = Objects.requireNonNull(prefix, "prefix");
  }

  /**
   * Returns the grant of a running task, for its fencing token and for checks. Do not close it.
   *
   * @throws IllegalStateException if no task with this name runs in this application
   */
  public Held held(String task) {
    Held held = running.get(task);
    if (held == null) {
      throw new IllegalStateException(
          "task " + task + " is not running; call held() from its @SchedulerLock method");
    }
    return held;
  }

  /** Tries once to start a task. Throws {@code TenureException} during an outage. */
  @Override
  public Optional<SimpleLock> lock(LockConfiguration task) {
    // Read the clock first: a call that an outage delays must not repeat the run of its trigger.
    Instant triggered = ClockProvider.now();
    String name = prefix + task.getName();
    Optional<KeyValue> previous = tenure.kv().get(name);
    if (running.containsKey(task.getName())
        || (previous.isPresent() && lockedUntil(previous.get()).isAfter(triggered))) {
      return Optional.empty();
    }

    long revision = previous.map(KeyValue::modRevision).orElse(0L);
    return tenure.lock(name).tryAcquire().flatMap(held -> start(task, held, revision));
  }

  /** Records the run, unless another has started since {@code revision}, or releases the lock. */
  private Optional<SimpleLock> start(LockConfiguration task, Held held, long revision) {
    boolean started = false;
    try {
      if (held.kv().replace(held.name(), revision, task.getLockAtLeastUntil().toString())) {
        held.check();
        started = running.putIfAbsent(task.getName(), held) == null;
      }
    } finally {
      if (!started) {
        held.release();
      }
    }
    return started ? Optional.of(new TaskLock(task, held)) : Optional.empty();
  }

  private static Instant lockedUntil(KeyValue entry) {
    try {
      return Instant.parse(entry.value());
    } catch (DateTimeParseException e) {
      throw new IllegalStateException(
          "the value of key " + entry.key() + " is not a time; delete it or use another prefix", e);
    }
  }

  private final class TaskLock extends AbstractSimpleLock {
    private final Held held;
    private final CompletableFuture<Boolean> overdue = new CompletableFuture<>();

    @SuppressWarnings("FutureReturnValueIgnored") // The callback only logs.
    TaskLock(LockConfiguration task, Held held) {
      super(task);
      this.held = held;

      Duration limit = task.getLockAtMostFor();
      overdue
          .completeOnTimeout(true, TimeUnit.MILLISECONDS.convert(limit), TimeUnit.MILLISECONDS)
          .thenRun(
              () ->
                  LOG.log(
                      Level.WARNING,
                      "task {0} exceeds lockAtMostFor ({1}); it keeps lock {2} until it returns",
                      task.getName(),
                      limit,
                      held.name()));
    }

    @Override
    protected void doUnlock() {
      overdue.cancel(false);
      running.remove(lockConfiguration.getName(), held);

      // ShedLock unlocks in a finally block, where an exception would hide that of the task.
      if (!held.release()) {
        LOG.log(Level.ERROR, "lock {0} was lost while its task was running", held.name());
      }
    }

    /** Throws after a loss. An empty result would make ShedLock refuse the final unlock. */
    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration extended) {
      held.check();
      held.kv().put(held.name(), extended.getLockAtLeastUntil().toString());

      overdue.cancel(false);
      return Optional.of(new TaskLock(extended, held));
    }
  }
}
