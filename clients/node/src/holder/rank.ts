// Ranks that follow the application. docs/internals/holder-protocol.md specifies them under "Live ranks".

import { now } from "../clock.js";
import type { Cluster } from "../connection/cluster.js";
import { DeclineError } from "../errors.js";
import { isStopped, join, Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";
import * as validate from "../validate.js";
import type { Session } from "./session.js";

/** The time between two readings while the election is vacant. */
const VACANT_INTERVAL_MS = 500;
/** The time up to which a reading suits any settling period. */
const QUICK_READING_MS = 500;
/** The least time that a wait limit leaves for the first reading. */
const FIRST_READING_MIN_MS = 2000;
/** The time that a function for the final rank has. */
const FINAL_READING_MS = 60_000;
/** The stream of an observer has a heartbeat every 10 s. */
const SILENCE_MS = 13_000;

/** Numbers the updates of all candidacies, so that a delayed update cannot block those of a later one. */
let updateCount = 0;

/** The result of one call of a rank function, as fields of a request. */
export interface Reading {
  rank?: string;
  ineligible: boolean;
  decline_reason?: string;
  /** Set if the rank is final for the vacancy after this epoch. */
  ended_epoch?: string;
}

type Read = (signal: AbortSignal) => unknown;
type ReadFinal = (endedEpoch: bigint, signal: AbortSignal) => unknown;

const INELIGIBLE: Reading = { ineligible: true };

/** Reads a rank function for the successive candidacies of one candidate. */
export class LiveRank {
  readonly #cluster: Cluster;
  readonly #name: string;
  readonly #candidate: string;
  readonly #read: Read;
  readonly #readFinal: ReadFinal | undefined;
  #isCalling = false;
  /** A failure was reported, and the function has not returned in time since. */
  #isFailing = false;
  /** The last update got no response. It may still be applied, also to a later candidacy. */
  #isUnconfirmed = false;
  #wasTooSlow = false;
  /** Passes a question to the readings of the current candidacy. */
  #onQuestion: ((question: string) => void) | undefined;

  constructor(cluster: Cluster, name: string, candidate: string, read: Read, readFinal?: ReadFinal) {
    this.#cluster = cluster;
    this.#name = name;
    this.#candidate = candidate;
    this.#read = read;
    this.#readFinal = readFinal;
  }

  /** Takes the reading for a new candidacy, whose wait ends at the time `giveUp`. Throws at a stop. */
  async readFirst(session: Session, giveUp: number, stops: Stops): Promise<Reading> {
    this.#onQuestion = undefined;
    const limitMs = Math.min(session.ttlMs / 3, Math.max(giveUp - now(), FIRST_READING_MIN_MS));
    const reading = await this.#takeReading(this.#read, limitMs, stops);
    throwIfStopped(stops);
    return reading;
  }

  /** Has a new reading answer the question of a transfer. Returns false if no readings are taken yet. */
  ask(question: string): boolean {
    this.#onQuestion?.(question);
    return this.#onQuestion !== undefined;
  }

  /** Takes readings until a stop, and sends those that are final or differ from the server's. Never throws. */
  async follow(session: Session, first: Reading, stops: Stops): Promise<void> {
    let sent = first;
    let isVacant = false;
    let vacated = new Latch();
    this.#observe(stops, (vacant) => {
      isVacant = vacant;
      if (vacant) vacated.set();
    });

    let asked: string | undefined;
    this.#onQuestion = (question) => {
      asked = question;
      vacated.set();
    };

    for (let lastRead = now(); ;) {
      const limitMs = session.ttlMs / 3;
      const intervalMs = isVacant ? Math.min(limitMs, VACANT_INTERVAL_MS) : limitMs;
      await waitAny([vacated, ...stops], lastRead + intervalMs - now());
      if (isStopped(stops)) return;

      // A vacancy that begins during this reading needs another one.
      vacated = new Latch();
      const question = asked;
      asked = undefined;
      lastRead = now();
      const epoch = await this.#awaitedEpoch(stops);
      const isFinal = epoch !== undefined && epoch !== sent.ended_epoch;
      const latest = await (isFinal
        ? this.#takeFinal(epoch, limitMs, stops)
        : this.#takeOrdinary(limitMs, stops));
      if (isStopped(stops)) return;

      // Only an ineligible reading has no rank.
      const hasChanged = latest.rank !== sent.rank || latest.decline_reason !== sent.decline_reason;
      const isNew = hasChanged || latest.ended_epoch !== undefined;
      // An update that withdraws the report makes the next reading due at once.
      if (isNew && !isFinal && sent.ended_epoch !== undefined) vacated.set();
      if (isNew) sent = latest;
      if (isNew || this.#isUnconfirmed || question) await this.#send(session, sent, question, stops);
    }
  }

  /** Returns the ended epoch, if the election is known to wait for final ranks. */
  async #awaitedEpoch(stops: Stops): Promise<string | undefined> {
    type Response = { awaits_reports?: boolean; term?: { epoch?: string } };
    const response = await this.#cluster
      .call<Response>("/v1/elections/leader", { name: this.#name }, { stops })
      .catch(() => undefined);

    return response?.awaits_reports ? (response.term?.epoch ?? "0") : undefined;
  }

  async #takeFinal(epoch: string, ordinaryLimitMs: number, stops: Stops): Promise<Reading> {
    const readFinal = this.#readFinal;
    const reading = readFinal
      ? await this.#takeReading((signal) => readFinal(BigInt(epoch), signal), FINAL_READING_MS, stops)
      : await this.#takeReading(this.#read, ordinaryLimitMs, stops);

    return reading.ineligible ? reading : { ...reading, ended_epoch: epoch };
  }

  async #takeOrdinary(limitMs: number, stops: Stops): Promise<Reading> {
    const began = now();
    const reading = await this.#takeReading(this.#read, limitMs, stops);

    const tookMs = now() - began;
    if (!reading.ineligible && tookMs > QUICK_READING_MS && !this.#wasTooSlow) {
      void this.#warnIfTooSlow(tookMs, stops);
    }
    return reading;
  }

  /** Warns once if a reading that took this long could miss the settling period. Never throws. */
  async #warnIfTooSlow(tookMs: number, stops: Stops): Promise<void> {
    type Response = { policy?: { settle_s?: string; quorum?: string } };
    const name = this.#name;
    const response = await this.#cluster
      .call<Response>("/v1/elections/leader", { name, detail: true }, { stops })
      .catch(() => undefined);

    // With a quorum, no outdated rank decides.
    if (Number(response?.policy?.quorum ?? 0) > 0) return;

    // If the leader fails during a reading, that one and the next must end within the period.
    const neededS = Math.ceil((2 * tookMs) / 1000);
    const settleS = Number(response?.policy?.settle_s ?? 0);
    if (settleS === 0 || settleS >= neededS || this.#wasTooSlow) return;

    this.#wasTooSlow = true;
    const took = `${(tookMs / 1000).toFixed(1)}s`;
    this.#cluster.settings.warn(
      `reading the rank for election ${name} took ${took}, so an outdated rank may decide`,
      new Error(`run \`tenure policy election ${name} --settle ${neededS}s\``),
    );
  }

  /** Reports whether the election is vacant, at each change, until a stop. */
  #observe(stops: Stops, report: (isVacant: boolean) => void): void {
    let isRefused = false;

    void this.#cluster.follow<{ started?: object; vacant?: object }>(
      "/v1/elections/observe",
      { name: this.#name },
      {
        silenceMs: SILENCE_MS,
        stops,
        onMessage: ({ started, vacant }) => {
          isRefused = false;
          if (started || vacant) report(!started);
        },
        onBreak: (error) => {
          if (!error || isRefused) return;
          isRefused = true;
          report(false);
          this.#cluster.settings.warn(
            `cannot observe ${this.#name}; the rank is not read at a vacancy`,
            error,
          );
        },
      },
    );
  }

  async #takeReading(read: Read, limitMs: number, stops: Stops): Promise<Reading> {
    try {
      const rank = await this.#call(read, limitMs, stops);
      const declines = rank === null || rank === undefined;
      const reading = declines ? INELIGIBLE : { rank: validate.int64("rank", rank), ineligible: false };
      this.#isFailing = false;
      return reading;
    } catch (error) {
      if (error instanceof DeclineError) {
        this.#isFailing = false;
        return { ...INELIGIBLE, decline_reason: error.message.toWellFormed() };
      }
      if (!this.#isFailing && !isStopped(stops)) {
        this.#isFailing = true;
        this.#cluster.settings.warn(`the rank function failed; ineligible in ${this.#name}`, error);
      }
      return INELIGIBLE;
    }
  }

  /** Calls a function, unless the previous call of either has not settled. Throws at the limit and at a stop. */
  async #call(read: Read, limitMs: number, stops: Stops): Promise<unknown> {
    throwIfStopped(stops);
    if (this.#isCalling) throw new Error("its previous call has not settled");

    const began = now();
    const controller = new AbortController();
    this.#isCalling = true;
    const call = Promise.resolve(controller.signal)
      .then(read)
      .finally(() => (this.#isCalling = false));

    try {
      const rank = await join(call, stops, limitMs);
      // A function that blocks the event loop returns before any timer fires.
      if (now() - began >= limitMs) throw new Error(`no result in ${Math.round(limitMs)} ms`);
      return rank;
    } finally {
      if (this.#isCalling) controller.abort();
    }
  }

  async #send(session: Session, reading: Reading, question: string | undefined, stops: Stops): Promise<void> {
    const identity = { name: this.#name, session_id: session.id, candidate_id: this.#candidate };
    const request = { ...identity, seq: ++updateCount, ...reading, question };

    try {
      await this.#cluster.call("/v1/elections/update-candidate", request, {
        stops,
        timeline: session.timeline,
      });
      this.#isUnconfirmed = false;
    } catch (error) {
      if (!this.#isUnconfirmed && !isStopped(stops)) {
        this.#cluster.settings.warn(`cannot update the rank in ${this.#name}`, error);
      }
      this.#isUnconfirmed = true;
    }
  }
}
