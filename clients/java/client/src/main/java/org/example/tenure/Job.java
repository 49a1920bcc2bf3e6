package org.example.tenure;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.Objects;
import java.util.Optional;

/** A job that starts at most once per slot, however many hosts run it. Options return a copy. */
public final class Job {
  /** Lets a simultaneous host record its start. */
  private static final double WAIT_SECONDS_MIN = 3;

  private static final double RECORD_SECONDS_MAX = 30;

  /**
   * A start of a job.
   *
   * @param attempt 1 for the first start of the slot
   * @param manual whether the run was requested with {@code tenure job trigger}
   * @param cron the crontab expression under which the run was started, or an empty string
   */
  public record Run(Instant slot, long attempt, boolean manual, String cron) {
    /** Creates a run that is not manual and has no expression. */
    public Run(Instant slot, long attempt) {
      this(slot, attempt, false, "");
    }
  }

  /**
   * The code of a job. Returning records a success, so it must wait for its futures. A job that a
   * closing client has asked to stop is recorded as failed, however it returns.
   */
  @FunctionalInterface
  public interface Body<E extends Exception> {
    void run(Held held, Run run) throws E, InterruptedException;
  }

  final Holder holder;
  final Claim claim;
  private final double waitSeconds;
  private final Json trigger;

  Job(Holder holder, Claim claim, double waitSeconds, Json trigger) {
    Arguments.require(claim.mode() == Claim.Mode.EXCLUSIVE, "a job needs an exclusive lock");
    this.holder = holder;
    this.claim = claim;
    this.waitSeconds = waitSeconds;
    this.trigger = trigger;
  }

  /** Reads the period or the expression in an IANA time zone instead of UTC. */
  @CheckReturnValue
  public Job timeZone(ZoneId zone) {
    return with("time_zone", Arguments.zoneName(zone));
  }

  /** Starts a slot again if its run has failed or was interrupted. */
  @CheckReturnValue
  public Job retry() {
    return with("retry", true);
  }

  /** Sets how long after a start the job is reported as overdue. Zero means never. */
  @CheckReturnValue
  public Job overdueAfter(Duration time) {
    return with(
        "overdue_after_s", Arguments.wholeSeconds("overdueAfter", time, 0, Integer.MAX_VALUE));
  }

  /**
   * Runs the body as {@link Lock#run} does if the slot is due, and records the result. Waits for
   * the lock until its wait limit or else the end of the slot, and for at least 3 s. Without a wait
   * limit, outlasts an outage at the call: for up to the period, or else without a limit.
   *
   * @return false if another caller has started the slot, or the job is paused
   * @throws BusyException if the slot is still due when the wait ends
   */
  public <E extends Exception> boolean run(Body<E> body) throws E, InterruptedException {
    return runAt(System.currentTimeMillis(), Objects.requireNonNull(body, "body"));
  }

  <E extends Exception> boolean runAt(long unixMillis, Body<E> body)
      throws E, InterruptedException {
    Json request =
        Json.of("name", claim.name()).with("trigger", trigger.copy().with("unix_ms", unixMillis));
    Optional<Held> grant;
    try {
      grant = acquireIfDue(request, unixMillis);
    } catch (TenureException e) {
      Threads.checkInterrupt();
      throw e;
    }
    return grant.isPresent()
        && holder.<Boolean, E>run(grant.get(), held -> start(held, request, body));
  }

  /** Runs the work that was offered to a runner, if the lock is free and the work is still due. */
  <E extends Exception> void runOffer(Json offer, Body<E> body) throws E, InterruptedException {
    Optional<Held> grant = new Waiter(holder, claim, 0).tryInterruptibly();
    if (grant.isPresent()) {
      Json request =
          Json.of("name", claim.name())
              .with("offer", offer)
              .with("unix_ms", System.currentTimeMillis());
      holder.<Boolean, E>run(grant.get(), held -> start(held, request, body));
    }
  }

  private Optional<Held> acquireIfDue(Json request, long unixMillis) throws InterruptedException {
    double start = Clock.now();
    boolean isLimited = waitSeconds != Clock.NEVER;
    // Until the server has named the end of the slot, a whole period stands in for it.
    long period = trigger.number("period_s");
    double patience = isLimited || period == 0 ? waitSeconds : (double) period;
    Json state = checkDespiteOutage(request, Math.max(patience, WAIT_SECONDS_MIN) + 2);
    if (state.text("outcome").equals("DONE")) {
      return Optional.empty();
    }

    long slotEnd = state.number("slot_end");
    double wait = isLimited || slotEnd == 0 ? waitSeconds : slotEnd - unixMillis / 1e3;
    Waiter waiter =
        new Waiter(holder, claim, Math.max(wait - (Clock.now() - start), WAIT_SECONDS_MIN));
    Optional<Held> grant = waiter.unless(limit -> isDone(request, limit)).tryInterruptibly();

    if (grant.isEmpty()
        && check(request, Limit.after(holder.cluster.timeout)).text("outcome").equals("DUE")) {
      throw new BusyException(
          "job " + claim.name() + " is due, but its lock was not granted in time");
    }
    return grant;
  }

  /** Repeats a check for up to so many seconds. A shutdown ends it like a wait for the lock. */
  private Json checkDespiteOutage(Json request, double seconds) {
    Thread thread = Thread.currentThread();
    double askedAt = Clock.now();
    Limit admission = Limit.until(() -> !holder.admits(claim, thread, askedAt));
    Limit limit = admission.atMost(seconds).interruptibly();
    Backoff backoff = new Backoff();

    while (true) {
      try {
        return check(request, limit.atMost(holder.cluster.timeout));
      } catch (TenureException e) {
        if (holder.cluster.isOutage(e) && !limit.isReached()) {
          Log.warning("retrying the check of job " + claim.name() + ": " + e.getMessage());
          backoff.pause(limit);
        }
        if (admission.isReached()) {
          throw new IllegalStateException(Cluster.CLOSED, e);
        }
        if (!holder.cluster.isOutage(e) || limit.isReached()) {
          throw e;
        }
      }
    }
  }

  private boolean isDone(Json request, Limit limit) {
    return check(request, limit.atMost(holder.cluster.timeout)).text("outcome").equals("DONE");
  }

  private Json check(Json request, Limit limit) {
    return send(new Call("/v1/jobs/check", request).stateless(), limit.interruptibly());
  }

  private <E extends Exception> boolean start(Held held, Json request, Body<E> body)
      throws E, InterruptedException {
    // An interrupt does not end this call, as the slot might be used up without a run.
    Json start =
        request.copy().with("token", held.token()).with("host", Host.NAME).with("pid", Host.PID);
    Json response =
        send(
            held.acquisition.session.call("/v1/jobs/start", start),
            Limit.until(() -> held.acquisition.remaining() == 0));
    if (!response.flag("started")) {
      return false;
    }

    Json run = response.object("run");
    Json result = Json.of("name", claim.name()).with("token", held.token());
    try {
      held.acquisition.checkNotLost();
      Instant slot = Instant.ofEpochSecond(run.number("slot"));
      body.run(held, new Run(slot, run.number("attempt"), run.flag("manual"), run.text("cron")));

      // Code that obeys an interrupt may restore the flag, so any request to stop counts as heard.
      held.acquisition.checkEnclosingTerms();
      held.acquisition.mayContinue();
      held.acquisition.complete();
      return true;
    } catch (Exception | Error e) {
      String error = e.toString();
      result.with("error", error.substring(0, Math.min(error.length(), Arguments.TEXT_BYTES_MAX)));
      throw e;
    } finally {
      finish(held.acquisition.session, result);
    }
  }

  private void finish(Session session, Json result) {
    // A missing success may repeat the run, while a missing failure only changes its description.
    double seconds = result.has("error") ? Cluster.ATTEMPT_SECONDS : RECORD_SECONDS_MAX;
    try {
      send(session.call("/v1/jobs/finish", result), Limit.after(seconds).or(session::isOverdue));
    } catch (TenureException e) {
      Log.warning("cannot record the result of job " + claim.name() + ": " + e.getMessage());
    }
  }

  private Json send(Call call, Limit limit) {
    Json response = holder.cluster.send(call, limit);
    logWarning(response);
    return response;
  }

  static void logWarning(Json response) {
    if (!response.text("warning").isEmpty()) {
      Log.warning(response.text("warning"));
    }
  }

  private Job with(String field, Object value) {
    return new Job(holder, claim, waitSeconds, trigger.copy().with(field, value));
  }
}
