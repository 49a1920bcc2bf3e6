/** The list of jobs, and a job's latest run and schedule. The runs are recorded in the keys `once/<lock name>`. */

import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { bytes, starting, text } from "../lib/keys.js";
import { URGENCY, asCommand, empty, facts, link, section, state, time } from "../lib/parts.js";
import { condition, conditionOf, conditionState, problemsOf } from "../lib/problems.js";
import { Table } from "../lib/table.js";
import { span, who, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */

const PREFIX = "once/";
/** Records that one list loads at most, for each readable range. */
const JOBS_MAX = 2_000;

/**
 * @param {Context} context
 * @returns {import("../main.js").Page}
 */
export function jobs(context) {
  const { cluster, redraw, changed } = context;
  /** @type {import("../lib/lists.js").List<any>} */
  let known = { items: [], isCut: false };
  const conditionOfJob = (/** @type {any} */ { name }) => condition("job", name, { kind: "good", text: "" });
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Jobs",
    key: ({ name }) => name,
    sortBy: "Result",
    filter: { label: "Filter by job, host or result", text: (job) => `${job.name} ${processOf(job)} ${job.state} ${conditionOfJob(job).text}` },
    columns: [
      { title: "Job", class: "name", cell: ({ name }) => link("jobs", name), order: ({ name }) => name },
      { title: "Last started", class: "tight", cell: (job) => time(job.started_unix_ms), order: (job) => Number(job.started_unix_ms ?? 0), isDescending: true },
      { title: "Process", cell: processOf, order: processOf },
      { title: "Next slot", class: "tight", cell: nextSlot, order: (job) => Number(job.status?.next_slots?.[0] ?? Infinity) },
      { title: "Result", class: "wide", cell: jobResult, order: (job) => URGENCY[conditionOfJob(job).kind] },
    ],
  });
  return {
    title: "Jobs",
    follow: (signal) =>
      reload(cluster, signal, [], async () => {
        known = await loadJobs(context, signal);
        changed();
      }, 2_500),
    view: () => [
      known.items.length > 0 ? table.view(known.items) : empty("No jobs. ", h("code", {}, "tenure job serve NAME --cron @hourly -- COMMAND"), " runs one."),
      known.isCut && h("p", { class: "quiet" }, 'Not all jobs are shown. Run "tenure ls jobs" to list all.'),
      asCommand(cluster.address, ["ls", "jobs"], "/v3/kv/range", starting(new TextEncoder().encode(PREFIX))),
    ],
  };
}

/**
 * Loads the jobs that the user may read, or the one with this name. A job has the fields of its latest
 * run, and its schedule in `status`.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {string} [name]
 * @returns {Promise<import("../lib/lists.js").List<any>>}
 */
export async function loadJobs({ cluster, permissions }, signal, name) {
  const inspect = (/** @type {string} */ name) => cluster.call("/v1/jobs/inspect", { name }, signal).catch(unlessRefused);
  if (name !== undefined) {
    const { run, schedule: status } = await inspect(name);
    return { items: run || status ? [{ name, ...run, status }] : [], isCut: false };
  }

  const found = new Map();
  let isCut = false;
  for (const range of permissions.readable(starting(new TextEncoder().encode(PREFIX)))) {
    const { kvs = [], more = false } = await cluster.call("/v3/kv/range", { ...range, limit: JOBS_MAX }, signal).catch(unlessRefused);
    for (const job of kvs.flatMap(decode)) {
      // Only the server knows whether a started run still holds its lock.
      found.set(job.name, job.state === "STARTED" ? { ...job, ...(await inspect(job.name)).run } : job);
    }
    isCut ||= more;
  }

  let after = "";
  let count = 0;
  do {
    const { schedules = [], next = "" } = await cluster.call("/v1/jobs/schedules", { after }, signal);
    for (const status of schedules) found.set(status.name, { name: status.name, ...found.get(status.name), status });
    count += schedules.length;
    after = next;
  } while (after && count < JOBS_MAX);
  return { items: [...found.values()], isCut: isCut || after !== "" };
}

/**
 * Ignores a missing permission or an invalid name.
 *
 * @param {unknown} error
 */
function unlessRefused(error) {
  if (error instanceof Failure && (error.kind === "denied" || error.kind === "refused")) return {};
  throw error;
}

/**
 * Returns the listed fields of the run in a key, or nothing if the key holds other data.
 *
 * @param {{key: string, value?: string}} pair
 * @returns {any[]}
 */
function decode({ key, value }) {
  const name = text(bytes(key))?.slice(PREFIX.length);
  let run;
  try {
    run = JSON.parse(new TextDecoder().decode(bytes(value)));
  } catch {
    return [];
  }
  if (!name || !Number.isInteger(run?.slot) || !["started", "succeeded", "failed"].includes(run.state)) return [];

  // Any client may have written the record, so its fields may have any type.
  const number = (/** @type {string} */ field) => [field, Number.isInteger(run[field]) ? run[field] : 0];
  const string = (/** @type {string} */ field) => [field, typeof run[field] === "string" ? run[field] : ""];
  const fields = [...["pid", "exit_code", "started_unix_ms"].map(number), ...["host", "error"].map(string)];
  return [{ name, state: run.state.toUpperCase(), ...Object.fromEntries(fields) }];
}

/** @param {any} job */
function processOf({ state: result, host, pid = 0 }) {
  return result ? who({ host: host || "?", pid: String(pid) }, "") : "";
}

/**
 * @param {any} job
 * @returns {Child}
 */
function nextSlot({ status }) {
  return status?.pause ? state("doubtful", "paused") : status?.next_times?.[0];
}

/**
 * Returns the state of a job's latest run, with the cause of a failure and a mark if the next is late.
 *
 * @param {any} job
 * @returns {Child}
 */
export function jobResult({ name, state: result, error, exit_code }) {
  const problems = problemsOf("job", name);
  const delays = problems.filter(({ code }) => code !== "job-failed");
  const detail = result === "INTERRUPTED" ? "result unknown" : error || (Number(exit_code) ? `exit code ${exit_code}` : "");

  const marks = delays.map((problem) => [conditionState(conditionOf(problem)), " "]);
  if (!result) return [marks, state("idle", "never run")];

  const isRecovering = result === "RUNNING" && delays.length < problems.length;
  const shown = isRecovering ? state("doubtful", "running after a failure") : state(["FAILED", "INTERRUPTED"].includes(result) ? "bad" : "good", word(result));
  return [marks, shown, detail && `: ${detail}`];
}

/**
 * @param {any} job
 * @returns {Child}
 */
export function lastRun(job) {
  if (!job.state) return undefined;
  const { started_unix_ms: started, finished_unix_ms: finished, overdue_unix_ms: overdue } = job;
  return facts([
    ["Process", processOf(job)],
    ["Started", time(started)],
    ["Finished", finished && [time(finished), ` after ${span(Math.max(0, finished - started) / 1_000)}`]],
    ["Last success", time(job.last_success_unix_ms, "none recorded")],
    ["Overdue from", overdue && time(overdue)],
    [job.manual ? "Manual run for" : "Slot", time(job.slot * 1_000)],
    ["Period", job.period_s && span(Number(job.period_s))],
    ["Time zone", job.time_zone],
    ["Attempt", job.attempt > 1 && job.attempt],
    ["Token", job.token],
  ]);
}

/**
 * @param {any} job
 * @returns {Child}
 */
export function scheduleOf({ status }) {
  if (!status) return undefined;
  const { schedule = {}, pause, next_times = [], runners = [], runner_count = 0 } = status;
  const unlisted = runner_count - runners.length;
  const processes = [...runners.map((/** @type {any} */ runner) => processOf({ ...runner, state: "WAITING" })), ...(unlisted > 0 ? [`${unlisted} more`] : [])];
  return section(
    "Schedule",
    facts([
      ["Expression", [h("code", {}, schedule.cron), ` in ${schedule.time_zone ?? "UTC"}`]],
      ["Paused", pause && [time(pause.since_unix_ms), pause.by && ` by ${pause.by}`, pause.reason && `: ${pause.reason}`]],
      ["Not started", status.unstarted_slot && time(status.unstarted_slot * 1_000)],
      ["Triggered", status.manual_run && time(status.manual_run.requested_unix_ms)],
      ["Next slots", next_times.join(", ")],
      ["Start within", schedule.start_within_s && span(Number(schedule.start_within_s))],
      ["Retries", schedule.retries],
      ["Runners", processes.join(", ") || (status.served ? "none" : "none; an outside scheduler starts it")],
    ]),
  );
}
