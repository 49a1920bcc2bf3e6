package org.example.tenure;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;

/**
 * One call of {@link Schedule#serve}. The caller's thread runs the work, while a thread of the
 * library reads the stream of offers, which is therefore also reopened during a run.
 */
final class Runner {
  /** The stream has a heartbeat every 30 s. */
  private static final double SILENCE_SECONDS_MAX = 39;

  /** Limits the attempts to open the stream with one request, whose time must stay current. */
  private static final double OPENING_SECONDS = 10;

  private static final double REFUSAL_PAUSE_SECONDS = 5;

  /** Leaves a stream after its last response, without blaming the member. */
  private static final class StreamEnd extends RuntimeException {
    private static final long serialVersionUID = 1;
  }

  private final Job job;
  private final Cluster cluster;
  private final Job.Body<?> body;
  private final Json request;
  private final Semaphore offers = new Semaphore(0);
  private volatile Json latestOffer = new Json();
  private volatile boolean hasReturned;
  private volatile boolean isStreamOpen;

  /** The failure that was logged since the last response. Only the stream's thread uses it. */
  private String loggedFailure = "";

  /** The body was called for the current offer. Only the caller's thread uses it. */
  private boolean hasStarted;

  Runner(Job job, Json schedule, Job.Body<?> body) {
    this.job = job;
    this.body = body;
    cluster = job.holder.cluster;
    request =
        Json.of("name", job.claim.name())
            .with("schedule", schedule)
            .with("host", Host.NAME)
            .with("pid", Host.PID);
  }

  void run() throws InterruptedException {
    if (isStopped()) {
      throw new IllegalStateException(Cluster.CLOSED);
    }

    CompletableFuture<Void> listening = Threads.run(this::listen);
    Limit life = Limit.until(this::isStopped).or(listening::isDone).interruptibly();
    try {
      while (life.await(offers::tryAcquire) && !life.isReached()) {
        offers.drainPermits();
        tryOffer(latestOffer);
      }
      Threads.checkInterrupt();
      if (!isStopped()) {
        Threads.result(listening);
      }
    } catch (RuntimeException e) {
      // The thread may belong to an executor whose futures are never read.
      Log.error("no longer serving job " + job.claim.name() + ": " + e.getMessage(), e);
      throw e;
    } finally {
      hasReturned = true;
    }
  }

  private boolean isStopped() {
    return hasReturned || job.holder.hasLeftElections;
  }

  /** Runs the offered work. Throws an interrupt or a refused login or permission; logs the rest. */
  private void tryOffer(Json offer) throws InterruptedException {
    hasStarted = false;
    try {
      job.runOffer(
          offer,
          (held, run) -> {
            hasStarted = true;
            body.run(held, run);
          });
    } catch (InterruptedException e) {
      throw e;
    } catch (Exception | Error e) {
      if (hasStarted) {
        Log.error("job " + job.claim.name() + " has failed", e);
      } else if (e instanceof RefusedException refusal && refusal.isUnauthorized()) {
        throw refusal;
      } else if (!isStopped()) {
        Log.warning("cannot start job " + job.claim.name() + ": " + e.getMessage());
      }

      // The body may have wrapped the application's interrupt. That of a loss is the library's.
      if (e.getCause() instanceof InterruptedException && !(e instanceof LostException)) {
        Thread.currentThread().interrupt();
      }
    }
  }

  /** Receives offers until the runner stops. Throws an error that will not pass. */
  private void listen() {
    Limit life = Limit.until(this::isStopped);
    Backoff backoff = new Backoff();
    while (!isStopped()) {
      Timeline timeline = cluster.timeline();
      Limit opening = Limit.after(OPENING_SECONDS);
      Call call = new Call("/v1/jobs/serve", request.with("unix_ms", System.currentTimeMillis()));
      call.mayBeUnknown = true;
      isStreamOpen = false;
      try {
        cluster.send(
            call.within(timeline).streaming(SILENCE_SECONDS_MAX, this::apply),
            life.or(timeline::hasEnded).or(() -> !isStreamOpen && opening.isReached()));
      } catch (StreamEnd _) {
        // The next stream opens at once.
      } catch (RefusedException e) {
        if (e.isUnauthorized() || e.code == Fault.INVALID_ARGUMENT) {
          throw e;
        }
        boolean isOld = e.code == Fault.UNIMPLEMENTED;
        report(
            (isOld ? "the member has no schedules; upgrade the cluster: " : "") + e.getMessage());
        life.atMost(REFUSAL_PAUSE_SECONDS).sleep();
      } catch (TenureException e) {
        timeline.checkNotStranded();
        if (e instanceof UntrustedException && !cluster.isOutage(e)) {
          throw e;
        }
        if (!isStreamOpen && loggedFailure.isEmpty() && !isStopped()) {
          report(String.valueOf(e.getMessage()));
        }
        backoff.pause(life);
      }
    }
  }

  private void apply(Json response) {
    isStreamOpen = true;
    loggedFailure = "";
    if (response.number("declared_in") != 0) {
      request.with("declared_in", response.text("declared_in"));
    }
    Job.logWarning(response);

    if (response.has("offer")) {
      latestOffer = response.object("offer");
      offers.release();
    }
    if (response.flag("last")) {
      throw new StreamEnd();
    }
  }

  private void report(String failure) {
    if (!failure.equals(loggedFailure)) {
      loggedFailure = failure;
      Log.warning("cannot wait for job " + job.claim.name() + ", retrying: " + failure);
    }
  }
}
