/** Loads and describes the latest runs of jobs, which are recorded in the keys `once/<lock name>`. */

import { Failure } from "./cluster.js";
import { bytes, encode, starting, text } from "./keys.js";
import { state } from "./parts.js";
import { now, who } from "./text.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */

/**
 * The latest run of a job. Times are in Unix milliseconds, and 0 if they are unknown.
 *
 * @typedef {object} Job
 * @property {string} name of its lock
 * @property {keyof typeof KINDS} state
 * @property {string} cause of a failure, such as `exit code 3`; may be empty
 * @property {string} process `host:pid`
 * @property {number} slot
 * @property {number} period seconds
 * @property {number} attempt
 * @property {number} token
 * @property {number} started
 * @property {number} finished
 * @property {number} lastSuccess
 * @property {number} overdue the time from which the job is overdue
 * @property {string} timeZone empty for UTC
 * @property {boolean} followsFailure
 */

const PREFIX = "once/";
/** Records that one list loads at most, for each readable range. */
const JOBS_MAX = 2_000;
const HOUR_S = 3_600;

/** The kind of each state, which decides its colour and order. */
const KINDS = /** @type {const} */ ({ running: "good", succeeded: "good", interrupted: "doubtful", failed: "bad" });

/**
 * Loads the jobs that the user may read, or the one with this name.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {any[]} locks locks that were just loaded; their holders need no further check
 * @param {string} [name]
 * @returns {Promise<import("./lists.js").List<Job>>}
 */
export async function loadJobs({ cluster, permissions }, signal, locks, name) {
  const whole = name === undefined ? starting(new TextEncoder().encode(PREFIX)) : { key: encode(PREFIX + name) };
  const heldTokens = new Map(locks.map((lock) => [lock.name, Number(lock.holders?.[0]?.token)]));

  /** @param {any} pair */
  const load = async (pair) => {
    const job = decode(pair);
    if (job?.state !== "running" || heldTokens.get(job.name) === job.token) return job;

    const { current } = await cluster.call("/v1/locks/check-token", { name: job.name, token: job.token }, signal);
    if (current) return job;

    // The job may have finished since its record was read.
    const { kvs: [latest] = [] } = await cluster.call("/v3/kv/range", { key: pair.key }, signal);
    if (latest?.mod_revision !== pair.mod_revision) return latest && decode(latest);
    return { ...job, state: "interrupted" };
  };

  /** @type {Job[]} */
  const items = [];
  let isCut = false;
  for (const range of permissions.readable(whole)) {
    const { kvs = [], more = false } = (await cluster.call("/v3/kv/range", { ...range, limit: JOBS_MAX }, signal).catch(unlessRefused)) ?? {};
    for (const pair of kvs) {
      const job = await load(pair).catch(unlessRefused);
      if (job) items.push(job);
    }
    isCut ||= more;
  }
  return { items, isCut };
}

/**
 * Ignores a missing permission or an invalid name, so that the page still shows the locks.
 *
 * @param {unknown} error
 * @returns {undefined}
 */
function unlessRefused(error) {
  if (error instanceof Failure && (error.kind === "denied" || error.kind === "refused")) return undefined;
  throw error;
}

/**
 * Returns the job in a key, or undefined if the key holds other data. A started job counts as running.
 *
 * @param {{key: string, value?: string}} pair
 * @returns {Job | undefined}
 */
function decode({ key, value }) {
  const name = text(bytes(key))?.slice(PREFIX.length);
  let run;
  try {
    run = JSON.parse(new TextDecoder().decode(bytes(value)));
  } catch {
    return undefined;
  }
  if (!name || !Number.isInteger(run?.slot) || !["started", "succeeded", "failed"].includes(run.state)) return undefined;

  // Any client may have written the record, so its fields may have any type.
  const number = (/** @type {string} */ field) => (Number.isInteger(run[field]) ? run[field] : 0);
  const string = (/** @type {string} */ field) => (typeof run[field] === "string" ? run[field] : "");
  const job = {
    name,
    state: run.state === "started" ? "running" : run.state,
    cause: string("error") || (number("exit_code") ? `exit code ${run.exit_code}` : ""),
    process: who({ host: string("host") || "?", pid: String(number("pid")) }, ""),
    slot: run.slot * 1_000,
    period: number("period_s"),
    attempt: number("attempt"),
    token: number("token"),
    started: number("started_unix_ms"),
    finished: number("finished_unix_ms"),
    lastSuccess: number(run.state === "succeeded" ? "finished_unix_ms" : "last_success_unix_ms"),
    timeZone: string("time_zone"),
    followsFailure: run.follows_failure === true,
  };
  return { ...job, overdue: overdueTime(job, run.overdue_after_s) };
}

/**
 * Returns the time from which a job is overdue, or 0 for never. recipes/src/job/record.rs explains the rule.
 *
 * @param {Omit<Job, "overdue">} job
 * @param {unknown} afterSeconds the job's own limit
 */
function overdueTime({ slot, period, started, timeZone }, afterSeconds) {
  if (typeof afterSeconds === "number") return afterSeconds > 0 ? started + afterSeconds * 1_000 : 0;
  if (period <= 0) return 0;

  const isTrailing = Math.floor((started - slot) / 1_000 / period) === 1;
  const margin = timeZone && period > HOUR_S ? HOUR_S : 0;
  return slot + (period * (isTrailing ? 3 : 2) + margin) * 1_000;
}

/** @param {Job} job */
export function isOverdue(job) {
  return job.overdue > 0 && now() >= job.overdue;
}

/**
 * Returns the kind by which a job is sorted.
 *
 * @param {Job} job
 */
export function jobKind(job) {
  return isOverdue(job) ? "bad" : KINDS[job.state];
}

/**
 * Returns the state of a job's latest run, with the cause of a failure and a mark if the job is overdue.
 *
 * @param {Job} job
 * @returns {Child}
 */
export function jobResult(job) {
  const detail = job.state === "interrupted" ? "result unknown" : job.cause;
  const isRecovering = job.state === "running" && job.followsFailure;
  const result = isRecovering ? state("doubtful", "running after a failure") : state(KINDS[job.state], job.state);
  return [isOverdue(job) && [state("bad", "overdue"), " "], result, detail && `: ${detail}`];
}
