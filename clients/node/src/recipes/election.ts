import { keepAlive } from "../clock.js";
import type { TermClaim } from "../holder/acquisition.js";
import type { Holder } from "../holder/holder.js";
import { IDENTITY, withIdentity } from "../holder/identity.js";
import { LiveRank } from "../holder/rank.js";
import { stopsOf, throwIfStopped } from "../latch.js";
import * as validate from "../validate.js";
import { Campaign } from "./campaign.js";
import { Term } from "./held.js";
import { type AbortOptions, stopsIn } from "./keys.js";
import { type Leader, leaderOf, observe, type StoredTerm } from "./observer.js";

const CANDIDATE_OPTIONS = ["id", "priority", "rank", "finalRank", "labels", "signal"] as const;

type Rank = bigint | number;

/** Returns a candidate's current rank, or `null` or `undefined` if it must not be elected. */
export type RankFunction = (
  signal: AbortSignal,
) => Rank | null | undefined | PromiseLike<Rank | null | undefined>;

/** Stops following all terms up to `endedEpoch`, for good, and then returns the rank like a `RankFunction`. */
export type FinalRankFunction = (endedEpoch: bigint, signal: AbortSignal) => ReturnType<RankFunction>;

export interface CandidateOptions {
  /** Names the candidate, for example in a transfer. Default: the host name and process ID. */
  id?: string;
  /** The greatest wins a vacant election; with a quorum, only among equal ranks. Default: 0. */
  priority?: number;
  /**
   * Decides among equal priorities; the greatest wins. An integer of 64 bits. Default: 0.
   *
   * A function is called before each candidacy, and while the candidate waits: every third of the TTL, and
   * every 500 ms during a vacancy. If it throws or takes more than a third of the TTL, the candidate is
   * ineligible. The signal of a late call aborts, and the next call waits until it has settled. It must not
   * block the event loop, which also renews the session. A warning is logged once if a call takes more than
   * half of the election's settling period.
   */
  rank?: Rank | RankFunction;
  /**
   * Needs a function as `rank`, and is called in its place when an election with a quorum has become vacant.
   * It has 60 s, never runs beside `rank`, and may be called again for the same epoch. Default: `rank` serves.
   * With it, the candidate is ineligible while the election has no quorum.
   */
  finalRank?: FinalRankFunction;
  /** A policy can require labels of the leader. */
  labels?: Readonly<Record<string, string>>;
  /** Withdraws the candidate. */
  signal?: AbortSignal;
}

type LoopOptions = CandidateOptions & { retryFailed?: boolean };
type Work = (term: Term) => unknown;

/** An election, which has at most one leader at a time. */
export class Election {
  readonly name: string;
  readonly #holder: Holder;

  /** @internal */
  constructor(holder: Holder, name: string) {
    this.#holder = holder;
    this.name = validate.text("name", name);
  }

  /**
   * Calls `work` for each term, with `value` published; returning resigns. Campaigns again after a term, an
   * outage, a full quota or queue, a second cluster among the endpoints, a missing permission, and a refused
   * login if an earlier one has succeeded.
   * The signal and the client's end abort the term's signal at once; this call resolves once `work` has settled.
   * A handover aborts it too, unless `work` listens with `onReleaseRequested`.
   *
   * If `work` throws before a loss or a request to stop or hand over, its term is recorded as failed, and this
   * call rejects, unless the error is one of this library's that may pass. Any later error is only logged.
   * With `retryFailed`, the candidate instead logs the error, pauses for 1 to 5 s, and stands again.
   */
  run(value: string, work: Work): Promise<void>;
  run(value: string, options: LoopOptions, work: Work): Promise<void>;
  async run(value: string, second: LoopOptions | Work, third?: Work): Promise<void> {
    if (typeof second === "function" && third !== undefined) {
      throw new TypeError("options must precede the callback");
    }
    const options = typeof second === "function" ? {} : second;
    const work = validate.callback("the callback", typeof second === "function" ? second : third);
    validate.options(options, [...CANDIDATE_OPTIONS, "retryFailed"]);
    const retryFailed = validate.flag("retryFailed", options.retryFailed);

    throwIfStopped([this.#holder.cluster.closing]);
    const claim = this.#claim(value, options, true);
    const campaign = new Campaign(this.#holder, claim, stopsOf(options.signal), work, retryFailed);
    await keepAlive(campaign.run()).catch((error: unknown) => {
      this.#holder.cluster.settings.warn(`no longer campaigning in ${this.name}`, error);
      throw error;
    });
  }

  /** Waits for one term, which the caller must `release` or `fail`. Rejects with `BusyError` after `waitMs`. */
  lead(value: string, options?: CandidateOptions & { waitMs?: number }): Promise<Term>;
  async lead(
    value: string,
    options: CandidateOptions & { waitMs?: number } = {},
    ...extra: never[]
  ): Promise<Term> {
    validate.noCallback([options, ...extra], "run");
    validate.options(options, [...CANDIDATE_OPTIONS, "waitMs"]);
    const claim = this.#claim(value, options, false);
    const waitMs = validate.wait(options.waitMs);

    return keepAlive(
      this.#holder.acquire(claim, waitMs, stopsOf(options.signal), (granted) => new Term(granted)),
    );
  }

  /** Returns the current leader, if there is one. */
  async leader(options: AbortOptions = {}): Promise<Leader | undefined> {
    type Response = { vacant?: boolean; term?: StoredTerm };
    const call = this.#holder.cluster.call<Response>(
      "/v1/elections/leader",
      { name: this.name },
      { stops: stopsIn(options) },
    );
    const { vacant, term } = await keepAlive(call);

    return vacant || !term ? undefined : leaderOf(term);
  }

  /**
   * Yields the current leader, or `undefined` for a vacancy, and then each change, through outages. A reader
   * that is slow or disconnected gets only the latest state. It throws when the signal or the client ends.
   */
  observe(options: AbortOptions = {}): AsyncGenerator<Leader | undefined, void> {
    return observe(this.#holder.cluster, this.name, stopsIn(options));
  }

  #claim(value: string, options: CandidateOptions, standsAgain: boolean): TermClaim {
    const candidate = validate.text("id", options.id ?? `${IDENTITY.host}-${IDENTITY.pid}`, 1, 128);
    const fields = {
      name: this.name,
      value: validate.text("value", value, 0, Infinity),
      priority: validate.integer("priority", options.priority ?? 0, -(2 ** 31), 2 ** 31 - 1),
      labels: withIdentity(validate.labels(options.labels)),
      stands_again: standsAgain,
      answers_questions: true,
    };
    const claim = { kind: "term", name: this.name, candidate } as const;
    // A null is refused, because it means "ineligible" as the result of a function.
    const { rank = 0, finalRank } = options;
    if (typeof rank !== "function") {
      if (finalRank !== undefined) throw new TypeError("finalRank needs a function as rank");
      return { ...claim, fields: { ...fields, rank: validate.int64("rank", rank) } };
    }

    const read = validate.callback("rank", rank);
    const readFinal = finalRank === undefined ? undefined : validate.callback("finalRank", finalRank);
    if (readFinal && options.id === undefined) {
      const reason = new Error("two processes of one replica would count twice for the quorum");
      this.#holder.cluster.settings.warn(`the candidate in ${this.name} needs an id`, reason);
    }
    const liveRank = new LiveRank(this.#holder.cluster, this.name, candidate, read, readFinal);
    return { ...claim, fields: { ...fields, live_rank: true, needs_quorum: !!readFinal }, liveRank };
  }
}
