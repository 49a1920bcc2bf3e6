package org.example.tenure;

import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.Callable;
import java.util.function.BooleanSupplier;
import org.jspecify.annotations.Nullable;

/** An election of one leader at a time. It is immutable: options return a copy. */
public final class Election {
  private static final int VALUE_BYTES_MAX = 8 << 10;

  /** A term that is shorter than so many seconds is followed by a pause. */
  private static final double SHORT_TERM_SECONDS = 1;

  private final Holder holder;
  private final Json request;
  private final @Nullable RankFunction rankFunction;

  Election(Holder holder, Json request, @Nullable RankFunction rankFunction) {
    this.holder = holder;
    this.request = request;
    this.rankFunction = rankFunction;
  }

  /**
   * Names the candidate, for {@code tenure transfer}. The default is the host with a random suffix.
   */
  @CheckReturnValue
  public Election id(String id) {
    Arguments.text("the candidate id", id, 1, Arguments.ID_BYTES_MAX);
    return new Election(holder, request.copy().with("candidate_id", id), rankFunction);
  }

  /** Sets the candidate's priority, by default 0. The greatest wins. */
  @CheckReturnValue
  public Election priority(int priority) {
    return new Election(holder, request.copy().with("priority", priority), rankFunction);
  }

  /** Sets a fixed rank, by default 0. Among candidates of equal priority, the greatest wins. */
  @CheckReturnValue
  public Election rank(long rank) {
    return new Election(holder, request.copy().with("rank", rank), null);
  }

  /**
   * Reads the rank from a function while the candidate waits: before it stands, every third of the
   * TTL, and every 500 ms during a vacancy. The candidate is ineligible while the function returns
   * an empty result, throws, or takes longer than a third of the TTL.
   *
   * <p>The function runs on a daemon thread. A call that hangs is not interrupted, and no other
   * starts until it has returned, so give the function a timeout of its own.
   *
   * <p>Set a settling period, as in {@code tenure policy election NAME --settle 2s}, so that the
   * ranks after the old leader's end decide. A warning is logged once if a call takes more than
   * half of that period.
   */
  @CheckReturnValue
  public Election rank(Callable<OptionalLong> function) {
    Objects.requireNonNull(function, "function");
    return new Election(holder, request, new RankFunction(request.text("name"), function));
  }

  /** Adds a label that operators see, beside {@code host} and {@code pid}. */
  @CheckReturnValue
  public Election label(String key, String value) {
    return new Election(holder, Arguments.withLabel(request, key, value), rankFunction);
  }

  /** Waits for one term, in which the value is published. Closing the handle resigns. */
  public Held lead(String value) throws InterruptedException {
    return waiter(claim(value), Clock.NEVER).acquire();
  }

  /** Waits for one term, and throws {@link BusyException} at the limit. */
  public Held lead(String value, Duration wait) throws InterruptedException {
    return waiter(claim(value), Arguments.seconds("the wait limit", wait)).acquire();
  }

  /**
   * Runs a task in term after term, on this thread and through outages. The loss of a term
   * interrupts the task. Ends when the client is closed, the application interrupts the thread, or
   * the task fails during a valid term.
   */
  public <E extends Exception> void run(String value, Task<E> task) throws E, InterruptedException {
    Objects.requireNonNull(task, "task");
    Claim claim = claim(value);
    if (holder.isClosed()) {
      throw new IllegalStateException(Cluster.CLOSED);
    }

    run(claim, task, holder::isClosed);
  }

  /** Runs a task in term after term until a condition holds, as it must once the client closes. */
  <E extends Exception> void run(Claim claim, Task<E> task, BooleanSupplier isStopped)
      throws E, InterruptedException {
    Backoff backoff = new Backoff();
    while (!isStopped.getAsBoolean()) {
      Held term = campaign(claim, isStopped);
      double start = Clock.now();
      if (term != null) {
        serve(term, task);
      }

      if (Clock.now() - start < SHORT_TERM_SECONDS) {
        backoff.pause(Limit.until(isStopped).interruptibly());
      } else {
        backoff = new Backoff();
      }
    }
  }

  /** Returns a candidate that needs no thread of the application. It stands once it is started. */
  @CheckReturnValue
  public LeaderLatch latch(String value) {
    return new LeaderLatch(holder, this, claim(value));
  }

  /** Returns the leader's value, unless the election is vacant. */
  public Optional<String> leader() {
    Json response =
        holder.cluster.send(
            new Call("/v1/elections/leader", Json.of("name", request.text("name"))).stateless());
    return response.flag("vacant")
        ? Optional.empty()
        : Optional.of(response.object("term").text("value"));
  }

  private @Nullable Held campaign(Claim claim, BooleanSupplier isStopped)
      throws InterruptedException {
    try {
      // Unlike no limit, a distant one also outlasts an outage before the first session.
      return waiter(claim, Double.MAX_VALUE).cancelledBy(isStopped).acquire();
    } catch (TenureException | IllegalStateException e) {
      boolean mayPass =
          e instanceof LostException
              || (e instanceof RefusedException refusal && refusal.reason().equals("QUEUE_FULL"));
      if (mayPass || isStopped.getAsBoolean()) {
        return null;
      }
      throw e;
    }
  }

  private <E extends Exception> void serve(Held term, Task<E> task) throws E, InterruptedException {
    try {
      holder.<Boolean, E>run(
          term,
          held -> {
            task.run(held);
            return true;
          });
    } catch (LostException | StaleException e) {
      // A guard can fail before the news of the loss has arrived.
      if (!holder.isClosed()) {
        Log.warning("campaigning again: " + e.getMessage());
      }
    }
  }

  private Waiter waiter(Claim claim, double waitSeconds) {
    return new Waiter(holder, claim, waitSeconds).rankedBy(rankFunction);
  }

  private Claim claim(String value) {
    Json candidate =
        request.copy().with("value", Arguments.text("the value", value, 0, VALUE_BYTES_MAX));
    if (!candidate.has("candidate_id")) {
      candidate.with("candidate_id", Host.newId());
    }
    return new Claim(request.text("name"), Claim.Mode.TERM, candidate);
  }
}
