import { backoff, keepAlive, now } from "../clock.js";
import { isOutage, isRefusal, LostError, OutcomeUnknownError, UnavailableError } from "../errors.js";
import type { Claim } from "../holder/acquisition.js";
import type { Holder } from "../holder/holder.js";
import { IDENTITY, withIdentity } from "../holder/identity.js";
import { LiveRank } from "../holder/rank.js";
import { isStopped, onAny, type Stops, stopsOf, throwIfStopped, waitAny } from "../latch.js";
import * as validate from "../validate.js";
import { Held, runUnder } from "./held.js";
import { type AbortOptions, stopsIn } from "./keys.js";

/** After a shorter term, the pause before the next campaign grows. */
const STABLE_TERM_MS = 1000;
const CANDIDATE_OPTIONS = ["id", "priority", "rank", "labels", "signal"] as const;

type Rank = bigint | number;

/** Returns a candidate's current rank, or `null` or `undefined` if it must not be elected. */
export type RankFunction = (
  signal: AbortSignal,
) => Rank | null | undefined | PromiseLike<Rank | null | undefined>;

export interface CandidateOptions {
  /** Names the candidate, for example in a transfer. Default: the host name and process ID. */
  id?: string;
  /** The greatest wins a vacant election. Default: 0. */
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
  /** A policy can require labels of the leader. */
  labels?: Readonly<Record<string, string>>;
  /** Withdraws the candidate. */
  signal?: AbortSignal;
}

export interface Leader {
  readonly id: string;
  readonly value: string;
  readonly token: bigint;
}

type Work = (term: Held) => unknown;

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
   * Calls `work` for each term, with `value` published; returning resigns. Campaigns again after a
   * term or an outage. The signal and the client's end abort the term's signal at once, and this call
   * resolves once `work` has settled. Any other error of `work` during a valid term rejects it.
   */
  run(value: string, work: Work): Promise<void>;
  run(value: string, options: CandidateOptions, work: Work): Promise<void>;
  async run(value: string, second: CandidateOptions | Work, third?: Work): Promise<void> {
    if (typeof second === "function" && third !== undefined) {
      throw new TypeError("options must precede the callback");
    }
    const options = typeof second === "function" ? {} : second;
    const work = validate.callback("the callback", typeof second === "function" ? second : third);
    validate.options(options, CANDIDATE_OPTIONS);

    throwIfStopped([this.#holder.cluster.closing]);
    await keepAlive(this.#campaign(this.#claim(value, options), stopsOf(options.signal), work));
  }

  /** Waits for one term, which the caller must release. Fails with `BusyError` after `waitMs`. */
  lead(value: string, options?: CandidateOptions & { waitMs?: number }): Promise<Held>;
  async lead(
    value: string,
    options: CandidateOptions & { waitMs?: number } = {},
    ...extra: never[]
  ): Promise<Held> {
    validate.noCallback([options, ...extra], "run");
    validate.options(options, [...CANDIDATE_OPTIONS, "waitMs"]);
    const claim = this.#claim(value, options);
    const waitMs = validate.wait(options.waitMs);

    return keepAlive(
      this.#holder.acquire(claim, waitMs, stopsOf(options.signal), (granted) => new Held(granted)),
    );
  }

  /** Returns the current leader, if there is one. */
  async leader(options: AbortOptions = {}): Promise<Leader | undefined> {
    type Response = { vacant?: boolean; term?: { token: string; value?: string; leader: { id: string } } };
    const call = this.#holder.cluster.call<Response>(
      "/v1/elections/leader",
      { name: this.name },
      { stops: stopsIn(options) },
    );
    const { vacant, term } = await keepAlive(call);

    return vacant || !term
      ? undefined
      : { id: term.leader.id, value: term.value ?? "", token: BigInt(term.token) };
  }

  async #campaign(claim: Claim, callerStops: Stops, work: Work): Promise<void> {
    const stops = [...callerStops, this.#holder.cluster.closing];

    for (let failures = 0; !isStopped(stops); failures++) {
      let wasElected = false;
      let wasToldToStop = false;
      const serve = async (term: Held): Promise<void> => {
        const elected = now();
        wasElected = true;
        try {
          await work(term);
        } finally {
          wasToldToStop = !term.remainingMs || isStopped(stops);
          if (now() - elected > STABLE_TERM_MS) failures = 0;
        }
      };

      try {
        await this.#holder.acquire(claim, undefined, stops, (granted) => {
          granted.stopped.onSet(onAny(callerStops, () => granted.lose("the campaign was stopped")));
          return runUnder(granted, serve);
        });
      } catch (error) {
        if (isStopped(stops) && (!wasElected || error instanceof LostError)) return;
        if (!wasToldToStop && !this.#isTemporary(error)) throw error;
        this.#holder.cluster.settings.warn(`a campaign or term in ${this.name} has ended`, error);
      }
      await waitAny(stops, backoff(failures));
    }
  }

  #isTemporary(error: unknown): boolean {
    if (error instanceof UnavailableError || error instanceof OutcomeUnknownError) {
      // Settings that have worked may work again, for example after a rotation of certificates.
      return isOutage(error) || this.#holder.cluster.timeline.clusterId > 0n;
    }
    return error instanceof LostError || isRefusal(error, "STALE_TOKEN", "QUEUE_FULL");
  }

  #claim(value: string, options: CandidateOptions): Claim {
    const candidate = validate.text("id", options.id ?? `${IDENTITY.host}-${IDENTITY.pid}`, 1, 128);
    const fields = {
      name: this.name,
      value: validate.text("value", value, 0, Infinity),
      priority: validate.integer("priority", options.priority ?? 0, -(2 ** 31), 2 ** 31 - 1),
      labels: withIdentity(validate.labels(options.labels)),
    };
    const claim = { kind: "term", name: this.name, candidate } as const;
    // A null is refused, because it means "ineligible" as the result of a function.
    const { rank = 0 } = options;
    if (typeof rank !== "function") {
      return { ...claim, fields: { ...fields, rank: validate.int64("rank", rank) } };
    }

    const read = validate.callback("rank", rank);
    const liveRank = new LiveRank(this.#holder.cluster, this.name, candidate, read);
    return { ...claim, fields: { ...fields, live_rank: true }, liveRank };
  }
}
