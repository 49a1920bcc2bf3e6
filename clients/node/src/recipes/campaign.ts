// A candidate that stands for term after term; see "Candidates" in docs/internals/holder-protocol.md.

import { backoff, now } from "../clock.js";
import { TWO_CLUSTERS } from "../connection/split.js";
import {
  isDenied,
  isOutage,
  isRefusal,
  LostError,
  OutcomeUnknownError,
  UnavailableError,
} from "../errors.js";
import type { Acquisition, TermClaim } from "../holder/acquisition.js";
import type { Holder } from "../holder/holder.js";
import { isStopped, onAny, type Stops, waitAny } from "../latch.js";
import { describe } from "../text.js";
import { runUnder, Term } from "./held.js";

/** After a shorter term, the pause before the next candidacy grows. */
const STABLE_TERM_MS = 1000;

export class Campaign {
  readonly #stops: Stops;
  /** The candidacies since the last stable term. */
  #retries = 0;
  /** The refusals and failed terms since a term has ended without a failure. */
  #setbacks = 0;
  #lastRefusal = "";

  constructor(
    private readonly holder: Holder,
    private readonly claim: TermClaim,
    private readonly callerStops: Stops,
    private readonly work: (term: Term) => unknown,
    private readonly retryFailed: boolean,
  ) {
    this.#stops = [...callerStops, holder.cluster.closing];
  }

  async run(): Promise<void> {
    const claim = { ...this.claim, isLoop: true };

    while (!isStopped(this.#stops)) {
      let wasElected = false;
      let pauseMs: number;
      try {
        pauseMs = await this.holder.acquire(claim, undefined, this.#stops, (granted) => {
          wasElected = true;
          return this.#lead(granted);
        });
      } catch (error) {
        if (wasElected) throw error;
        if (isStopped(this.#stops)) return;
        pauseMs = this.#pauseAfter(error);
      }
      await waitAny(this.#stops, pauseMs);
    }
  }

  /** Runs the work of one term. Returns the pause after it, or throws the error that ends the campaign. */
  async #lead(granted: Acquisition): Promise<number> {
    granted.stopped.onSet(onAny(this.callerStops, () => granted.requestStop("the campaign was stopped")));
    this.#lastRefusal = "";

    let wasToldToStop = false;
    const term = new Term(granted);
    const serve = async (): Promise<void> => {
      const elected = now();
      try {
        await this.work.call(undefined, term);
      } catch (error) {
        wasToldToStop = granted.shouldStop() || granted.asked !== undefined;
        // The error may end the process, so the record must not be left to the background.
        if (!wasToldToStop) await term.fail();
        throw error;
      } finally {
        if (now() - elected > STABLE_TERM_MS) this.#retries = 0;
      }
    };

    try {
      await runUnder(granted, serve, term);
    } catch (error) {
      if (isStopped(this.#stops) && error instanceof LostError) return 0;
      if (!wasToldToStop && !this.retryFailed && !this.#isTemporary(error)) throw error;
      this.#warn(error);
    }

    if (granted.hasFailed) return setbackPause(this.#setbacks++);
    this.#setbacks = 0;
    return backoff(this.#retries++);
  }

  /** Returns the pause after a failed candidacy. Throws an error that neither time nor an operator repairs. */
  #pauseAfter(error: unknown): number {
    const { stranded } = this.holder.cluster.timeline;
    if (stranded) throw stranded;

    if (
      isDenied(error, this.holder.cluster.hasLoggedIn) ||
      isRefusal(error, "QUOTA", "QUEUE_FULL", TWO_CLUSTERS)
    ) {
      if (describe(error) !== this.#lastRefusal) {
        this.holder.cluster.settings.warn(`a candidacy in ${this.claim.name} was refused; retrying`, error);
      }
      this.#lastRefusal = describe(error);
      return setbackPause(this.#setbacks++);
    }

    if (!this.#isTemporary(error)) throw error;
    this.#warn(error);
    return backoff(this.#retries++);
  }

  #isTemporary(error: unknown): boolean {
    if (error instanceof UnavailableError || error instanceof OutcomeUnknownError) {
      // Settings that have worked may work again, for example after a rotation of certificates.
      return isOutage(error) || this.holder.cluster.timeline.clusterId > 0n;
    }
    return error instanceof LostError || isRefusal(error, "STALE_TOKEN", "QUEUE_FULL");
  }

  #warn(error: unknown): void {
    this.holder.cluster.settings.warn(`a campaign or term in ${this.claim.name} has ended`, error);
  }
}

/** Returns the pause after a refusal or a failed term, which doubles from 1 s to 5 s. */
function setbackPause(earlierSetbacks: number): number {
  return Math.min(1000 * 2 ** earlierSetbacks, 5000);
}
