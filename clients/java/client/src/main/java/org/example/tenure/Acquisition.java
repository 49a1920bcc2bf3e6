package org.example.tenure;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.function.LongConsumer;
import org.jspecify.annotations.Nullable;

/** One request for a lock or term, from its first attempt until the server confirms its end. */
final class Acquisition {
  private static final double SERVER_WAIT_SECONDS = 0.5;
  private static final String RELEASED = "it was released";
  private static final String FAILED = "its work has failed";

  /** The state of the request to stop. Unlike a loss, it leaves the grant intact. */
  private enum Stop {
    NONE,
    /** A handover has asked a leader to stop, which is a normal end of its term. */
    HANDOVER,
    /** The client is closing. */
    REQUESTED,
    /** A check or a listener has told the code, which may therefore return early. */
    NOTICED,
    /** The work is complete, so a request no longer concerns it. */
    TOO_LATE
  }

  final Session session;
  final Claim claim;
  final Session.Ticket ticket;
  final CountDownLatch ended = new CountDownLatch(1);
  final Thread requester = Thread.currentThread();

  /** It is for a term, or for work inside one, which the end of that term interrupts too. */
  final boolean isLeading;

  /** The application has kept it since its start, and may release it as late as at the close. */
  volatile boolean isKept;

  /** It is lifelong, or has outlasted one grace period. */
  volatile boolean hasNoGrace;

  /** A framework releases it when its task returns. */
  volatile boolean isManaged;

  volatile boolean isFinished;

  /** Receives the number of a question to a waiting candidate, if that needs a new rank. */
  volatile @Nullable LongConsumer onQuestion;

  /** Has a permit when a waiter should repeat its request. */
  final Semaphore news = new Semaphore(0);

  private final List<Acquisition> enclosing;
  private final AtomicInteger pendingSignals = new AtomicInteger();

  // Only the requesting thread writes these, before it hands out the grant.
  private boolean isInDoubt;
  private boolean hasLeftNothing = true;

  // The session's monitor guards these.
  private final List<Consumer<String>> lossListeners = new ArrayList<>();
  private final List<Consumer<String>> requestListeners = new ArrayList<>();

  /** The revision from which reports must list this acquisition. */
  private long listedFrom = Long.MAX_VALUE;

  private volatile long token;
  private String loss = "";
  private @Nullable String releaseRequest;

  /** The code polls for requests to hand over, which counts as listening. */
  private boolean pollsRequests;

  private boolean isReportedAsStopping;

  /** The type of the error with which a leader's work has failed. Its text may contain secrets. */
  private volatile String failure = "";

  private Stop stop = Stop.NONE;
  private String stopReason = "";
  private volatile boolean isRunning;
  private volatile @Nullable Thread runner;
  private volatile boolean wasAttached;
  private volatile boolean hasInterrupted;

  Acquisition(Session session, Claim claim, Session.Ticket ticket) {
    this.session = session;
    this.claim = claim;
    this.ticket = ticket;
    enclosing = Holder.enclosing(session.cluster);
    isLeading =
        claim.isTerm()
            || (!enclosing.isEmpty() && enclosing.stream().anyMatch(outer -> outer.isLeading));
  }

  /** Sends the request. Returns a valid grant, or null if it is queued or, without a wait, busy. */
  @Nullable Held request(double waitSeconds, Limit limit) {
    // The report that has woken a waiter may spare it the repetition.
    Json entry = session.entryOf(this);
    if (entry.text("state").equals("GRANTED") && entry.has("guard")) {
      return accept(entry.object("guard"), entry.number("epoch"), 0, limit);
    }

    Json request =
        claim.request().copy().with("session_id", session.id).with("acquisition_id", ticket.id());
    boolean queues = waitSeconds > 0;
    boolean waitsAtServer = queues && hasLeftNothing && session.waitingCalls.tryAcquire();
    if (!claim.isTerm()) {
      double seconds =
          waitsAtServer
              ? Math.min(Math.min(waitSeconds, SERVER_WAIT_SECONDS), session.cluster.timeout / 4)
              : 0;
      request.with("owner_id", ticket.owner()).with("keep_place", queues).with("notify", queues);
      request.with("wait_ms", queues ? Math.max((long) (seconds * 1000), 1) : 0);
      request.with("has_deadline", waitSeconds < Clock.NEVER);
    }

    Call call = new Call(claim.isTerm() ? "/v1/elections/stand" : "/v1/locks/acquire", request);
    call.mayWait = waitsAtServer && !claim.isTerm();
    boolean isFirst = hasLeftNothing;
    hasLeftNothing = false;
    Json response;
    try {
      response = session.cluster.send(call.within(session.timeline), limit);
    } finally {
      isInDoubt |= call.isInDoubt;
      if (waitsAtServer) {
        session.waitingCalls.release();
      }
    }

    String exclusion = response.text("ineligible_reason");
    if (isFirst && !exclusion.isEmpty()) {
      Log.warning("this candidate cannot be elected in " + claim.subject() + ": it " + exclusion);
    }

    hasLeftNothing = isFirst && !isInDoubt && response.text("outcome").equals("BUSY");
    boolean isGranted = response.text("outcome").equals(claim.isTerm() ? "LEADING" : "GRANTED");
    Json guard = (claim.isTerm() ? response : response.first("grants")).object("guard");
    long revision = response.object("header").number("revision");
    long epoch = response.object("term").number("epoch");
    return accept(isGranted ? guard : new Json(), epoch, revision, limit);
  }

  /** Records a grant or, with an empty guard, the revision at which there was none. */
  private @Nullable Held accept(Json guard, long epoch, long revision, Limit limit) {
    if (guard.has("token")) {
      session.cluster.splitCheck.ruleOut(limit);
    }

    synchronized (session) {
      news.drainPermits();
      token = guard.number("token");
      listedFrom = token != 0 ? token : revision;
      session.reconcile(this, token);
      checkNotLost();

      isRunning = token != 0;
      if (!isRunning) {
        return null;
      }
      session.cluster.statistics.onAcquired();
      return new Held(this, token, epoch, guard.text("text"));
    }
  }

  /** Applies this acquisition's entry of a report. The caller holds the session's monitor. */
  void apply(long revision, Json entry) {
    if (entry.has("question")) {
      answer(entry.object("question"), entry.text("state").equals("WAITING"));
    }
    if (revision < listedFrom || !loss.isEmpty()) {
      return;
    }

    if (token == 0) {
      if (!entry.text("state").equals("WAITING")) {
        news.release();
      }
    } else if (!entry.text("state").equals("GRANTED") || entry.number("token") != token) {
      String reason = entry.object("revocation").text("reason");
      lose("the grant was revoked" + (reason.isEmpty() ? "" : ": " + reason));
    } else if (entry.has("handover")) {
      onHandover(entry.object("handover").text("to_candidate_id"));
    } else if (entry.has("release_requested")) {
      announce(entry.object("release_requested").text("reason"));
    } else {
      releaseRequest = null;
    }
  }

  /** Shows a transfer that this candidate is alive. The next report repeats an open question. */
  private void answer(Json question, boolean isWaiting) {
    LongConsumer listener = onQuestion;
    if (isWaiting && listener != null) {
      listener.accept(question.number("question"));
      return;
    }

    Call call = session.call("/v1/elections/update-candidate", question);
    Limit limit = Limit.until(() -> remaining() == 0).atMost(session.cluster.timeout);
    Threads.start(() -> {
      try {
        session.cluster.send(call, limit);
      } catch (TenureException e) {
        Log.debug("cannot answer a transfer in " + claim.subject() + ": " + e.getMessage());
      }
    });
  }

  private void onHandover(String successor) {
    announce(successor);
    if (pollsRequests || !requestListeners.isEmpty()) {
      reportStopping();
    } else {
      String name = successor.isEmpty() ? "another candidate" : successor;
      askToStop(Stop.HANDOVER, "a handover to " + name + " was requested");
    }
  }

  /**
   * Asks the code to stop through the signals of a loss. The caller holds the session's monitor.
   */
  private void askToStop(Stop request, String reason) {
    if (loss.isEmpty() && stop == Stop.NONE) {
      stop = request;
      stopReason = reason;
      reportStopping();
      signal(reason);
    }
  }

  /** Tells the cluster, once and in the background, that a leader was asked to stop. */
  void reportStopping() {
    synchronized (session) {
      if (claim.isTerm() && !isReportedAsStopping) {
        isReportedAsStopping = true;
        Threads.start(this::sendStopping);
      }
    }
  }

  private void sendStopping() {
    Json request = Json.of("name", claim.name()).with("stopping_token", token);
    Limit term = Limit.until(() -> remaining() == 0);
    try {
      session.cluster.send(session.call("/v1/elections/update-candidate", request), term);
    } catch (TenureException e) {
      if (!term.isReached()) {
        Log.warning(
            "cannot report the stopping leader of " + claim.subject() + ": " + e.getMessage());
      }
    }
  }

  /** Marks the grant as lost for good. The caller holds the session's monitor. */
  void lose(String reason) {
    if (!loss.isEmpty()) {
      return;
    }
    loss = reason;
    news.release();
    if (isRunning) {
      session.cluster.statistics.onLost();
    }
    signal(reason);
  }

  /** Ends a waiter, or asks running code to stop through the signals of a loss. */
  void requestStop() {
    synchronized (session) {
      if (!isRunning) {
        lose(Cluster.CLOSED);
      } else {
        askToStop(lossListeners.isEmpty() ? Stop.REQUESTED : Stop.NOTICED, Cluster.CLOSED);
      }
    }
  }

  /** Marks a term as failed, unless a loss or a request to stop may have caused the error. */
  void recordFailure(Throwable error) {
    synchronized (session) {
      if (claim.isTerm() && !mustStop()) {
        failure = error.getClass().getName();
      }
    }
  }

  /** Marks a term as failed, and asks the rest of its work to stop. */
  void fail(Throwable error) {
    synchronized (session) {
      if (!mustStop()) {
        recordFailure(error);
        reportStopping();
        signal(FAILED);
      }
    }
  }

  boolean hasFailed() {
    return !failure.isEmpty();
  }

  /** Declares the work complete. Throws if its handle has told it to stop. */
  void complete() {
    synchronized (session) {
      if (stop == Stop.NOTICED) {
        throw lost();
      }
      stop = Stop.TOO_LATE;
    }
  }

  /** Throws if a handover has stopped an enclosing term, whose interrupt also hits this work. */
  void checkEnclosingTerms() {
    for (Acquisition outer : enclosing) {
      if (outer.isStoppedByHandover()) {
        throw outer.lost();
      }
    }
  }

  /** Returns whether a handover is pending, or has asked the code to stop. */
  boolean isHandingOver() {
    synchronized (session) {
      return releaseRequest != null || isStoppedByHandover();
    }
  }

  private boolean isStoppedByHandover() {
    synchronized (session) {
      return stop == Stop.HANDOVER;
    }
  }

  /** Returns whether work runs under the grant, and has no reason to stop. */
  boolean isUndisturbed() {
    return isRunning && !hasNoGrace && !mustStop();
  }

  /** Returns whether work runs under the grant, and has lost neither it nor an enclosing one. */
  boolean hasGrace() {
    return isRunning()
        && !hasNoGrace
        && remaining() > 0
        && enclosing.stream().allMatch(outer -> !outer.isRunning() || outer.remaining() > 0)
        && !isExiting();
  }

  /** Returns whether the code that the library runs under the grant will never return. */
  boolean isExiting() {
    return wasAttached && Threads.isExiting(requester);
  }

  /** Returns whether a request to stop may have cut the work short. */
  boolean wasStopped() {
    synchronized (session) {
      return stop == Stop.NOTICED || (stop == Stop.REQUESTED && hasInterrupted);
    }
  }

  /** Tells the application whether to continue. The library itself uses {@link #remaining}. */
  boolean mayContinue() {
    synchronized (session) {
      if (stop == Stop.REQUESTED) {
        stop = Stop.NOTICED;
      }
      return !mustStop();
    }
  }

  double remaining() {
    synchronized (session) {
      double left = session.remaining();
      return loss.isEmpty() ? left : 0;
    }
  }

  boolean isRunning() {
    return isRunning;
  }

  /** Returns whether only the application knows when the work under the grant ends. */
  boolean isBare() {
    return !wasAttached && !isManaged;
  }

  boolean hasToken(long wanted) {
    return token == wanted;
  }

  /** Returns whether a listener runs or an interrupt is on its way. */
  boolean isSignalling() {
    return pendingSignals.get() > 0;
  }

  /** Returns whether the attached code has consumed the library's interrupt. */
  synchronized boolean hasTakenInterrupt() {
    return hasInterrupted && runner != null && !runner.isInterrupted();
  }

  void checkNotLost() {
    if (remaining() == 0) {
      throw lost();
    }
  }

  LostException lost() {
    synchronized (session) {
      boolean isOnlyStopped =
          (wasStopped() || isStoppedByHandover()) && (loss.isEmpty() || loss.equals(RELEASED));
      return new LostException(
          isOnlyStopped
              ? "the work under " + claim.subject() + " was asked to stop: " + stopReason
              : claim.subject() + " is lost: " + (hasFailed() ? FAILED : loss));
    }
  }

  void onLost(Consumer<String> listener) {
    synchronized (session) {
      if (mayContinue()) {
        lossListeners.add(listener);
      } else if (isRunning) {
        String request = hasFailed() ? FAILED : stopReason;
        tell(listener, loss.isEmpty() ? request : loss);
      }
    }
  }

  void onReleaseRequested(Consumer<String> listener) {
    synchronized (session) {
      requestListeners.add(listener);
      if (releaseRequest != null) {
        tell(listener, releaseRequest);
      }
    }
  }

  boolean isReleaseRequested() {
    synchronized (session) {
      pollsRequests = true;
      return releaseRequest != null;
    }
  }

  /** Lets a loss or a request to stop interrupt the current thread, until {@link #detach}. */
  synchronized void attach() {
    runner = Thread.currentThread();
    wasAttached = true;
  }

  /**
   * Ends {@link #attach}, and clears an interrupt that the library has caused. Returns whether
   * there was one.
   */
  synchronized boolean detach() {
    runner = null;
    if (hasInterrupted) {
      Thread.interrupted();
    }
    return hasInterrupted;
  }

  /**
   * Ends the acquisition, under which no code may run any more, and waits up to the limit for the
   * confirmation. Returns whether it was valid until now. Must be called once.
   */
  boolean end(Limit limit) {
    boolean wasValid;
    boolean mustExpire;
    synchronized (session) {
      wasValid = remaining() > 0;
      mustExpire = isRunning && !wasValid && session.isOverdue();
      if (isRunning && wasValid) {
        session.cluster.statistics.onReleased();
      }
      isRunning = false;
      if (wasValid) {
        loss = RELEASED;
      }
    }

    // Once the acquisition is finished, any renewal may end it without the record of the failure.
    if (wasValid && hasFailed()) {
      resignAsFailed(limit);
    }
    isFinished = true;

    if (hasLeftNothing || mustExpire) {
      session.forget(ticket.id(), false);
    } else if (!wasValid || !releaseDirectly(limit)) {
      session.end(ticket.id());
      limit.await(ended::await);
    }
    return wasValid;
  }

  private void resignAsFailed(Limit limit) {
    Json request =
        Json.of("name", claim.name())
            .with("token", token)
            .with("failed", true)
            .with("note", failure);
    try {
      session.cluster.send(session.call("/v1/elections/resign", request), limit);
    } catch (TenureException e) {
      Log.warning("cannot record the failed term of " + claim.subject() + ": " + e.getMessage());
    }
  }

  private boolean releaseDirectly(Limit limit) {
    if (token == 0 || claim.isTerm() || isInDoubt || !session.directReleases.tryAcquire()) {
      return false;
    }

    Json request =
        Json.of("name", claim.name())
            .with("token", token)
            .with("session_id", session.id)
            .with("owner_id", ticket.owner())
            .with("acquisition_id", ticket.id());
    try {
      boolean isReleased =
          session
              .cluster
              .send(session.call("/v1/locks/release", request), limit)
              .text("outcome")
              .equals("RELEASED");
      if (isReleased) {
        session.forget(ticket.id(), true);
      }
      return isReleased;
    } catch (TenureException e) {
      Log.warning("cannot release " + claim.subject() + " yet: " + e.getMessage());
      return false;
    } finally {
      session.directReleases.release();
    }
  }

  synchronized void interruptIfDue() {
    // A pending interrupt is the application's, and must not be cleared later.
    if (runner != null && mustStop() && !runner.isInterrupted()) {
      hasInterrupted = true;
      runner.interrupt();
    }
  }

  private boolean mustStop() {
    synchronized (session) {
      return remaining() == 0 || hasFailed() || (stop != Stop.NONE && stop != Stop.TOO_LATE);
    }
  }

  private void signal(String reason) {
    // Interrupting can block, as it closes the channel that the thread is using.
    if (runner != null) {
      deliver(this::interruptIfDue);
    }
    lossListeners.forEach(listener -> tell(listener, reason));
    lossListeners.clear();
  }

  private void announce(String request) {
    if (!request.equals(releaseRequest)) {
      releaseRequest = request;
      requestListeners.forEach(listener -> tell(listener, request));
    }
  }

  private void tell(Consumer<String> listener, String text) {
    deliver(() -> listener.accept(text));
  }

  private void deliver(Runnable signal) {
    pendingSignals.incrementAndGet();
    Threads.start(() -> {
      try {
        signal.run();
      } finally {
        pendingSignals.decrementAndGet();
      }
    });
  }
}
