/** Follows the server's list of problems, from which every page takes the state of its subjects. */

import { repeat } from "./follow.js";
import { state } from "./parts.js";
import { messageOf } from "./text.js";

/** @typedef {{kind: Kind, text: string}} Condition */
/** @typedef {{problems: any[], incomplete: string[], checked_unix_ms?: string}} Report */

/** Time between two loads, and time for which a new page uses the last one, in milliseconds. */
const PAUSE = 2_500;
const VALID_FOR = 10_000;

/** @type {Report | undefined} as the server has sent it */
let received;
/** @type {any[]} problems that the page's own data shows */
let observed = [];
/** @type {Report | undefined} both together */
let report;
/** @type {Map<string, any[]>} */
let bySubject = new Map();
let loadedAt = -Infinity;

/**
 * Returns once the problems are known, and keeps loading them until the signal.
 *
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 */
export async function followProblems(cluster, signal) {
  const load = async () => {
    const failed = (/** @type {unknown} */ error) => ({ incomplete: [`the problems could not be loaded (${messageOf(error)})`] });
    const response = await cluster.call("/v1/problems/list", { include_explained: true }, signal).catch(failed);
    if (signal.aborted) return;

    received = { problems: [], incomplete: [], ...response };
    loadedAt = performance.now();
    observeProblems(observed);
  };

  if (performance.now() - loadedAt > VALID_FOR) await load();
  void repeat(load, PAUSE, signal);
}

/** @param {any[]} problems those that the page shows, each of which counts until the server reports its subject */
export function observeProblems(problems) {
  const subjectOf = (/** @type {any} */ { kind, name = "" }) => `${kind} ${name}`;
  const reported = new Set(received?.problems.map(subjectOf));
  const all = [...(received?.problems ?? []), ...problems.filter((one) => !reported.has(subjectOf(one)))].sort(byUrgency);

  observed = problems;
  bySubject = Map.groupBy(all, subjectOf);
  report = received && { ...received, problems: all.filter(({ explained }) => !explained) };
}

export function forgetProblems() {
  received = undefined;
  loadedAt = -Infinity;
  observeProblems([]);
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
 * Returns the condition of a subject, from which every page takes its colour. Only a complete check shows that it is good.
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

/**
 * Returns a subject's own state in the colour of its problems, and names the most urgent.
 *
 * @param {string} kind
 * @param {string} name
 * @param {Condition} own
 * @returns {Condition}
 */
export function withProblem(kind, name, own) {
  const worst = condition(kind, name, own);
  return worst === own ? own : { kind: own.kind === "bad" ? "bad" : worst.kind, text: `${own.text} (${worst.text})` };
}
