// Moves a client away from a silent member, and to a faster one. "The choice of a member" in
// docs/internals/holder-protocol.md is the rule.

import { afterReading, now } from "../clock.js";
import { Latch, type Stops, waitAny } from "../latch.js";
import type { Follower } from "./following.js";
import type { Member } from "./member.js";
import type { Members } from "./members.js";
import { sendProbe } from "./probe.js";
import { decode, WrongCluster } from "./response.js";
import type { Pin } from "./timeline.js";

const PATIENCE_MIN_MS = 250;
/** A queued waiter accepts silence for this multiple of the patience. */
const QUEUED_FACTOR = 10;
const PROBES_PER_COST = 3;
const GAIN_MIN_MS = 5;
const CALLS_BEFORE_SURVEY = 3;
const SURVEY_INTERVAL_MS = 60_000;
/** Time for which surveys skip a member that has failed. */
const AVOID_MS = 10_000;
/** After an election, a member needs a moment to learn its distance from the leader. */
const NOT_READY_MS = 1000;

interface Probe {
  ready?: boolean;
  leader_round_trip_us?: number;
}

/** The time without a response after which a member is probed. */
export class Patience {
  #usualMs = 0;

  get ms(): number {
    return Math.max(2 * this.#usualMs, PATIENCE_MIN_MS);
  }

  record(callMs: number): void {
    this.#usualMs = Math.max(callMs, this.#usualMs - (this.#usualMs - callMs) / 8);
  }
}

/** Returns the index of the cost that is worth a move, or -1. A member without a cost has `Infinity`. */
export function worthMoving(ownMs: number, othersMs: number[]): number {
  const least = Math.min(...othersMs);
  return ownMs - least >= Math.max(GAIN_MIN_MS, ownMs / 4) ? othersMs.indexOf(least) : -1;
}

export class Chooser {
  readonly #patience = new Patience();
  readonly #checking = new Set<Member>();
  #surveyAt = Infinity;
  #isSurveying = false;
  #term: string | undefined;

  constructor(
    private readonly members: Members,
    private readonly pin: Pin,
    private readonly follower: Follower,
    private readonly closed: Latch,
    private readonly isOrdered: boolean,
  ) {}

  /** Checks `member` if it falls silent during an attempt. Returns a function that ends the watch. */
  watch(member: Member, isStream = false): () => void {
    if (this.members.all.length === 1) return () => {};

    const started = now();
    const look = (): void => {
      // A stream that has opened may be quiet.
      if (isStream && member.answeredAt > started) return;

      const leftMs = Math.max(started, member.answeredAt) + this.#patience.ms - now();
      if (leftMs > 0) cancel = afterReading(leftMs, look);
      else void this.#check(member);
    };
    let cancel = afterReading(this.#patience.ms, look);
    return () => cancel();
  }

  /** Does the same for a queued waiter, which has no call open, and then repeats it at longer intervals. */
  watchQueued(): () => void {
    const look = (): void => {
      const intervalMs = QUEUED_FACTOR * this.#patience.ms;
      const leftMs = this.members.current.answeredAt + intervalMs - now();
      if (leftMs <= 0) void this.#check(this.members.current);
      cancelLater = afterReading(leftMs > 0 ? leftMs : intervalMs, look);
    };
    const cancelFirst = this.watch(this.members.current);
    let cancelLater = afterReading(QUEUED_FACTOR * this.#patience.ms, look);

    return () => {
      cancelFirst();
      cancelLater();
    };
  }

  /** Counts a successful call, and starts a survey if one is due. */
  onSuccess(member: Member, callMs: number, term = this.#term): void {
    this.#patience.record(callMs);
    if (this.isOrdered || member !== this.members.current) return;

    if (callMs >= GAIN_MIN_MS && !this.#isSurveying && now() >= this.#surveyAt) {
      this.#isSurveying = true;
      this.#surveyAt = now() + SURVEY_INTERVAL_MS;
      void this.#survey(member).finally(() => (this.#isSurveying = false));
    }

    const isNewTerm = this.#term !== undefined && term !== this.#term;
    this.#term = term;
    if (++member.successes === CALLS_BEFORE_SURVEY || isNewTerm) this.#surveyWithin(0);
  }

  async #check(member: Member): Promise<void> {
    const others = this.members.except(member);
    if (others.length === 0 || this.#checking.has(member)) return;
    this.#checking.add(member);

    const { answeredAt } = member;
    const patienceMs = this.#patience.ms;
    const ended = new Latch();
    const isSilent = (): boolean => !ended.isSet && member.answeredAt === answeredAt;
    void this.#probe(member, [ended]).then(() => isSilent() || ended.set());
    await waitAny([ended], patienceMs, afterReading);

    const tryOther = async (other: Member): Promise<void> => {
      if (!(await this.#probe(other, [ended])) || !isSilent()) return;
      ended.set();
      this.#patience.record(patienceMs);
      this.members.leave(member, other);
      member.declareSilent();
    };
    if (isSilent()) await Promise.all(others.map(tryOther));

    ended.set();
    this.#checking.delete(member);
  }

  #surveyWithin(ms: number): void {
    this.#surveyAt = Math.min(this.#surveyAt, now() + ms);
  }

  async #survey(member: Member): Promise<void> {
    const all = this.members.except(member);
    const others = all.filter((other) => now() - other.failedAt >= AVOID_MS);
    if (others.length < all.length) this.#surveyWithin(AVOID_MS);
    if (others.length === 0) return;

    const ownMs = await this.#cost(member);
    if (ownMs < GAIN_MIN_MS || ownMs === Infinity) return;
    const costs = await Promise.all(others.map((other) => this.#cost(other)));
    if (worthMoving(ownMs, costs) < 0) return;

    // The process may have been busy during the first measurement.
    const best = others[worthMoving(Math.min(ownMs, await this.#cost(member)), costs)];
    if (best) this.members.move(member, best);
  }

  async #cost(member: Member): Promise<number> {
    let least = Infinity;
    for (let probes = 0; probes < PROBES_PER_COST; probes++) {
      const started = now();
      const probe = await this.#probe(member, []);
      if (probe?.ready === false) {
        this.#surveyWithin(member === this.members.current ? NOT_READY_MS : AVOID_MS);
      }
      if (!probe?.ready) return Infinity;
      least = Math.min(least, now() - started + (probe.leader_round_trip_us ?? 0) / 1000);
    }
    return least;
  }

  /** Returns nothing after a failure. */
  async #probe(member: Member, stops: Stops): Promise<Probe | undefined> {
    const { timeline } = this.pin;
    try {
      const reply = await sendProbe(member, timeline, [...stops, this.closed]);
      if (reply.status === 200) return { ready: false, ...(JSON.parse(reply.body) as Probe) };

      const { result } = decode(reply);
      if (result instanceof WrongCluster) this.follower.consider(member, timeline, result);
      return undefined;
    } catch {
      return undefined;
    }
  }
}
