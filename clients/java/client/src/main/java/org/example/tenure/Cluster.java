package org.example.tenure;

import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Semaphore;
import org.jspecify.annotations.Nullable;

/** Sends calls with retries and failover, as the holder protocol's connection contract requires. */
final class Cluster {
  /**
   * Limits the first attempts of an idempotent call. Probes miss a dead connection, or a member
   * behind a load balancer.
   */
  static final double ATTEMPT_SECONDS = 3;

  static final String CLOSED = "the client was closed";
  private static final int CALLS_MAX = 64;

  /** Time that a retry needs for its response, beyond the duration of the last attempt. */
  private static final double RESPONSE_SECONDS = 0.25;

  final Members members;
  final Chooser chooser;
  final SplitCheck splitCheck;
  final Statistics statistics = new Statistics();

  /** Seconds for an ordinary call with all its attempts. */
  final double timeout;

  private final Transport transport;
  private final Follower follower;
  private final Semaphore calls = new Semaphore(CALLS_MAX);

  Cluster(Members members, Transport transport, double timeout, boolean isOrdered) {
    this.members = members;
    this.transport = transport;
    this.timeout = timeout;
    follower = new Follower(members, transport);
    transport.pin.onFirstResponse = follower::inquire;
    splitCheck = new SplitCheck(members, transport, follower, this::send);
    chooser = new Chooser(members, splitCheck, isOrdered);
  }

  Timeline timeline() {
    return transport.pin.timeline();
  }

  boolean isClosed() {
    return members.isClosed();
  }

  void checkOpen() {
    if (isClosed()) {
      throw new IllegalStateException(CLOSED);
    }
  }

  Json send(Call call) {
    return send(call, Limit.after(timeout));
  }

  Json send(Call call, Limit limit) {
    if (call.isUrgent) {
      return retry(call, limit);
    }

    checkOpen();
    if (!calls.tryAcquire() && !limit.await(calls::tryAcquire)) {
      throw new UnavailableException(
          "the call timed out behind " + CALLS_MAX + " others of this client");
    }
    try {
      return retry(call, limit.or(this::isClosed));
    } finally {
      calls.release();
    }
  }

  /** Returns whether an error may pass without a change of the client's configuration. */
  boolean isOutage(TenureException error) {
    if (error instanceof UntrustedException) {
      return timeline().id != 0;
    }
    return error instanceof UnavailableException
        || (error instanceof OutcomeUnknownException
            && !(error instanceof ClusterChangedException));
  }

  private Json retry(Call call, Limit limit) {
    Round round = new Round(limit);
    double reserveMax = (limit.time() - Clock.now()) / 4;
    Fault cause = null;
    while (!limit.isReached()) {
      Timeline timeline = call.isStateless || call.timeline == null ? timeline() : call.timeline;
      call.timeline = timeline;
      if (timeline.hasEnded() && !call.isStateless) {
        throw new ClusterChangedException(timeline.end);
      }

      Member member = null;
      double startedAt = Clock.now();
      try {
        member = members.current(limit);
        return attempt(member, timeline, call, round.attemptSeconds, limit);
      } catch (Fault fault) {
        if (fault.kind == Fault.Kind.NEVER) {
          throw fault.refusal();
        }
        // A rejection explains more than a member that is down, or an attempt that was cut short.
        if (cause == null || fault.isRejection() || !(cause.isRejection() || limit.isReached())) {
          cause = fault;
        }
        call.isInDoubt |= fault.mayBeExecuted;
        boolean stays = fault.kind == Fault.Kind.HERE || fault.kind == Fault.Kind.LOGIN;
        if (member != null && !stays && !limit.isCancelled()) {
          members.leave(member);
        }

        // The owner of a broken stream decides where it resumes.
        if (call.isInDoubt && (!call.isIdempotent || call.listener != null)) {
          throw timeline.hasEnded() || fault.kind == Fault.Kind.FOREIGN
              ? new ClusterChangedException(fault.text)
              : new OutcomeUnknownException(fault.text);
        }
        double needed = RESPONSE_SECONDS + Clock.now() - startedAt;
        round.record(stays ? null : member, fault, call);

        // An attempt that the limit cuts off would turn a certain failure into an unknown outcome.
        if (!call.isInDoubt && limit.time() - Clock.now() < Math.min(needed, reserveMax)) {
          break;
        }
      }
    }

    String failure = cause == null ? "no response in time" : cause.text;
    throw call.isInDoubt ? new OutcomeUnknownException(failure) : new UnavailableException(failure);
  }

  private Json attempt(Member member, Timeline timeline, Call call, double seconds, Limit limit) {
    // A move ends a stream, which its owner then opens at the new member.
    Limit life = call.listener == null ? limit : limit.or(() -> !members.isCurrent(member));
    try {
      Json response =
          new Attempt(chooser, member, call, this::retry)
              .run(transport, timeline, life.atMost(seconds), life);
      splitCheck.onSuccess(call);
      return response;
    } catch (Fault fault) {
      OtherCluster other = fault.otherCluster;
      if (other == null) {
        throw fault;
      }
      if (fault.mayBeExecuted) {
        timeline.ignorers.put(member, other);
      }
      follower.consider(member, timeline, other);
      throw timeline.hasEnded() ? fault : transport.pin.rejection(other.id(), fault.mayBeExecuted);
    }
  }

  /** The failures of a call since it last tried every member. */
  private final class Round {
    private final Limit limit;
    private final Backoff backoff = new Backoff();
    private final Set<Member> failed = new HashSet<>();
    private final Map<Endpoint, Fault> rejections = new HashMap<>();
    private double attemptSeconds = ATTEMPT_SECONDS;

    Round(Limit limit) {
      this.limit = limit;
    }

    /** Pauses unless another member is left to try. Throws if no endpoint is usable. */
    void record(@Nullable Member left, Fault fault, Call call) {
      if (left == null || !failed.add(left)) {
        backoff.pause(limit);
        return;
      }
      if (fault.isRejection()) {
        rejections.put(left.endpoint, fault);
      }
      if (!failed.containsAll(members.all())) {
        return;
      }

      Fault rejection = rejections.get(left.endpoint);
      if (rejection != null && rejections.size() == members.endpoints.size()) {
        if (rejection.kind == Fault.Kind.FOREIGN) {
          throw new ClusterChangedException(rejection.text);
        }
        throw new UntrustedException(rejection.text);
      }

      // The call may be slow rather than the members.
      if (call.isInDoubt && Clock.now() - call.sentAt >= attemptSeconds * 0.9) {
        attemptSeconds *= 2;
      }
      failed.clear();
      rejections.clear();
      backoff.pause(limit);
    }
  }
}
