package org.example.tenure;

import java.time.Duration;
import java.time.ZoneId;
import java.util.Objects;

/** A job whose schedule the cluster stores, for any number of processes. Options return a copy. */
public final class Schedule {
  private static final int RETRIES_MAX = 1000;

  private final Job job;
  private final Json schedule;

  Schedule(Job job, Json schedule) {
    this.job = job;
    this.schedule = schedule;
  }

  /** Reads the expression in an IANA time zone instead of UTC. */
  @CheckReturnValue
  public Schedule timeZone(ZoneId zone) {
    return with("time_zone", Arguments.zoneName(zone));
  }

  /** Gives up a slot that has not started in this time. By default it is due until the next. */
  @CheckReturnValue
  public Schedule startWithin(Duration time) {
    return with(
        "start_within_s", Arguments.wholeSeconds("startWithin", time, 1, Integer.MAX_VALUE));
  }

  /**
   * Starts a failed or interrupted slot again up to so many times, on any runner, until the next
   * slot. The job must tolerate repetition.
   */
  @CheckReturnValue
  public Schedule retries(int retries) {
    return with("retries", Arguments.range("retries", retries, 0, RETRIES_MAX));
  }

  /**
   * Declares the schedule, and runs the body on this thread, as {@link Job#run} does, for each run
   * that this process gets. Outlasts outages, a recovery and a full store, and only logs a failure
   * of the body or the loss of its lock. Returns when the client shuts down, which gives a run in
   * progress the grace period. An interrupt also ends the call.
   *
   * @throws RefusedException if the schedule is invalid, or a login or permission is refused
   */
  public void serve(Job.Body<?> body) throws InterruptedException {
    new Runner(job, schedule, Objects.requireNonNull(body, "body")).run();
  }

  private Schedule with(String field, Object value) {
    return new Schedule(job, schedule.copy().with(field, value));
  }
}
