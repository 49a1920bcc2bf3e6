// One request for a lock or term, from its first attempt until the server confirms its end.

import { inBackground } from "../background.js";
import { backoff, now } from "../clock.js";
import { ATTEMPT_MS } from "../connection/cluster.js";
import { type Message, revisionOf } from "../connection/response.js";
import { Slots } from "../connection/slots.js";
import { BusyError, isOutage, isRefusal, LostError } from "../errors.js";
import { Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";
import { describe } from "../text.js";
import type { Grace } from "./grace.js";
import type { LiveRank, Reading } from "./rank.js";
import { BRIEFLY_MS, describeEnd, type Guard, type Session } from "./session.js";

/**
 * Number of a session's acquisitions beyond which requests take turns at joining a lock's queue. Every
 * handover sends a report of all queued requests, so thousands would slow it down.
 */
const CROWD = 256;

/** The response to Acquire or Stand. */
interface Response extends Message {
  outcome?: string;
  grants?: { guard?: Guard }[];
  guard?: Guard;
  term?: { epoch?: string };
  ineligible_reason?: string;
}

export interface HoldLimit {
  ms: number;
  /** The lock delay, if the request has its own. */
  delaySeconds: number | undefined;
}

export interface LockClaim {
  kind: "lock";
  name: string;
  spec: { mode: string; permits?: number; capacity?: number | undefined };
  fields: object;
  limit?: HoldLimit;
}

export interface TermClaim {
  kind: "term";
  name: string;
  fields: object;
  candidate: string;
  liveRank?: LiveRank;
  /** The caller stands again after a refusal, with its own pauses and warnings. */
  isLoop?: boolean;
}

/** The parts of an acquisition that differ between locks and terms. */
export type Claim = LockClaim | TermClaim;

export class Acquisition {
  /** Equal for requests that would get in each other's way. */
  readonly subject: string;
  /** The grant may no longer be relied on. */
  readonly loss = new Latch();
  /** The code should stop: the grant is lost, or it is still valid but `requestStop` was called. */
  readonly stopRequest = new Latch();
  /** A shutdown grants its code no more time: it has stopped, the grant is lost, or the period is over. */
  readonly graceEnded = new Latch();
  /** No code runs under it any more. */
  readonly stopped = new Latch();
  /** Nothing is left to send. */
  readonly ended = new Latch();
  /** 0 until it is granted. */
  token = 0n;
  guard = "";
  /** 0 unless it is a term. */
  epoch = 0n;
  /** The application has received the grant. */
  isEntered = false;
  /** The library runs a callback under the grant. Otherwise the application has a bare handle. */
  hasCallback = false;
  /** A job's code has returned, and the grant is only kept to record its result. */
  hasReturned = false;
  /** A leader's work has failed, which the end of its term records. */
  hasFailed = false;
  /** The time at which `holdAtMostMs` ends the grant. */
  heldUntil = Infinity;
  /** The pending request to release or hand over, with its reason or successor. */
  asked: { key: string; text: string } | undefined;
  readonly listeners = new Set<(text: string) => void>();
  readonly #id: string;
  readonly #identity: object;
  readonly #owner: string;
  readonly #granted = new Latch();
  /** The attempts that may have left a trace at the server. */
  #attempts = 0;
  /** The closing of the client has asked the code to stop before it returned. */
  #isInterrupted = false;
  #isReportedAsStopping = false;
  #queued: { revision: bigint; changed: Latch } | undefined;

  constructor(
    readonly session: Session,
    readonly claim: Claim,
    private readonly grace: Grace,
  ) {
    const isLock = claim.kind === "lock";
    this.subject = isLock ? `lock ${claim.name}` : `the term of ${claim.candidate} in ${claim.name}`;
    this.#id = session.add(this);
    this.#owner = isLock ? (session.spareOwners.pop() ?? this.#id) : "";
    this.#identity = isLock
      ? { session_id: session.id, acquisition_id: this.#id, owner_id: this.#owner }
      : { session_id: session.id, acquisition_id: this.#id, candidate_id: claim.candidate };
    this.refresh();
  }

  /** Applies a loss of the session, the closing of the client, and the end of the grace period. */
  refresh(): void {
    if (this.stopped.isSet) return;
    this.shouldStop();
    if (this.grace.over.isSet) this.graceEnded.set();
  }

  remainingMs(): number {
    const left = this.session.remainingMs();
    // A listener of another grant may ask before the session's loss has reached this one.
    if (!left) this.lose(describe(this.session.loss.reason));

    const allowed = this.hasReturned || this.heldUntil === Infinity ? Infinity : this.heldUntil - now();
    if (allowed <= 0) this.lose("it was held for longer than holdAtMostMs");
    return this.loss.isSet ? 0 : Math.min(left, allowed);
  }

  /** Brings `stopRequest` up to date, and returns whether it is set. */
  shouldStop(): boolean {
    // A term never ends by itself, so it has no grace period.
    const isDue = this.grace.isOver() || (this.claim.kind === "term" && this.session.cluster.closing.isSet);
    if (this.remainingMs() && isDue && !this.stopRequest.isSet) {
      this.#isInterrupted = !this.hasReturned;
      this.requestStop("the client was closed");
    }
    return this.stopRequest.isSet;
  }

  /** Asks the code to stop, for good. The grant stays valid until the code has returned. */
  requestStop(reason: string): void {
    this.#reportStopping();
    this.stopRequest.set(new LostError(`work under ${this.subject} must stop: ${reason}`));
  }

  /** Returns the reason why code that returns now does not count as complete, if there is one. */
  interruption(): unknown {
    if (!this.remainingMs()) return this.loss.reason;
    return this.#isInterrupted ? this.stopRequest.reason : undefined;
  }

  lose(reason: string): void {
    this.graceEnded.set();
    if (this.loss.isSet) return;
    const error = new LostError(`${this.subject} is lost: ${reason}`);
    this.#invalidate(() => error);
  }

  #invalidate(createError: () => LostError): void {
    this.loss.setLazily(createError);
    this.stopRequest.setLazily(() => this.loss.reason);
  }

  /** Waits for the grant, which may be invalid on arrival. Throws `BusyError` at the time `giveUp`. */
  async request(giveUp: number, callerStops: Stops): Promise<void> {
    const stops = [...callerStops, this.loss];
    const { lines, acquisitions } = this.session;
    const isCrowded = acquisitions.size > CROWD || lines.has(this.subject);
    if (!isCrowded || this.claim.kind !== "lock") return this.#request(giveUp, stops);

    const line = lines.get(this.subject) ?? new Slots();
    lines.set(this.subject, line);
    if (!(await line.take(stops, giveUp))) return this.#request(giveUp, stops);
    try {
      return await this.#request(giveUp, stops);
    } finally {
      line.giveBack();
      if (line.isIdle) lines.delete(this.subject);
    }
  }

  async #request(giveUp: number, stops: Stops): Promise<void> {
    await this.#awaitPredecessors(giveUp, stops);
    const queues = now() < giveUp;
    const liveRank = this.claim.kind === "term" ? this.claim.liveRank : undefined;
    const reading = liveRank && (await liveRank.readFirst(this.session, giveUp, stops));

    for (;;) {
      const response = await this.#send(queues, reading, giveUp, stops);
      const guard = response.grants?.[0]?.guard ?? response.guard;
      if (guard && (response.outcome === "GRANTED" || response.outcome === "LEADING")) {
        return this.#accept(guard, response.term?.epoch);
      }

      if (response.ineligible_reason && !this.#queued) {
        const reason = new Error(`it ${response.ineligible_reason}`);
        this.session.cluster.settings.warn(`this candidate cannot be elected in ${this.claim.name}`, reason);
      }
      if (response.outcome === "BUSY") this.#attempts--;
      if (now() >= giveUp) throw new BusyError(`${this.subject} was not granted in time`);

      if (reading && !this.#queued) void liveRank.follow(this.session, reading, [...stops, this.#granted]);
      this.#queued = { revision: revisionOf(response), changed: new Latch() };
      this.applyReport();
      const endWatch = this.claim.kind === "lock" ? this.session.cluster.chooser.watchQueued() : undefined;
      await waitAny([this.#queued.changed, ...stops], giveUp - now());
      endWatch?.();

      const entry = this.session.report.entries.get(this.#id);
      if (entry?.state === "GRANTED" && entry.guard) return this.#accept(entry.guard, entry.epoch);
    }
  }

  #accept(guard: Guard, epoch = "0"): void {
    this.epoch = BigInt(epoch);
    this.token = BigInt(guard.token);
    this.guard = guard.text;
    this.#granted.set();
    this.session.observe(this.token);
    this.applyReport();
  }

  applyReport(): void {
    const { revision, entries } = this.session.report;
    const entry = entries.get(this.#id);
    if (entry?.question) this.#answer(entry.question, entry.state === "WAITING");

    if (!this.token) {
      const isRecent = entry !== undefined || revision >= (this.#queued?.revision ?? 0n);
      if (isRecent && entry?.state !== "WAITING") this.#queued?.changed.set();
      return;
    }

    if (this.token > revision) return;
    if (entry?.state !== "GRANTED" || BigInt(entry.token ?? 0) !== this.token) {
      return this.lose(describeEnd("it was revoked", entry?.revocation));
    }

    const request = this.loss.isSet ? undefined : (entry.handover ?? entry.release_requested);
    const key = JSON.stringify(request);
    const text = entry.handover?.to_candidate_id ?? entry.release_requested?.reason ?? "";
    if (request && key !== this.asked?.key) for (const listener of this.listeners) listener(text);
    this.asked = request && { key, text };

    if (!entry.handover) return;
    if (this.listeners.size) this.#reportStopping();
    else this.requestStop(`a handover to ${text || "another candidate"} was requested`);
  }

  /** Shows a transfer that this candidate is alive. The next report repeats an unanswered question. */
  #answer(request: { question: string }, isWaiting: boolean): void {
    if (isWaiting && this.claim.kind === "term" && this.claim.liveRank?.ask(request.question)) return;

    const { cluster, timeline } = this.session;
    const send = () =>
      cluster.call("/v1/elections/update-candidate", request, { stops: [this.loss], timeline });
    void inBackground(send).catch(() => undefined);
  }

  /** Tells the cluster, once and in the background, that a leader was asked to stop. */
  #reportStopping(): void {
    if (this.claim.kind !== "term" || !this.token || this.#isReportedAsStopping) return;
    this.#isReportedAsStopping = true;
    void inBackground(() => this.#sendStopping());
  }

  async #sendStopping(): Promise<void> {
    const { cluster, timeline } = this.session;
    const request = { name: this.claim.name, stopping_token: String(this.token) };
    const stops = [this.loss];

    for (let failures = 0; !this.loss.isSet; failures++) {
      try {
        await cluster.call("/v1/elections/update-candidate", request, { stops, timeline });
        return;
      } catch (error) {
        if (this.loss.isSet) return;
        if (!isOutage(error)) {
          return cluster.settings.warn(`cannot report the stop of ${this.subject}`, error);
        }
      }
      await waitAny(stops, backoff(failures));
    }
  }

  /** Ends the acquisition, and waits a moment for the confirmation. No code may run under it any more. */
  async finish(patienceMs = ATTEMPT_MS + BRIEFLY_MS): Promise<void> {
    if (!this.stopped.isSet) void this.#end();
    const limitMs = this.session.loss.isSet ? BRIEFLY_MS : this.session.cluster.settings.timeoutMs;
    await waitAny([this.ended], Math.min(patienceMs, limitMs));
  }

  /** Records that nothing is left to send, which frees the id. */
  forget(): void {
    if (this.ended.isSet) return;
    this.session.remove(this.#id);
    this.ended.set();
  }

  async #end(): Promise<void> {
    const { session, claim, token } = this;
    this.stopped.set();
    this.graceEnded.set();
    const isHeld = token > 0n && this.remainingMs() > 0;
    this.#invalidate(() => new LostError(`${this.subject} was released`));
    if (this.#attempts === 0) return this.forget();

    // The application had the grant when the session missed its deadline, so its requests to other
    // systems may still be in flight. The lock delay covers those, but an explicit end would count as
    // a release and cancel it, so the grant is left to expire. One that was never used needs no delay.
    if (this.isEntered && session.isOverdue) return this.forget();

    // Unlike EndAcquisitions, releases run concurrently.
    if (isHeld && claim.kind === "lock") {
      const request = { ...this.#identity, name: claim.name, token: String(token) };
      const response = await session.release<Response>("/v1/locks/release", request).catch(() => undefined);
      if (response?.outcome === "RELEASED") {
        // After a single attempt, no request with this owner can still arrive.
        if (this.#attempts === 1) session.spareOwners.push(this.#owner);
        return this.forget();
      }
    }

    if (isHeld && this.hasFailed) {
      const request = { name: claim.name, token: String(token), failed: true };
      await session.release("/v1/elections/resign", request).catch(() => undefined);
    }
    session.end(this.#id);
  }

  /**
   * A session has only one candidate with each id, so candidacies take turns. Nor may an unconfirmed
   * release make a lock look busy to a caller who does not wait long.
   */
  async #awaitPredecessors(giveUp: number, stops: Stops): Promise<void> {
    const isTerm = this.claim.kind === "term";
    const soon = now() + ATTEMPT_MS;
    if (!isTerm && giveUp > soon) return;

    for (const other of this.session.acquisitions.values()) {
      if (other === this) return;
      if (other.subject !== this.subject || !(isTerm || other.stopped.isSet)) continue;

      const limit = other.stopped.isSet ? Math.max(giveUp, soon) : giveUp;
      if (!(await waitAny([other.ended, ...stops], limit - now())) && isTerm) {
        throw new BusyError(
          `${this.subject} was not granted in time: this client has another candidate with that id`,
        );
      }
      throwIfStopped(stops);
    }
  }

  /** Sends the request, and repeats it during an outage, so that a waiter keeps its place. */
  async #send(
    queues: boolean,
    reading: Reading | undefined,
    giveUp: number,
    stops: Stops,
  ): Promise<Response> {
    const { cluster, timeline } = this.session;
    const isLock = this.claim.kind === "lock";
    const path = isLock ? "/v1/locks/acquire" : "/v1/elections/stand";
    const waiting = isLock
      ? { wait_ms: queues ? 1 : 0, keep_place: queues, notify: queues, has_deadline: giveUp < Infinity }
      : {};
    const request = Object.assign({}, this.claim.fields, this.#identity, waiting, reading);

    for (;;) {
      try {
        return await cluster.call<Response>(path, request, {
          stops,
          timeline,
          onAttempt: () => this.#attempts++,
        });
      } catch (error) {
        if (isRefusal(error, "SESSION_GONE")) this.session.lose(describe(error));
        throwIfStopped(stops);
        if (!isOutage(error) || now() >= giveUp) throw error;
      }
    }
  }
}
