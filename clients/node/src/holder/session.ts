// A session: renews itself, assigns acquisition ids, applies reports and ends acquisitions.
// docs/internals/holder-protocol.md specifies what this folder implements.

import { randomUUID } from "node:crypto";

import { inBackground } from "../background.js";
import { backoff, now, renewalInterval } from "../clock.js";
import { ATTEMPT_MS, type Cluster } from "../connection/cluster.js";
import type { Slots } from "../connection/slots.js";
import type { Timeline } from "../connection/timeline.js";
import { isOutage, LostError, RefusedError } from "../errors.js";
import { join, Latch, onAny, type Stops, waitAny } from "../latch.js";
import { describe } from "../text.js";
import type { Acquisition } from "./acquisition.js";
import { Deadline } from "./deadline.js";
import { IDENTITY } from "./identity.js";

/** Time for which an error waits for the confirmation of an end. */
export const BRIEFLY_MS = 1000;
/** Longest sleep before the clock is read again, because timers stop during a suspend. */
const TICK_MS = 500;
/** The stream of reports has a heartbeat every 5 s. */
const SILENCE_MS = 8000;
const ENDS_PER_CALL = 100;

interface End {
  how?: string;
  cause?: string;
  reason?: string;
}

export interface Guard {
  token: string;
  text: string;
}

interface Entry {
  id: string;
  state?: "WAITING" | "GRANTED" | "REVOKED";
  token?: string;
  /** Only in the report of the stream that announces the grant. */
  guard?: Guard;
  epoch?: string;
  release_requested?: { reason?: string };
  handover?: { to_candidate_id?: string };
  revocation?: End;
  /** The request that answers the question of a transfer. */
  question?: { question: string };
}

interface News {
  ttl?: string;
  report?: { revision?: string; acquisitions?: Entry[] };
  ended?: End;
}

const SESSIONS = Symbol.for("tenure-client.sessions");
/** Lets the test server wait for a holder. It is global, because test frameworks reload modules. */
export const liveSessions = ((globalThis as { [SESSIONS]?: Set<Session> })[SESSIONS] ??= new Set());

export class Session {
  readonly timeline: Timeline;
  readonly loss = new Latch();
  /** By id, in the order of their creation, until they have ended. */
  readonly acquisitions = new Map<string, Acquisition>();
  /** The turns at joining the queues of locks, by subject, while the session is crowded. */
  readonly lines = new Map<string, Slots>();
  /** The newest report. */
  report = { revision: 0n, entries: new Map<string, Entry>() };
  #knownRevision = 1n;
  #deadline: Deadline;
  #renewalFailure = "";
  #slots = 0n;
  /** Owner IDs of released locks. With one of these, the server rewrites keys instead of adding some. */
  readonly spareOwners: string[] = [];
  readonly #finishedIds: string[] = [];
  readonly #idsToEnd = new Set<string>();

  static async open(cluster: Cluster, stops: Stops): Promise<Session> {
    type Opened = { session?: { id: string; ttl: string }; tracks_acquisitions?: boolean };
    const request = { ttl: cluster.settings.ttlSeconds, labels: IDENTITY, client_key: randomUUID() };
    // A repeated request renews the session, so the attempt that was answered counts.
    const { session, tracks_acquisitions, sent } = await cluster.call<Opened>("/v1/sessions/open", request, {
      stops,
    });

    if (!session || !tracks_acquisitions) {
      throw new RefusedError("the cluster does not track acquisitions; upgrade all its members", "UNTRACKED");
    }
    const deadline = new Deadline(Number(session.ttl) * 1000, sent);
    cluster.timeline.ttlMs = Math.max(cluster.timeline.ttlMs, deadline.ttlMs);
    return inBackground(() => new Session(cluster, session.id, deadline));
  }

  private constructor(
    readonly cluster: Cluster,
    readonly id: string,
    deadline: Deadline,
  ) {
    this.#deadline = deadline;
    this.timeline = cluster.timeline;
    this.loss.onSet(onAny([this.timeline.ended, cluster.closed], (reason) => this.lose(describe(reason))));
    liveSessions.add(this);
    this.loss.onSet(() => liveSessions.delete(this));
    this.loss.onSet(() => this.refreshAcquisitions());

    void this.#watchDeadline();
    void this.#renew();
    void cluster.follow<News>(
      "/v1/sessions/follow",
      { session: id },
      {
        silenceMs: SILENCE_MS,
        stops: [this.loss],
        onMessage: (news) => this.#apply(news),
      },
    );
  }

  /** Returns the time for which the session may be relied on. Once it is 0, it stays 0. */
  remainingMs(): number {
    if (this.loss.isSet) return 0;
    const left = this.#deadline.stopAt - now();
    if (left > 0) return left;

    this.lose(
      `no renewal was confirmed in time: ${this.#renewalFailure || "the process was paused, or its event loop was blocked"}`,
    );
    return 0;
  }

  get ttlMs(): number {
    return this.#deadline.ttlMs;
  }

  /** Whether the deadline has passed. Grants must then expire, so that lock delays apply. */
  get isOverdue(): boolean {
    return now() >= this.#deadline.stopAt;
  }

  lose(reason: string): void {
    this.loss.set(new LostError(reason));
  }

  observe(revision: bigint): void {
    if (revision > this.#knownRevision) this.#knownRevision = revision;
  }

  /** Returns the id for a new acquisition. */
  add(acquisition: Acquisition): string {
    const id = String(BigInt(this.#finishedIds.pop() ?? this.#slots++ << 40n) + 1n);
    this.acquisitions.set(id, acquisition);
    return id;
  }

  remove(id: string): void {
    this.acquisitions.delete(id);
    this.#finishedIds.push(id);
  }

  refreshAcquisitions(): void {
    for (const acquisition of this.acquisitions.values()) acquisition.refresh();
  }

  /** Ends an acquisition in any state, in the background. */
  end(id: string): void {
    const isIdle = this.#idsToEnd.size === 0;
    this.#idsToEnd.add(id);
    if (isIdle) void this.#endBatches();
  }

  /** Sends a request that gives up something of this session. */
  release<T>(path: string, request: object): Promise<T> {
    return this.cluster.call<T>(path, request, { timeline: this.timeline, isRelease: true });
  }

  /** Ends the session, or leaves it to expire if a handle has not been released. */
  async close(): Promise<void> {
    const all = [...this.acquisitions.values()];
    const handles = all.filter((one) => one.isEntered && !one.stopped.isSet);
    const others = all.filter((one) => !handles.includes(one));
    for (const { stopped } of others) await waitAny([stopped]);

    if (handles.length > 0) {
      for (const { subject } of handles) {
        this.cluster.settings.warn(`${subject} is left to expire`, new Error("its handle was not released"));
      }
      await Promise.all(others.map((one) => one.finish()));
    }
    this.lose("the client was closed");
    if (handles.length > 0 || this.isOverdue || this.timeline.ended.isSet) return;

    await join(this.release("/v1/sessions/close", { session: this.id }), [], ATTEMPT_MS + BRIEFLY_MS).catch(
      (error: unknown) => this.cluster.settings.warn("the session is left to expire", error),
    );
  }

  async #endBatches(): Promise<void> {
    let failures = 0;
    while (this.#idsToEnd.size > 0) {
      const ids = [...this.#idsToEnd].slice(0, ENDS_PER_CALL);
      try {
        await this.release("/v1/sessions/end-acquisitions", { session: this.id, acquisition_ids: ids });
      } catch (error) {
        if (!this.loss.isSet) this.cluster.settings.warn("cannot release a lock or term yet", error);
        // After any other error, the next report that lists these ids causes a retry.
        if (isOutage(error) && now() < this.#deadline.endAt) {
          await waitAny([], backoff(failures++));
          continue;
        }
      }

      for (const id of ids) {
        this.#idsToEnd.delete(id);
        this.acquisitions.get(id)?.forget();
      }
    }
  }

  async #watchDeadline(): Promise<void> {
    while (!this.loss.isSet) await waitAny([this.loss], Math.min(this.remainingMs(), TICK_MS));
  }

  async #renew(): Promise<void> {
    while (this.remainingMs()) {
      await this.#awaitRenewalTime();

      this.#renewalFailure = "no response";
      for (let failures = 0; this.remainingMs(); failures++) {
        try {
          await this.#beat();
          break;
        } catch (error) {
          this.#renewalFailure = describe(error);
          await waitAny([this.loss], Math.min(backoff(failures), Math.max(this.remainingMs() / 8, 20)));
        }
      }
      this.#renewalFailure = "";
    }
  }

  /** A renewal takes several turns of the event loop, so it starts earlier while these are slow. */
  async #awaitRenewalTime(): Promise<void> {
    const { sent, ttlMs } = this.#deadline;
    const due = sent + renewalInterval(ttlMs);
    let { lagMs } = this.#deadline;

    while (this.remainingMs() && now() + 2 * lagMs < due) {
      const wakeAt = Math.min(due, now() + Math.min(TICK_MS, ttlMs / 12));
      await waitAny([this.loss], wakeAt - now());
      lagMs = now() - wakeAt;
    }
  }

  async #beat(): Promise<void> {
    const known = this.#knownRevision;
    const request = { sessions: [this.id], report: true, known_revision: String(known) };
    const limits = { giveUp: now() + this.#deadline.attemptMs, timeoutMs: Infinity, stops: [this.loss] };
    const response = await this.cluster.attempt<{ beats?: News[] }>("/v1/sessions/beat", request, limits);
    const beat = response.beats?.[0];
    if (!beat) throw new Error("the response contains no renewal");

    const ttlMs = Number(beat.ttl) * 1000;
    if (!(ttlMs > 0)) return this.#apply({ ended: beat.ended ?? {} });
    if (!beat.report) throw new Error("the renewal contains no report");
    if (BigInt(beat.report.revision ?? 0) < known) {
      return this.lose("the cluster has lost history, for example in a restore");
    }

    // The report comes first, so that a revoked grant never gets the new deadline.
    this.#apply(beat);
    if (!this.remainingMs()) return;
    this.#deadline = new Deadline(ttlMs, response.sent, this.#deadline);

    for (const id of this.report.entries.keys()) if (!this.acquisitions.has(id)) this.end(id);
  }

  #apply({ report, ended }: News): void {
    const revision = BigInt(report?.revision ?? 0);
    if (report && revision >= this.report.revision) {
      this.observe(revision);
      this.report = { revision, entries: new Map(report.acquisitions?.map((entry) => [entry.id, entry])) };
      for (const acquisition of this.acquisitions.values()) acquisition.applyReport();
    }

    if (ended) this.lose(describeEnd("the server ended the session", ended));
  }
}

/** Returns `what` with the cause and the operator's reason, as far as they are known. */
export function describeEnd(what: string, end: End = {}): string {
  return [what, (end.how ?? end.cause)?.toLowerCase(), end.reason].filter(Boolean).join(": ");
}
