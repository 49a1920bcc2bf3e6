/** The list of jobs, and a job's latest run, schedule and actions. The runs are recorded in the keys `once/<lock name>`. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { below, bytes, encode, starting, text } from "../lib/keys.js";
import { Loaded, optional } from "../lib/loaded.js";
import { URGENCY, asCommand, facts, link, section, state, time } from "../lib/parts.js";
import { conditionState, problemsOf, withProblem } from "../lib/problems.js";
import { Table } from "../lib/table.js";
import { count, span, who, word } from "../lib/text.js";

const PREFIX = "once/";
/** Records that one list loads at most, for each readable range. */
const JOBS_MAX = 2_000;
const CUT = 'Not all jobs are loaded. Run "tenure ls jobs" to list all.';

/**
 * @param {Context} context
 * @returns {Page<Loaded<any>>}
 */
export function jobs(context) {
  const { cluster, redraw } = context;
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Jobs",
    key: ({ name }) => name,
    sortBy: "Result",
    none: ["No jobs. ", h("code", {}, "tenure job serve NAME --cron @hourly -- COMMAND"), " runs one."],
    filter: { label: "Filter by job, host or result", text: (job) => `${job.name} ${processOf(job)} ${jobCondition(job).text}` },
    columns: [
      { title: "Job", class: "name", cell: ({ name }) => link("jobs", name), order: ({ name }) => name },
      { title: "Last started", class: "tight", cell: (job) => time(job.started_unix_ms), order: (job) => Number(job.started_unix_ms ?? 0), isDescending: true },
      { title: "Process", cell: processOf, order: processOf },
      { title: "Next slot", class: "tight", cell: nextSlot, order: (job) => Number(job.status?.next_slots?.[0] ?? Infinity) },
      { title: "Result", class: "wide", cell: jobResult, order: (job) => URGENCY[jobCondition(job).kind] },
    ],
  });
  return {
    title: "Jobs",
    every: 2_500,
    load: (signal) => loadJobs(context, signal),
    view: (loaded) => [table.view(loaded), asCommand(cluster.address, ["ls", "jobs"], "/v3/kv/range", starting(new TextEncoder().encode(PREFIX)))],
  };
}

/**
 * Loads the jobs that the user may read, or the one with this name. A job has the fields of its latest
 * run, and its schedule in `status`.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {string} [name]
 * @returns {Promise<Loaded<any>>}
 */
export async function loadJobs(context, signal, name) {
  const { cluster, permissions } = context;
  if (name !== undefined) {
    const { run, schedule: status } = await cluster.call("/v1/jobs/inspect", { name }, signal);
    return new Loaded(run || status ? [{ name, ...run, status }] : []);
  }

  const records = starting(new TextEncoder().encode(PREFIX));
  const gaps = [permissions.gap(records), permissions.gap(below("lock"))];
  const found = new Map();
  for (const range of permissions.readable(records)) {
    const { kvs = [], more } = await cluster.call("/v3/kv/range", { ...range, limit: JOBS_MAX }, signal);
    for (const job of kvs.flatMap(decode)) {
      // Only the server knows whether a started run still holds its lock.
      const [inspected] = job.state === "STARTED" ? (await optional("The job", loadJobs(context, signal, job.name))).items : [];
      found.set(job.name, { ...job, ...inspected });
    }
    gaps.push(more && CUT);
  }

  const schedules = await optional("Schedules", loadSchedules(context, signal));
  for (const status of schedules.items) found.set(status.name, { name: status.name, ...found.get(status.name), status });
  return new Loaded([...found.values()], ...gaps, ...schedules.gaps);
}

/**
 * @param {Context} context
 * @param {AbortSignal} signal
 */
async function loadSchedules({ cluster }, signal) {
  const all = [];
  let after = "";
  do {
    const { schedules = [], next = "" } = await cluster.call("/v1/jobs/schedules", { after }, signal);
    all.push(...schedules);
    after = next;
  } while (after && all.length < JOBS_MAX);
  return new Loaded(all, after !== "" && CUT);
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
 * Returns the state of a job's latest run, with the cause of a failure, and any other problem of the job.
 *
 * @param {any} job
 * @returns {Condition}
 */
function jobCondition({ name, state: result, error, exit_code }) {
  if (!result) return withProblem("job", name, { kind: "idle", text: "never run" });
  if (result !== "FAILED" && result !== "INTERRUPTED") return withProblem("job", name, { kind: "good", text: word(result) });

  const detail = result === "INTERRUPTED" ? "result unknown" : error || (Number(exit_code) ? `exit code ${exit_code}` : "");
  const isLate = problemsOf("job", name).some(({ code }) => code === "job-overdue");
  return { kind: "bad", text: `${word(result)}${detail && `: ${detail}`}${isLate ? " (overdue)" : ""}` };
}

/** @param {any} job */
export function jobResult(job) {
  return conditionState(jobCondition(job));
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {Loaded<any>} loaded has at most one job
 * @returns {Child}
 */
export function jobView(context, name, loaded) {
  const { actions } = context;
  return loaded.view(
    ([job]) => [
      h("p", { key: "job", class: "summary" }, "Last run: ", jobResult(job), job.status?.pause && [" ", nextSlot(job)]),
      lastRun(job),
      job.status && h("div", { key: "buttons" }, actions.buttons("job", ...jobActions(context, job))),
      actions.form("job"),
      scheduleOf(job),
    ],
    `No run of a job named ${name} is recorded.`,
  );
}

/**
 * Returns the actions for a job with a schedule. Its version changes with each of them.
 *
 * @param {Context} context
 * @param {any} job
 * @returns {Action[]}
 */
function jobActions({ permissions }, { name, state: result, status: { version = "0", schedule, pause, unstarted_slot, manual_run, runner_count } }) {
  const record = { key: encode(`${PREFIX}${name}`) };
  const isPermitted = permissions.allow("WRITE", below("lock", { name })) && permissions.allow("READ", record) && permissions.allow("WRITE", record);
  const isRunning = result === "RUNNING";
  const mayRetry = schedule?.retries && (result === "FAILED" || result === "INTERRUPTED");
  const resumed = unstarted_slot ? ["is due at once, for its slot of ", time(unstarted_slot * 1_000)] : `will run again at its next slot${mayRetry ? ", or earlier for a retry" : ""}`;
  return [
    {
      label: pause ? "Resume" : "Pause",
      isPermitted,
      seen: [version, pause && unstarted_slot],
      says: pause ? [`${name} `, resumed, ". The slots of the pause are not made up for."] : `No slot of ${name} will start until it is resumed. A run in progress continues.`,
      fields: pause ? [] : [REASON],
      run: async ({ call, id, by, reason }) => {
        await call("/v1/jobs/pause", { name, condition: { version, request_id: id }, paused: !pause, by, reason });
        return `${name} was ${pause ? "resumed" : "paused"}.`;
      },
    },
    {
      label: "Trigger",
      isPermitted: isPermitted && Number(runner_count) > 0 && !manual_run,
      seen: [version, isRunning],
      says: `Starts an extra run of ${name} ${isRunning ? "once the current run has ended" : "now"}. ${count(runner_count, "runner waits", "runners wait")} for it.${pause ? " The job stays paused." : ""}`,
      run: async ({ call, id }) => {
        await call("/v1/jobs/trigger", { name, condition: { version, request_id: id } });
        return `${name} was triggered.`;
      },
    },
  ];
}

/**
 * @param {any} job
 * @returns {Child}
 */
function lastRun(job) {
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
function scheduleOf({ status }) {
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
      ["Next slots", !pause && next_times.join(", ")],
      ["Start within", schedule.start_within_s && span(Number(schedule.start_within_s))],
      ["Retries", schedule.retries],
      ["Runners", processes.join(", ") || (status.served ? "none" : "none; an outside scheduler starts it")],
    ]),
  );
}
