// Jobs whose schedule the cluster stores. The server offers work that is due to one runner at a time.

import { inBackground } from "../background.js";
import { SERVE_JOB } from "../connection/cluster.js";
import { BusyError, INVALID_ARGUMENT, isDenied, RefusedError, UntrustedError } from "../errors.js";
import type { Claim } from "../holder/acquisition.js";
import type { Holder } from "../holder/holder.js";
import { IDENTITY } from "../holder/identity.js";
import { isStopped, Latch, type Stops, waitAny } from "../latch.js";
import * as validate from "../validate.js";
import { runUnder } from "./held.js";
import { startJob, type Work } from "./job.js";

/** The stream has a heartbeat every 30 s. */
const SILENCE_MS = 39_000;
/** The number of breaks without a response that is reported as an outage. */
const BREAKS_REPORTED = 8;

export interface CronSchedule {
  /** The five fields of a crontab, optionally after one for seconds, or a name such as `@daily`. */
  cron: string;
  /** The IANA time zone in which `cron` is read. Default: UTC. */
  timeZone?: string;
  /** Time after which a slot that has not started is missed. Default: it stays due until the next slot. */
  startWithinMs?: number;
  /** How often a failed or interrupted slot is started again, until the next. The job must tolerate that. */
  retries?: number;
}

/** @internal */
export const CRON_OPTIONS = ["cron", "timeZone", "startWithinMs", "retries"] as const;

interface Response {
  declared_in?: string;
  offer?: object;
  warning?: string;
  last?: boolean;
}

/** @internal One call of `Locks.serve`. */
export class Runner {
  readonly #request: { declared_in?: string; [field: string]: unknown };
  readonly #stops: Stops;
  /** Has the error that ends the call. */
  readonly #failed = new Latch();
  /** The latest offer, which replaces any that has arrived during the same run. */
  #offer: object = {};
  #offered = new Latch();
  /** The breaks of the stream since its latest response. */
  #breaks = 0;

  constructor(
    private readonly holder: Holder,
    private readonly claim: Claim,
    { cron, timeZone, startWithinMs, retries }: CronSchedule,
    callerStops: Stops,
  ) {
    this.#stops = [...callerStops, holder.cluster.closing, this.#failed];
    this.#request = {
      name: claim.name,
      schedule: {
        cron: validate.text("cron", cron, 1, Infinity),
        time_zone: validate.text("timeZone", timeZone ?? "", 0),
        start_within_s: validate.seconds("startWithinMs", startWithinMs, 0),
        retries: validate.integer("retries", retries ?? 0, 0, 2 ** 32 - 1),
      },
      host: IDENTITY.host,
      pid: IDENTITY.pid,
      // Each opening of the stream encodes the request again, and so reads the clock.
      get unix_ms(): number {
        return Date.now();
      },
    };
  }

  async run(work: Work<unknown>): Promise<void> {
    void inBackground(() => this.#listen());

    while ((await waitAny([this.#offered, ...this.#stops])) && !isStopped(this.#stops)) {
      this.#offered = new Latch();
      await this.#start(this.#offer, work);
    }

    if (!this.#failed.isSet) return;
    this.#warn(`no longer serving job ${this.claim.name}`, this.#failed.reason);
    throw this.#failed.reason;
  }

  /** Runs the offered work, unless another runner has been faster. Only a denied start ends the runner. */
  async #start(offer: object, work: Work<unknown>): Promise<void> {
    const { name } = this.claim;
    let hasStarted = false;
    const noteStart: Work<unknown> = (lock, run) => {
      hasStarted = true;
      return work(lock, run);
    };

    try {
      await this.holder.acquire(this.claim, 0, this.#stops, (granted) =>
        runUnder(granted, (held) => startJob(granted, held, { name, offer, unix_ms: Date.now() }, noteStart)),
      );
    } catch (error) {
      if (hasStarted) this.#warn(`job ${name} has failed`, error);
      else if (isDenied(error, true)) this.#failed.set(error);
      else if (!(error instanceof BusyError) && !isStopped(this.#stops)) {
        this.#warn(`cannot start job ${name}, which stays due`, error);
      }
    }
  }

  /** Keeps a stream open, also during a run, and replaces it at once after its last response. */
  async #listen(): Promise<void> {
    while (!isStopped(this.#stops)) {
      const replaced = new Latch();
      await this.holder.cluster.follow<Response>(SERVE_JOB, this.#request, {
        silenceMs: SILENCE_MS,
        stops: [...this.#stops, replaced],
        onMessage: ({ declared_in, offer, warning, last }) => {
          this.#breaks = 0;
          if (Number(declared_in)) this.#request.declared_in = declared_in!;
          if (warning) this.#warn(`job ${this.claim.name}`, new Error(warning));
          if (offer) {
            this.#offered.set();
            this.#offer = offer;
          }
          if (last) replaced.set();
        },
        onBreak: (error) => this.#onBreak(error),
      });
    }
  }

  /** Ends the runner after an error that no retry can cure. Logs other refusals, and an outage once. */
  #onBreak(error: unknown): void {
    const { timeline, lastFailure } = this.holder.cluster;
    const isInvalid = error instanceof RefusedError && error.code === INVALID_ARGUMENT;
    // Certificates that have worked may work again, for example after a rotation.
    const isUntrusted = error instanceof UntrustedError && !timeline.clusterId;

    if (isInvalid || isUntrusted || isDenied(error, true) || timeline.stranded) {
      this.#failed.set(timeline.stranded ?? error);
    } else if (error || ++this.#breaks === BREAKS_REPORTED) {
      this.#warn(
        `cannot wait for the slots of job ${this.claim.name}; retrying`,
        error ?? new Error(lastFailure),
      );
    }
  }

  #warn(what: string, error: unknown): void {
    this.holder.cluster.settings.warn(what, error);
  }
}
