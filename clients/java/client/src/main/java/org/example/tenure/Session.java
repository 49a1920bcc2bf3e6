package org.example.tenure;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Predicate;
import org.jspecify.annotations.Nullable;

/**
 * A session with its acquisitions, as in docs/internals/holder-protocol.md. One thread renews it,
 * one follows its reports, and one ends acquisitions while any are due.
 *
 * <p>Its monitor also guards the acquisitions, and is never held during I/O or application code.
 */
final class Session {
  private static final int SEQUENCE_BITS = 40;
  private static final int ENDS_PER_CALL = 100;

  /** The stream of reports has a heartbeat every 5 s. */
  private static final double SILENCE_SECONDS_MAX = 8;

  /** The sessions of this JVM that are not lost. */
  static final Set<Session> LIVE = ConcurrentHashMap.newKeySet();

  /** An acquisition id with the owner id that goes with it. */
  record Ticket(long id, String owner) {}

  final Cluster cluster;
  final Timeline timeline;
  final long id;

  /** Room for releases on their callers' threads. The others are sent in batches. */
  final Semaphore directReleases = new Semaphore(64);

  /** Room for requests that wait briefly at the server, which saves a round trip. */
  final Semaphore waitingCalls = new Semaphore(16);

  /** For each candidate whose last update has had no response, the sequence number of that. */
  final Map<String, Long> unconfirmedRanks = new ConcurrentHashMap<>();

  private final Map<Long, Acquisition> acquisitions = new HashMap<>();
  private final Set<String> candidacies = new HashSet<>();
  private final Deque<Ticket> tickets = new ArrayDeque<>();
  private final Set<Long> toEnd = new LinkedHashSet<>();
  private final Map<Long, Json> report = new HashMap<>();
  private long reportRevision;
  private long knownRevision = 1;
  private long slots;
  private @Nullable Future<?> ending;
  private volatile Deadline deadline;
  private volatile String loss = "";
  private volatile String lastFailure = "";
  volatile boolean isKilled;

  private Session(Cluster cluster, Call call, Json session) {
    this.cluster = cluster;
    timeline = Objects.requireNonNull(call.timeline);
    id = session.number("id");
    deadline = new Deadline((double) session.number("ttl"), call.sentAt, Clock.now() - call.sentAt);
  }

  static Session open(Cluster cluster, long ttl, Limit limit) {
    Json request =
        Json.of("ttl", ttl)
            .with("labels", Host.LABELS)
            .with("client_key", UUID.randomUUID().toString());
    Call call = new Call("/v1/sessions/open", request).stateless();
    Json response = cluster.send(call, limit);
    if (!response.flag("tracks_acquisitions")) {
      throw new RefusedException(
          "the cluster does not track acquisitions; upgrade all its members", "UNTRACKED");
    }

    Session session = new Session(cluster, call, response.object("session"));
    session.timeline.ttl.accumulateAndGet(response.object("session").number("ttl"), Math::max);
    LIVE.add(session);
    Threads.start(session::keepAlive);
    Threads.start(session::follow);
    return session;
  }

  /** Returns the seconds for which the session may be relied on. Once 0, it stays 0. */
  synchronized double remaining() {
    double left = deadline.stopAt() - Clock.now();
    if (timeline.hasEnded()) {
      lose(timeline.end);
    } else if (left <= 0) {
      lose("no renewal was confirmed in time" + lastFailure);
    }
    return loss.isEmpty() ? left : 0;
  }

  double ttl() {
    return deadline.ttl();
  }

  boolean isLost() {
    return remaining() == 0;
  }

  /**
   * Returns whether the deadline has passed. Grants must then expire, so that lock delays apply.
   */
  boolean isOverdue() {
    return Clock.now() >= deadline.stopAt();
  }

  synchronized void lose(String reason) {
    if (loss.isEmpty()) {
      loss = reason;
      LIVE.remove(this);
      acquisitions.values().forEach(acquisition -> acquisition.lose(reason));
    }
  }

  /**
   * Starts an acquisition. The server cannot tell equal candidates of one session apart, so the
   * second is busy.
   */
  synchronized Acquisition begin(Claim claim) {
    if (isLost()) {
      throw new LostException(loss);
    }
    if (claim.isTerm() && !candidacies.add(claim.candidacy())) {
      throw new BusyException(claim.subject() + " already has this candidate of this client");
    }

    Ticket ticket =
        tickets.isEmpty() ? new Ticket((slots++ << SEQUENCE_BITS) | 1, newOwner()) : tickets.pop();
    Acquisition acquisition = new Acquisition(this, claim, ticket);
    acquisitions.put(ticket.id, acquisition);
    return acquisition;
  }

  synchronized List<Acquisition> acquisitions() {
    return List.copyOf(acquisitions.values());
  }

  /** Compares a response with the newest report, which may have overtaken it. */
  synchronized void reconcile(Acquisition acquisition, long token) {
    knownRevision = Math.max(knownRevision, token);
    acquisition.apply(reportRevision, entryOf(acquisition));
  }

  /** Returns an acquisition's entry in the newest report, or an empty one. */
  synchronized Json entryOf(Acquisition acquisition) {
    return report.getOrDefault(acquisition.ticket.id, new Json());
  }

  /** Forgets an acquisition. If a report still lists it, it is ended again. */
  synchronized void forget(long acquisitionId, boolean reuseOwner) {
    Acquisition acquisition = acquisitions.remove(acquisitionId);
    if (acquisition != null) {
      if (acquisition.claim.isTerm()) {
        candidacies.remove(acquisition.claim.candidacy());
      }
      tickets.push(
          new Ticket(acquisitionId + 1, reuseOwner ? acquisition.ticket.owner : newOwner()));
      acquisition.ended.countDown();
    }
  }

  /** Ends an acquisition in the background, whatever its state. */
  synchronized void end(long acquisitionId) {
    toEnd.add(acquisitionId);
    if (ending == null || ending.isDone()) {
      ending = Threads.run(this::sendEnds);
    }
  }

  /** Returns whether a thread has work that may take further locks during a shutdown. */
  synchronized boolean hasWorkOn(Thread thread) {
    return acquisitions.values().stream()
        .anyMatch(one -> one.requester.equals(thread) && !one.isLeading && one.isUndisturbed());
  }

  /** Stops acquisitions in one step, so that no work gets a further grant in between. */
  synchronized void stop(Predicate<Acquisition> selection) {
    acquisitions().stream().filter(selection).forEach(Acquisition::requestStop);
  }

  boolean hasRunningCode() {
    return acquisitions().stream().anyMatch(Acquisition::isRunning);
  }

  void close() {
    Limit limit = Limit.after(Math.min(cluster.timeout, Cluster.ATTEMPT_SECONDS + 1));
    List<Acquisition> running = acquisitions().stream().filter(Acquisition::isRunning).toList();
    lose(Cluster.CLOSED);

    if (!running.isEmpty()) {
      for (Acquisition one : running) {
        Log.warning(one.claim.subject() + " is left to expire: it was not released");
      }

      // Without a Close, each of the other acquisitions needs its own end.
      for (Acquisition one : acquisitions()) {
        limit.or(one::isRunning).await(one.ended::await);
      }
    } else if (!isOverdue() && !timeline.hasEnded()) {
      try {
        cluster.send(call("/v1/sessions/close", Json.of("session", id)), limit);
      } catch (TenureException e) {
        Log.warning(this + " is left to expire: " + e.getMessage());
      }
    }
  }

  Call call(String path, Json request) {
    return new Call(path, request).within(timeline).urgent();
  }

  @Override
  public String toString() {
    return "session " + Long.toHexString(id);
  }

  private void keepAlive() {
    Limit life = Limit.until(this::isLost);
    try {
      while (!isLost()) {
        life.notAfter(deadline.renewAt()).sleep();
        Backoff backoff = new Backoff();
        while (!isLost() && !renew(life.notAfter(deadline.stopAt()))) {
          backoff.pause(life.atMost(Math.max(remaining() / 8, 0.02)));
        }
      }
    } finally {
      // After an error of the JVM, nothing else might tell the holders.
      lose("its renewals have stopped");
    }
    if (!loss.equals(Cluster.CLOSED)) {
      Log.warning(this + " is lost: " + loss);
    }
  }

  private boolean renew(Limit limit) {
    long known;
    synchronized (this) {
      known = knownRevision;
    }

    Call call =
        call(
            "/v1/sessions/beat",
            Json.of("sessions", List.of(id)).with("report", true).with("known_revision", known));
    try {
      Json response = cluster.send(call, limit.atMost(deadline.attemptSeconds()));
      return response.has("beats") && confirm(response.first("beats"), known, call.sentAt);
    } catch (TenureException e) {
      lastFailure = ": " + e.getMessage();
      if (e instanceof RefusedException) {
        cluster.members.leave(cluster.members.current(limit));
      }
      return false;
    }
  }

  private synchronized boolean confirm(Json beat, long known, double sentAt) {
    if (beat.number("ttl") <= 0) {
      onEnded(beat.object("ended"));
    } else if (!beat.has("report")) {
      return false;
    } else if (beat.object("report").number("revision") < known) {
      lose("the cluster has lost history, for example in a restore");
    } else if (!isLost()) {
      // The report comes first, as the renewal extends only the grants that it shows.
      apply(beat.object("report"));
      deadline = deadline.renewed((double) beat.number("ttl"), sentAt);
      lastFailure = "";
      report.keySet().stream().filter(this::isFinished).forEach(this::end);
    }
    return true;
  }

  private boolean isFinished(long acquisitionId) {
    Acquisition acquisition = acquisitions.get(acquisitionId);
    return acquisition == null || acquisition.isFinished;
  }

  private synchronized void apply(Json news) {
    if (news.number("revision") < reportRevision) {
      return;
    }
    reportRevision = news.number("revision");
    knownRevision = Math.max(knownRevision, reportRevision);

    report.clear();
    news.list("acquisitions").forEach(entry -> report.put(entry.number("id"), entry));
    acquisitions.values().forEach(acquisition -> reconcile(acquisition, 0));
  }

  private void onEnded(Json end) {
    isKilled = end.text("how").equals("KILLED");
    lose(
        ("the server ended the session: "
                + end.text("how").toLowerCase(Locale.ROOT)
                + " "
                + end.text("reason"))
            .trim());
  }

  private void follow() {
    Limit life = Limit.until(this::isLost);
    Backoff backoff = new Backoff();
    while (!isLost()) {
      try {
        cluster.send(
            call("/v1/sessions/follow", Json.of("session", id))
                .streaming(SILENCE_SECONDS_MAX, this::onMessage),
            life);
      } catch (TenureException e) {
        // Renewals carry the same news, only later.
        backoff.pause(life);
      }
    }
  }

  private void onMessage(Json message) {
    if (message.has("ended")) {
      onEnded(message.object("ended"));
    } else if (message.has("report")) {
      apply(message.object("report"));
    }
  }

  private void sendEnds() {
    // This outlasts a loss, because the successors of a killed session wait for it.
    Limit life = Limit.until(() -> Clock.now() >= deadline.endAt());
    for (List<Long> ids = nextEnds(); !ids.isEmpty(); ids = nextEnds()) {
      try {
        cluster.send(
            call(
                "/v1/sessions/end-acquisitions",
                Json.of("session", id).with("acquisition_ids", ids)),
            life);
      } catch (TenureException e) {
        Log.debug("cannot end acquisitions of " + this + ": " + e.getMessage());
      }
      ids.forEach(ended -> forget(ended, false));
    }
  }

  private synchronized List<Long> nextEnds() {
    List<Long> ids = toEnd.stream().limit(ENDS_PER_CALL).toList();
    ids.forEach(toEnd::remove);
    if (ids.isEmpty()) {
      ending = null;
    }
    return ids;
  }

  private static String newOwner() {
    return Long.toHexString(ThreadLocalRandom.current().nextLong());
  }
}
