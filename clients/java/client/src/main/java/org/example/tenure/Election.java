package org.example.tenure;

import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.Callable;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/** An election of one leader at a time. It is immutable: options return a copy. */
public final class Election {
  /** The final reading of a rank; see {@link #finalRank}. */
  @FunctionalInterface
  public interface FinalRank {
    /** Stops following all terms up to this epoch for good, and then returns the rank, if any. */
    OptionalLong read(long endedEpoch) throws Exception;
  }

  private static final int VALUE_BYTES_MAX = 8 << 10;

  final boolean retriesFailed;

  private final Holder holder;
  private final Json request;
  private final @Nullable RankFunction rankFunction;
  private final @Nullable FinalRank finalRank;

  Election(
      Holder holder,
      Json request,
      @Nullable RankFunction rankFunction,
      @Nullable FinalRank finalRank,
      boolean retriesFailed) {
    this.retriesFailed = retriesFailed;
    this.holder = holder;
    this.request = request;
    this.rankFunction = rankFunction;
    this.finalRank = finalRank;
  }

  /**
   * Names the candidate, for {@code tenure transfer}. The default is the host with a random suffix.
   */
  @CheckReturnValue
  public Election id(String id) {
    Arguments.text("the candidate id", id, 1, Arguments.ID_BYTES_MAX);
    return new Election(
        holder, request.copy().with("candidate_id", id), rankFunction, finalRank, retriesFailed);
  }

  /** Sets the candidate's priority, by default 0. The greatest wins. */
  @CheckReturnValue
  public Election priority(int priority) {
    return new Election(
        holder, request.copy().with("priority", priority), rankFunction, finalRank, retriesFailed);
  }

  /** Sets a fixed rank, by default 0. Among candidates of equal priority, the greatest wins. */
  @CheckReturnValue
  public Election rank(long rank) {
    return new Election(holder, request.copy().with("rank", rank), null, finalRank, retriesFailed);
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
    return new Election(
        holder,
        request,
        new RankFunction(request.text("name"), function),
        finalRank,
        retriesFailed);
  }

  /**
   * Sets the function that reads the rank after a term has ended, in an election with a quorum. It
   * needs a {@linkplain #rank(Callable) rank function}, which serves in its place by default, and
   * never runs beside that. It has 60 s, and may be called again for the same epoch. With it, the
   * candidate is ineligible while the election has no quorum.
   */
  @CheckReturnValue
  public Election finalRank(FinalRank function) {
    Objects.requireNonNull(function, "function");
    return new Election(holder, request, rankFunction, function, retriesFailed);
  }

  /**
   * Makes {@link #run} stand again after a pause if its task throws an exception, as a latch does.
   * The term is still recorded as failed.
   */
  @CheckReturnValue
  public Election retryFailed() {
    return new Election(holder, request, rankFunction, finalRank, true);
  }

  /** Adds a label that operators see, beside {@code host} and {@code pid}. */
  @CheckReturnValue
  public Election label(String key, String value) {
    return new Election(
        holder, Arguments.withLabel(request, key, value), rankFunction, finalRank, retriesFailed);
  }

  /**
   * Waits for one term, in which the value is published. Closing the handle resigns; call {@link
   * Held#fail} before that if the work has failed.
   */
  public Held lead(String value) throws InterruptedException {
    return waiter(claim(value, false), Clock.NEVER).acquire();
  }

  /** Waits for one term, and throws {@link BusyException} at the limit. */
  public Held lead(String value, Duration wait) throws InterruptedException {
    return waiter(claim(value, false), Arguments.seconds("the wait limit", wait)).acquire();
  }

  /**
   * Runs a task in term after term, on this thread, through outages and {@linkplain
   * Tenure#electionFailures refusals}. The loss of a term interrupts the task, and so does a
   * handover unless the task {@linkplain Held#onReleaseRequested listens} for it. Ends when the
   * client is closed, the application interrupts the thread, or the task throws although nothing
   * has asked it to stop. Its term is then recorded as failed.
   */
  public <E extends Exception> void run(String value, Task<E> task) throws E, InterruptedException {
    Objects.requireNonNull(task, "task");
    Claim claim = claim(value, true);
    if (holder.hasLeftElections) {
      throw new IllegalStateException(Cluster.CLOSED);
    }

    Campaign campaign = new Campaign(holder, this, claim, refusal -> {});
    try {
      campaign.run(task);
    } catch (Exception | Error e) {
      // The thread may belong to an executor whose futures nobody reads.
      if (!(e instanceof InterruptedException)) {
        Log.error("no longer campaigning in " + claim.subject() + ": " + e.getMessage(), e);
      }
      throw e;
    } finally {
      campaign.stop();
    }
  }

  /** Returns a candidate that needs no thread of the application. It stands once it is started. */
  @CheckReturnValue
  public LeaderLatch latch(String value) {
    return new LeaderLatch(holder, this, claim(value, true));
  }

  /** Returns the leader's value, unless the election is vacant. */
  public Optional<String> leader() {
    return currentLeader().map(Leader::value);
  }

  /** Returns the leader with its ID, token and epoch, unless the election is vacant. */
  public Optional<Leader> currentLeader() {
    Json response =
        holder.cluster.send(
            new Call("/v1/elections/leader", Json.of("name", request.text("name"))).stateless());
    return response.flag("vacant")
        ? Optional.empty()
        : Optional.of(Leader.of(response.object("term")));
  }

  /**
   * Calls the listener on this thread with the current leader, or none for a vacancy, and then with
   * each change. After an outage, it gets only the latest state. Returns when the client is closed,
   * and throws the listener's exception, or a refusal.
   */
  public void observe(Consumer<Optional<Leader>> listener) throws InterruptedException {
    Objects.requireNonNull(listener, "listener");
    new Observer(holder.cluster, listener).run(request.text("name"));
  }

  Waiter waiter(Claim claim, double waitSeconds) {
    return new Waiter(holder, claim, waitSeconds).rankedBy(rankFunction, finalRank);
  }

  private Claim claim(String value, boolean standsAgain) {
    Arguments.require(
        finalRank == null || rankFunction != null,
        "finalRank needs a rank function; also call rank(function)");

    Json candidate =
        request.copy().with("value", Arguments.text("the value", value, 0, VALUE_BYTES_MAX));
    candidate.with("answers_questions", true);
    candidate.with("stands_again", standsAgain).with("needs_quorum", finalRank != null);
    if (!candidate.has("candidate_id")) {
      candidate.with("candidate_id", Host.newId());
      if (finalRank != null) {
        Log.warning(
            "call id() for election "
                + request.text("name")
                + ", or two processes of one replica count twice for the quorum");
      }
    }
    return new Claim(request.text("name"), Claim.Mode.TERM, candidate);
  }
}
