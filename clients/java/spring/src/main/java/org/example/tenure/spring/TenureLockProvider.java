package org.example.tenure.spring;

import java.time.Instant;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.example.tenure.Held;
import org.example.tenure.KeyValue;
import org.example.tenure.Tenure;

/**
 * ShedLock's locks. A task needs both a lock and the key of the same name. The lock protects it
 * beyond {@code lockAtMostFor}, and the key until then, even if the lock is lost.
 *
 * <p>A client that shuts down interrupts the tasks that outlast its grace period.
 */
public final class TenureLockProvider implements ExtensibleLockProvider {
  /** A way to resume a task sooner, at the risk of overlapping runs. */
  public enum Option {
    /** Frees a task when its session ends, without waiting for {@code lockAtMostFor}. */
    QUICK_TAKEOVER,
    /** Frees a task at {@code lockAtMostFor}, even if it still runs. */
    ENFORCE_AT_MOST_FOR
  }

  private final Tenure tenure;
  private final String prefix;
  private final Set<Option> options;

  /** A run stays here after its grant has ended, so that its task never sees a later token. */
  private final Set<TaskRun> runs = ConcurrentHashMap.newKeySet();

  /** Creates a provider whose locks and keys start with {@code prefix}. */
  public TenureLockProvider(Tenure tenure, String prefix) {
    this(tenure, prefix, Set.of());
  }

  public TenureLockProvider(Tenure tenure, String prefix, Set<Option> options) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
    this.prefix = Objects.requireNonNull(prefix, "prefix");
    this.options = Set.copyOf(options);
  }

  /**
   * Returns the grant of a running task, for its fencing token and for checks. Do not close it.
   *
   * @throws IllegalStateException if no task with this name runs in this application, or if several
   *     do and none of them on this thread
   */
  public Held held(String task) {
    List<TaskRun> named = runsOf(prefix + task);
    return named.stream()
        .filter(run -> named.size() == 1 || run.isOnThisThread())
        .map(run -> run.held)
        .findAny()
        .orElseThrow(() ->
            new IllegalStateException(
                "task "
                    + task
                    + " is not running here; call held() from its @SchedulerLock method"));
  }

  /** Tries once to start a task. Throws {@code TenureException} during an outage. */
  @Override
  public Optional<SimpleLock> lock(LockConfiguration task) {
    // Read the clock first: a call that an outage delays must not repeat the run of its trigger.
    Instant triggered = ClockProvider.now();
    String name = prefix + task.getName();
    Optional<KeyValue> previous = tenure.kv().get(name);
    if (!runsOf(name).stream().allMatch(TaskRun::expireIfDue)
        || (previous.isPresent() && TaskKey.lockedUntil(previous.get()).isAfter(triggered))) {
      return Optional.empty();
    }

    long revision = previous.map(KeyValue::modRevision).orElse(0L);
    return tenure.lock(name).tryAcquire().flatMap(held -> start(task, held, revision));
  }

  private Optional<SimpleLock> start(LockConfiguration task, Held held, long revision) {
    held.markManaged();
    var run = new TaskRun(task, held, new TaskKey(tenure.kv(), held), options);
    if (!run.start(revision)) {
      return Optional.empty();
    }

    runs.removeIf(earlier -> earlier.isAbandoned(held.name()));
    runs.add(run);
    return Optional.of(new TaskLock(task, run));
  }

  private List<TaskRun> runsOf(String name) {
    return runs.stream().filter(run -> run.held.name().equals(name)).toList();
  }

  private final class TaskLock extends AbstractSimpleLock {
    private final TaskRun run;

    TaskLock(LockConfiguration task, TaskRun run) {
      super(task);
      this.run = run;
    }

    @Override
    protected void doUnlock() {
      runs.remove(run);
      run.finish();
    }

    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration extended) {
      return run.extend(extended) ? Optional.of(new TaskLock(extended, run)) : Optional.empty();
    }
  }
}
