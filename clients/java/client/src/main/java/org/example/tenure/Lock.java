package org.example.tenure;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/** A lock or semaphore, which is fair and not reentrant. It is immutable: options return a copy. */
public final class Lock {
  static final int PERMITS_MAX = 1_000_000;

  private final Holder holder;
  private final Claim claim;
  private final double waitSeconds;

  Lock(Holder holder, String name) {
    this(
        holder,
        new Claim(
            name,
            Claim.Mode.EXCLUSIVE,
            Json.of("locks", List.of(Json.of("name", name))).with("labels", Host.LABELS)),
        Clock.NEVER);
  }

  private Lock(Holder holder, Claim claim, double waitSeconds) {
    this.holder = holder;
    this.claim = claim;
    this.waitSeconds = waitSeconds;
  }

  /** Shares the lock with other shared holders. */
  @CheckReturnValue
  public Lock shared() {
    return withMode(Claim.Mode.SHARED, spec());
  }

  /** Takes so many permits of a semaphore, or of a lock whose policy sets a capacity. */
  @CheckReturnValue
  public Lock permits(int permits) {
    Json spec = spec();
    int max = spec.has("capacity") ? (int) spec.number("capacity") : PERMITS_MAX;
    return withMode(
        Claim.Mode.PERMITS, spec.with("permits", Arguments.range("permits", permits, 1, max)));
  }

  /** Keeps the lock vacant for this time, rounded up to seconds, if the grant is lost. */
  @CheckReturnValue
  public Lock lockDelay(Duration delay) {
    return with(
        claim.mode(),
        claim
            .request()
            .copy()
            .with("delay_s", Arguments.wholeSeconds("the lock delay", delay, 0, 3600)));
  }

  /** Adds a label that operators see, beside {@code host} and {@code pid}. */
  @CheckReturnValue
  public Lock label(String key, String value) {
    return with(claim.mode(), Arguments.withLabel(claim.request(), key, value));
  }

  /**
   * Limits the wait, including connecting. {@link BusyException} is thrown at the limit; an
   * unreachable cluster gets up to 4 s more.
   */
  @CheckReturnValue
  public Lock waitAtMost(Duration wait) {
    return new Lock(holder, claim, Arguments.seconds("the wait limit", wait));
  }

  /** Waits for the lock. A later loss interrupts no thread, so the work must check its handle. */
  public Held acquire() throws InterruptedException {
    return waiter().acquire();
  }

  /** Waits for the lock, and throws {@link BusyException} at the limit. */
  public Held acquire(Duration wait) throws InterruptedException {
    return waitAtMost(wait).acquire();
  }

  /** Acquires the lock if it is free. An outage is an exception, not an empty result. */
  public Optional<Held> tryAcquire() {
    return new Waiter(holder, claim, 0).tryAcquire();
  }

  /** Waits for the lock, and returns an empty result at the limit. */
  public Optional<Held> tryAcquire(Duration wait) throws InterruptedException {
    return waitAtMost(wait).waiter().tryInterruptibly();
  }

  /**
   * Runs a task under the lock, on this thread. A loss interrupts the task, and then throws {@link
   * LostException} even if the task succeeded. When the task returns, the library clears its own
   * interrupt, and with it any other that has arrived since the loss.
   *
   * @throws IllegalStateException if this thread already runs under the lock
   */
  public <E extends Exception> void run(Task<E> task) throws E, InterruptedException {
    Objects.requireNonNull(task, "task");
    holder.runTask(acquire(), task);
  }

  /**
   * Does the same as {@link #run}, and returns the result. If that is a future, keeps the lock
   * until it has completed, even after an interrupt. A reactive type such as {@code Mono} is not
   * waited for.
   *
   * <p>A loss cancels the future, which does not stop the code of a {@code CompletableFuture}.
   * Closing the client does not cancel it, as its code would run on without the lock; end it in
   * {@link Held#onLost}.
   */
  public <T, E extends Exception> T call(Computation<T, E> computation)
      throws E, InterruptedException {
    Objects.requireNonNull(computation, "computation");
    return holder.<T, E>run(acquire(), held -> awaitIfFuture(held, computation.call(held)));
  }

  /**
   * Returns a job that runs at the times of a crontab expression, such as {@code 30 6 * * mon-fri}.
   * With six fields, the first is the second. {@link #waitAtMost} has no effect on it.
   */
  @CheckReturnValue
  public Schedule schedule(String cron) {
    return new Schedule(oncePerCron(cron), Json.of("cron", cron));
  }

  /**
   * Returns a job that an outside scheduler starts at the times of this crontab expression. A call
   * belongs to the latest of those times, so a late one never takes the next slot.
   */
  @CheckReturnValue
  public Job oncePerCron(String cron) {
    Arguments.require(!cron.isBlank(), "the crontab expression must not be empty");
    return new Job(holder, claim, waitSeconds, Json.of("cron", cron));
  }

  /** Returns a job that starts at most once per period, which must be a whole number of seconds. */
  @CheckReturnValue
  public Job oncePer(Duration period) {
    long seconds = Arguments.wholeSeconds("the period", period, 1, Integer.MAX_VALUE);
    Arguments.require(
        period.toNanosPart() == 0, "the period must be a whole number of seconds, got %s", period);
    return new Job(holder, claim, waitSeconds, Json.of("period_s", seconds));
  }

  /**
   * Returns a job that starts at most once for the second in which it was scheduled. The slot is
   * not rounded, and must be the same on all hosts. For the current time, use {@link #oncePer}.
   * Such a job is monitored only if it has {@link Job#overdueAfter}.
   */
  @CheckReturnValue
  public Job once(Instant slot) {
    Arguments.require(
        !slot.isBefore(Instant.EPOCH), "the slot must not be before 1970, got %s", slot);
    Arguments.require(
        slot.getNano() == 0,
        "the slot must be the same whole second on all hosts, got %s; for the current time, use"
            + " oncePer",
        slot);
    return new Job(holder, claim, waitSeconds, Json.of("slot", slot.getEpochSecond()));
  }

  Lock capacity(int capacity) {
    return withMode(
        Claim.Mode.PERMITS,
        spec().with("capacity", Arguments.range("the capacity", capacity, 1, PERMITS_MAX)));
  }

  private static <T> T awaitIfFuture(Held held, T result) throws InterruptedException {
    Object work = result instanceof CompletionStage<?> stage ? stage.toCompletableFuture() : result;
    if (!(work instanceof Future<?> future)) {
      return result;
    }

    boolean isInterrupted = false;
    while (!future.isDone()) {
      try {
        future.get();
      } catch (ExecutionException | CancellationException e) {
        // The caller gets the failure from the future.
        break;
      } catch (InterruptedException e) {
        // Cancelling does not wait for the code to stop, so a valid grant must be kept.
        if (held.acquisition.remaining() == 0) {
          future.cancel(true);
          throw e;
        }
        isInterrupted = true;
      }
    }

    if (isInterrupted) {
      Thread.currentThread().interrupt();
      // The interrupt has reached only this wait, not the future's code.
      held.acquisition.complete();
    }
    return result;
  }

  private Waiter waiter() {
    return new Waiter(holder, claim, waitSeconds);
  }

  private Json spec() {
    return claim.request().first("locks").copy();
  }

  private Lock withMode(Claim.Mode mode, Json spec) {
    Arguments.require(
        claim.mode() == Claim.Mode.EXCLUSIVE || claim.mode() == mode,
        "a lock cannot be both shared and a semaphore");
    return with(
        mode,
        claim.request().copy().with("locks", List.of(spec.with("mode", "LOCK_MODE_" + mode))));
  }

  private Lock with(Claim.Mode mode, Json request) {
    return new Lock(holder, new Claim(claim.name(), mode, request), waitSeconds);
  }
}
