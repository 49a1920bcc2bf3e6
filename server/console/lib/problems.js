/** Follows the server's list of problems, from which every page takes the state of its subjects. */

import { repeat } from "./follow.js";
import { state } from "./parts.js";
import { messageOf } from "./text.js";

/** @typedef {import("./parts.js").Kind} Kind */
/** @typedef {{kind: Kind, text: string}} Condition */
/** @typedef {{problems: any[], incomplete: string[], checked_unix_ms?: string}} Report */

/** Time between two loads, and time for which a new page uses the last one, in milliseconds. */
const PAUSE = 2_500;
const VALID_FOR = 10_000;

/** @type {Report | undefined} */
let report;
/** @type {Map<string, any[]>} */
let bySubject = new Map();
let loadedAt = -Infinity;

/**
 * Returns once the problems are known, and keeps loading them until the signal.
 *
 * @param {import("./cluster.js").Cluster} cluster
 * @param {AbortSignal} signal
 */
export async function followProblems(cluster, signal) {
  const load = async () => {
    const failed = (/** @type {unknown} */ error) => ({ incomplete: [`the problems could not be loaded (${messageOf(error)})`] });
    const { problems = [], incomplete = [], ...rest } = await cluster.call("/v1/problems/list", { include_explained: true }, signal).catch(failed);
    if (signal.aborted) return;

    bySubject = Map.groupBy(problems, ({ kind, name = "" }) => `${kind} ${name}`);
    report = { ...rest, incomplete, problems: problems.filter((/** @type {any} */ one) => !one.explained).sort(byUrgency) };
    loadedAt = performance.now();
  };

  if (performance.now() - loadedAt > VALID_FOR) await load();
  void repeat(load, PAUSE, signal);
}

export function forgetProblems() {
  report = undefined;
  bySubject = new Map();
  loadedAt = -Infinity;
}

/** Returns the list of problems, or undefined before a login. */
export function currentReport() {
  return report;
}

/**
 * Orders errors first, and then the latest. The problems of members have no time, and lead.
 *
 * @param {any} one
 * @param {any} other
 */
function byUrgency(one, other) {
  const timeOf = (/** @type {any} */ problem) => Number(problem.since_unix_ms ?? Number.MAX_SAFE_INTEGER);
  return Number(other.severity === "error") - Number(one.severity === "error") || timeOf(other) - timeOf(one);
}

/**
 * Returns the problems of a subject, the most urgent first.
 *
 * @param {string} kind
 * @param {string} name
 */
export function problemsOf(kind, name) {
  return bySubject.get(`${kind} ${name}`) ?? [];
}

/**
 * Returns a problem as a condition: `service-below-minimum` is "below minimum".
 *
 * @param {any} problem
 * @returns {Condition}
 */
export function conditionOf({ code, kind, severity }) {
  return { kind: severity === "error" || code === "host-down" ? "bad" : "doubtful", text: code.replace(`${kind}-`, "").replaceAll("-", " ") };
}

/**
 * Returns the condition of a subject. Only a complete check shows that it is good.
 *
 * @param {string} kind
 * @param {string} name
 * @param {Condition} otherwise its condition without a problem
 * @returns {Condition}
 */
export function condition(kind, name, otherwise) {
  const [problem] = problemsOf(kind, name);
  if (problem) return conditionOf(problem);
  return otherwise.kind === "good" && report?.incomplete.length !== 0 ? { kind: "idle", text: "unchecked" } : otherwise;
}

/** @param {Condition} condition */
export function conditionState({ kind, text }) {
  return state(kind, text);
}
