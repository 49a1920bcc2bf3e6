// Jobs that start at most once per slot. The server's Jobs service decides what is due.

import { types } from "node:util";

import { now } from "../clock.js";
import { ATTEMPT_MS, type Cluster } from "../connection/cluster.js";
import { BusyError, isOutage } from "../errors.js";
import type { Acquisition, Claim } from "../holder/acquisition.js";
import type { Holder } from "../holder/holder.js";
import { IDENTITY } from "../holder/identity.js";
import { join, Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";
import { describe, shorten } from "../text.js";
import * as validate from "../validate.js";
import { type Held, runUnder } from "./held.js";

/** Lets a simultaneous caller record its start, so that this one skips instead of failing. */
const WAIT_MIN_MS = 3000;
/** Time between a waiter's checks of the slot. Even on a slow disk, a free lock is granted sooner. */
const POLL_MS = 1000;
/** Time for which recording a result is retried. */
const RECORD_MS = 30_000;

/** Needs `perMs`, `cron` or `slot`. */
export interface Schedule {
  /** The period: a whole number of seconds. */
  perMs?: number;
  /** The crontab expression of the scheduler that makes this call, in place of `perMs`. */
  cron?: string;
  /** The scheduled time, in whole seconds. Default: the latest time of `cron`, or the start of the period. */
  slot?: Date;
  /** The IANA time zone to which periods or `cron` are aligned. Default: UTC. */
  timeZone?: string;
  /** Start the slot again unless it has succeeded. The job must tolerate repetition. */
  retry?: boolean;
  /** Time after a start from which the job is reported as overdue; 0 for never. */
  overdueAfterMs?: number;
}

/** @internal */
export const SCHEDULE_OPTIONS = ["perMs", "cron", "slot", "timeZone", "retry", "overdueAfterMs"] as const;

/** The start of a job. */
export interface Run {
  readonly slot: Date;
  /** 1, plus the retries in this slot. */
  readonly attempt: number;
  readonly host: string;
  readonly pid: number;
  readonly startedAt: Date;
  /** The run was requested with `tenure job trigger`. The slot of an extra run is the time of that request. */
  readonly manual: boolean;
  /** The crontab expression under which the run was started. */
  readonly cron: string | undefined;
}

/** Has this caller's run, or the one that made it skip. Its slot is time 0 if a paused job has never run. */
export type OnceResult<T> = { ran: true; run: Run; value: T } | { ran: false; run: Run };

/** The response to Check or Start. */
interface Decision {
  outcome?: "DUE" | "RUNNING" | "DONE";
  started?: boolean;
  slot_end?: string;
  warning?: string;
  run?: {
    slot?: string;
    attempt?: string;
    host?: string;
    pid?: string;
    started_unix_ms?: string;
    manual?: boolean;
    cron?: string;
  };
}

/** @internal */
export type Work<T> = (lock: Held, run: Run) => T | PromiseLike<T>;

/** @internal One occasion to run a job. */
export class Job {
  readonly #holder: Holder;
  readonly #claim: Claim;
  readonly #periodMs: number | undefined;
  readonly #request: object;

  constructor(holder: Holder, claim: Claim, schedule: Schedule) {
    this.#holder = holder;
    this.#claim = claim;
    this.#periodMs = schedule.perMs;
    this.#request = { name: claim.name, trigger: triggerOf(schedule) };
  }

  async run<T>(waitMs: number | undefined, stops: Stops, work: Work<T>): Promise<OnceResult<T>> {
    const began = now();
    // The wait for the lock outlasts an outage, and Start decides in any case.
    const first = await join(this.#check(stops), stops, ATTEMPT_MS).catch((error: unknown) => {
      if (!isOutage(error)) throw error;
      return undefined;
    });
    if (first?.outcome === "DONE") return this.#skip(first);

    const slotLeftMs = Number(first?.slot_end) ? Number(first?.slot_end) * 1000 - Date.now() : this.#periodMs;
    const leftMs = waitMs === undefined ? slotLeftMs : began + waitMs - now();
    // An infinite limit outlasts an outage, unlike an absent one.
    const limitMs = Math.max(leftMs ?? Infinity, WAIT_MIN_MS);
    const waitEnded = new Latch();
    const done = new Latch();
    void this.#pollUntilDone(done, waitEnded);

    try {
      return await this.#holder.acquire(this.#claim, limitMs, [...stops, done], (granted) => {
        waitEnded.set();
        return runUnder(granted, (held) => startJob(granted, held, this.#request, work));
      });
    } catch (error) {
      if (waitEnded.isSet) throw error;
      if (done.isSet) return this.#skip(done.reason as Decision);
      if (!(error instanceof BusyError)) throw error;

      const last = await this.#check(stops);
      if (last.outcome === "DUE") throw error;
      return this.#skip(last);
    } finally {
      waitEnded.set();
    }
  }

  #check(stops: Stops): Promise<Decision> {
    return this.#holder.cluster.call<Decision>("/v1/jobs/check", this.#request, { stops });
  }

  /** Spares this caller the wait for the end of another's run. Errors are left to Start. */
  async #pollUntilDone(done: Latch, waitEnded: Latch): Promise<void> {
    while (!(await waitAny([done, waitEnded], POLL_MS))) {
      const decision = await this.#check([waitEnded]).catch(() => undefined);
      if (decision?.outcome === "DONE") done.set(decision);
    }
  }

  #skip(decision: Decision): OnceResult<never> {
    return skip(this.#holder.cluster, this.#claim.name, decision);
  }
}

/** @internal Records a start for the trigger or offer in `occasion`, runs `work` if it is due, and records the result. */
export async function startJob<T>(
  granted: Acquisition,
  held: Held,
  occasion: object,
  work: Work<T>,
): Promise<OnceResult<T>> {
  const { cluster } = granted.session;
  const request = { ...occasion, host: IDENTITY.host, pid: IDENTITY.pid };
  const decision = await callWhileHeld(granted, "/v1/jobs/start", request, Infinity);
  if (!decision.started) return skip(cluster, held.name, decision);

  const run = runOf(decision);
  let failure: string | undefined;
  // The slot is now used, so the work gets its turn even if the client is closing.
  if (!granted.remainingMs()) throw granted.loss.reason;
  try {
    const value = await work(held, run);
    const interruption = granted.interruption();
    granted.hasReturned = true;
    if (interruption) failure = shorten(describe(interruption));
    return { ran: true, run, value };
  } catch (error) {
    failure = shorten(describe(error));
    throw error;
  } finally {
    await callWhileHeld(
      granted,
      "/v1/jobs/finish",
      { name: held.name, error: failure },
      now() + RECORD_MS,
    ).catch((error: unknown) => cluster.settings.warn(`cannot record the result of ${held.name}`, error));
  }
}

function skip(cluster: Cluster, name: string, decision: Decision): OnceResult<never> {
  if (decision.warning) cluster.settings.warn(`skipping ${name}`, new Error(decision.warning));
  return { ran: false, run: runOf(decision) };
}

async function callWhileHeld(
  granted: Acquisition,
  path: string,
  request: object,
  giveUp: number,
): Promise<Decision> {
  const { cluster, timeline } = granted.session;
  const stops = [granted.loss];

  for (;;) {
    if (!granted.remainingMs()) throwIfStopped(stops);
    try {
      return await cluster.call<Decision>(
        path,
        { ...request, token: String(granted.token) },
        { stops, timeline },
      );
    } catch (error) {
      if (!isOutage(error) || now() >= giveUp) throw error;
    }
  }
}

function triggerOf({ perMs, cron, slot, timeZone, retry, overdueAfterMs }: Schedule): object {
  if (perMs === undefined && cron === undefined && slot === undefined) {
    throw new TypeError("once needs perMs, cron or slot");
  }
  if (slot !== undefined && !types.isDate(slot)) throw new TypeError("slot must be a Date");
  if (slot?.getUTCMilliseconds()) {
    throw new RangeError(
      `slot must be the same whole second on all hosts, got ${slot.toISOString()}; for the current time, use perMs alone`,
    );
  }

  return {
    unix_ms: Date.now(),
    period_s: perMs === undefined ? 0 : exactSeconds("perMs", perMs, 1000),
    cron: cron === undefined ? undefined : validate.text("cron", cron, 1, Infinity),
    slot: slot && exactSeconds("slot", slot.getTime(), 0),
    time_zone: validate.text("timeZone", timeZone ?? "", 0),
    retry: validate.flag("retry", retry),
    overdue_after_s: validate.seconds("overdueAfterMs", overdueAfterMs, 0),
  };
}

function exactSeconds(name: string, ms: number, minMs: number): number {
  if (validate.number(name, ms, minMs) % 1000 !== 0) {
    throw new RangeError(`${name} must be a whole number of seconds, got ${ms} ms`);
  }
  return ms / 1000;
}

function runOf({ run = {} }: Decision): Run {
  return {
    slot: new Date(Number(run.slot ?? 0) * 1000),
    attempt: Number(run.attempt ?? 1),
    host: run.host ?? "",
    pid: Number(run.pid ?? 0),
    startedAt: new Date(Number(run.started_unix_ms ?? 0)),
    manual: run.manual ?? false,
    cron: run.cron || undefined,
  };
}
