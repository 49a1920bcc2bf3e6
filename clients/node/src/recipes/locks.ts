import { keepAlive } from "../clock.js";
import { BusyError } from "../errors.js";
import type { Acquisition, Claim, LockClaim } from "../holder/acquisition.js";
import type { Holder } from "../holder/holder.js";
import { IDENTITY, withIdentity } from "../holder/identity.js";
import { enterScope } from "../holder/scope.js";
import { stopsOf, throwIfStopped } from "../latch.js";
import * as validate from "../validate.js";
import { Held, runUnder } from "./held.js";
import { Job, type OnceResult, type Run, type Schedule, SCHEDULE_OPTIONS } from "./job.js";
import { CRON_OPTIONS, type CronSchedule, Runner } from "./runner.js";

interface CommonOptions {
  /** Ends the wait with the signal's reason. As in Web Locks, it has no effect after the grant. */
  signal?: AbortSignal;
  /** Limits the wait, which then fails with `BusyError`. */
  waitMs?: number;
  /** Time for which the lock stays free after a loss, rounded up to seconds. Default: its policy's. */
  lockDelayMs?: number;
  /**
   * Ends the grant with `LostError` after this time. If the work does not stop, the lock is released
   * after another 2 s plus the lock delay, and only fencing protects the data. Default: no limit.
   */
  holdAtMostMs?: number;
  /** Text for operators. */
  labels?: Readonly<Record<string, string>>;
}

export interface LockOptions extends CommonOptions {
  /** Default: `exclusive`. */
  mode?: "exclusive" | "shared";
  /** Do not wait: the lock is `null` unless it is free. */
  ifAvailable?: boolean;
  /** The number of permits to take from a semaphore. Default with `of`: 1. */
  permits?: number;
  /** The semaphore's capacity. Default with `permits`: its policy's. */
  of?: number;
}

export interface OnceOptions extends CommonOptions, Schedule {}

export interface ServeOptions extends Omit<CommonOptions, "signal" | "waitMs">, CronSchedule {
  /** Ends the call. A run in progress continues undisturbed, and is awaited. */
  signal?: AbortSignal;
}

type Waiting = LockOptions & { ifAvailable?: false };
type Work<Lock, T> = (lock: Lock) => T | PromiseLike<T>;

const GRANT_OPTIONS = ["lockDelayMs", "holdAtMostMs", "labels"] as const;
const COMMON_OPTIONS = ["signal", "waitMs", ...GRANT_OPTIONS] as const;
const PERMITS_MAX = 1_000_000;

/** Locks and semaphores, in the style of the Web Locks API. They are fair, and not reentrant. */
export class Locks {
  readonly #holder: Holder;

  /** @internal */
  constructor(holder: Holder) {
    this.#holder = holder;
  }

  /**
   * Runs `work` under a lock, and releases it when `work` has settled. Rejects with `LostError` if the
   * lock was lost meanwhile, even if `work` succeeded.
   */
  request<T>(name: string, work: Work<Held, T>): Promise<T>;
  request<T>(name: string, options: Waiting, work: Work<Held, T>): Promise<T>;
  request<T>(name: string, options: LockOptions, work: Work<Held | null, T>): Promise<T>;
  async request<T>(name: string, second: LockOptions | Work<Held, T>, third?: Work<Held, T>): Promise<T> {
    if (typeof second === "function" && third !== undefined) {
      throw new TypeError("options must precede the callback");
    }
    const [options, given] = typeof second === "function" ? [{}, second] : [second, third];
    const work = validate.callback("the callback", given) as Work<Held | null, T>;

    return this.#acquire(name, options, async (granted) => (granted ? runUnder(granted, work) : work(null)));
  }

  /** Returns a lock that the caller must release. */
  acquire(name: string, options?: Waiting): Promise<Held>;
  acquire(name: string, options: LockOptions): Promise<Held | null>;
  async acquire(name: string, options: LockOptions = {}, ...extra: never[]): Promise<Held | null> {
    validate.noCallback([options, ...extra], "request");

    const scope = enterScope();
    return this.#acquire(name, options, (granted) => {
      scope.granted = granted;
      return granted && new Held(granted);
    });
  }

  /**
   * Declares a job's schedule, and runs `work` like `once` for each slot that this call gets. Any number of
   * processes may serve a job. Outages, errors of `work` and a lost lock are only logged.
   *
   * Resolves at the signal or the client's end, once a run in progress has settled. Rejects with
   * `RefusedError` for an invalid schedule, and for a refused login or permission.
   */
  async serve(name: string, options: ServeOptions, work: (lock: Held, run: Run) => unknown): Promise<void> {
    validate.options(options, [...CRON_OPTIONS, "signal", ...GRANT_OPTIONS]);
    validate.callback("the callback", work);
    throwIfStopped([this.#holder.cluster.closing]);

    const runner = new Runner(this.#holder, claimOf(name, options), options, stopsOf(options.signal));
    await keepAlive(runner.run(work));
  }

  /**
   * Runs `work` like `request`, unless a process has already started it in this slot, and records its
   * result. The wait for the lock outlasts outages, and lasts at least 3 s. By default it ends with the
   * slot, or never for a bare `slot`.
   */
  async once<T>(
    name: string,
    options: OnceOptions,
    work: (lock: Held, run: Run) => T | PromiseLike<T>,
  ): Promise<OnceResult<T>> {
    validate.options(options, [...SCHEDULE_OPTIONS, ...COMMON_OPTIONS]);
    validate.callback("the callback", work);

    const job = new Job(this.#holder, claimOf(name, options), options);
    return keepAlive(job.run(validate.wait(options.waitMs), stopsOf(options.signal), work));
  }

  async #acquire<T>(
    name: string,
    options: LockOptions,
    enter: (granted: Acquisition | null) => T | Promise<T>,
  ): Promise<T> {
    validate.options(options, ["mode", "ifAvailable", "permits", "of", ...COMMON_OPTIONS]);
    const ifAvailable = validate.flag("ifAvailable", options.ifAvailable);
    if (ifAvailable && options.waitMs !== undefined) {
      throw new TypeError("ifAvailable cannot be combined with waitMs");
    }
    const waitMs = ifAvailable ? 0 : validate.wait(options.waitMs);

    let wasGranted = false;
    const onGranted = (granted: Acquisition): T | Promise<T> => {
      wasGranted = true;
      return enter(granted);
    };
    try {
      return await keepAlive(
        this.#holder.acquire(claimOf(name, options), waitMs, stopsOf(options.signal), onGranted),
      );
    } catch (error) {
      if (ifAvailable && !wasGranted && error instanceof BusyError) return enter(null);
      throw error;
    }
  }
}

function claimOf(name: string, options: LockOptions): Claim {
  const spec = { name: validate.text("name", name), ...modeOf(options) };
  const fields = {
    locks: [spec],
    delay_s: validate.seconds("lockDelayMs", options.lockDelayMs, 0, 3_600_000),
    labels: options.labels === undefined ? IDENTITY : withIdentity(validate.labels(options.labels)),
  };
  if (options.holdAtMostMs === undefined) return { kind: "lock", name, spec, fields };

  const ms = validate.number("holdAtMostMs", options.holdAtMostMs, 1, Infinity);
  return { kind: "lock", name, spec, fields, limit: { ms, delaySeconds: fields.delay_s } };
}

function modeOf({ mode, permits, of }: LockOptions): LockClaim["spec"] {
  if (permits === undefined && of === undefined) {
    return {
      mode: `LOCK_MODE_${validate.choice("mode", mode ?? "exclusive", ["exclusive", "shared"]).toUpperCase()}`,
    };
  }
  if (mode !== undefined) throw new TypeError("mode cannot be combined with permits or of");

  const capacity = of === undefined ? undefined : validate.integer("of", of, 1, PERMITS_MAX);
  return {
    mode: "LOCK_MODE_PERMITS",
    capacity,
    permits: validate.integer("permits", permits ?? 1, 1, capacity ?? PERMITS_MAX),
  };
}
