/** The latest events of all elections, jobs and services, from the event history. */

import { sleep } from "./follow.js";
import { actorOf, entryKind } from "./history.js";
import { word } from "./text.js";

/**
 * @typedef {object} Happening
 * @property {string} id
 * @property {number} at Unix milliseconds; 0 if unknown
 * @property {import("./parts.js").Kind} kind
 * @property {string} page
 * @property {string} name
 * @property {string} text
 */

const REQUEST = { kinds: ["ELECTION", "JOB", "SERVICE"], limit: 50 };
/** Milliseconds between two requests. */
const PAUSE = 2_500;

/** @type {Record<string, string>} */
const PAGES = { ELECTION: "elections", JOB: "jobs", SERVICE: "services" };
/** @type {Record<string, string>} */
const TERM_VERBS = { LEADING: "elected", LOST: "lost leader", REVOKED: "deposed leader" };

/**
 * Returns the latest happenings that the user may read, again and again.
 *
 * @param {import("../main.js").Context} context
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Happening[], void, void>}
 */
export async function* recent({ cluster }, signal) {
  while (!signal.aborted) {
    const { entries = [] } = await cluster.call("/v1/history/list", REQUEST, signal);
    yield entries.map((/** @type {any} */ entry) => ({
      id: JSON.stringify([entry.revision, entry.name, entry.id, entry.state]),
      at: Number(entry.end_unix_ms ?? entry.start_unix_ms ?? 0),
      kind: entryKind(entry),
      page: PAGES[entry.kind],
      name: entry.name,
      text: describe(entry),
    }));
    await sleep(PAUSE, signal);
  }
}

/** @param {any} entry */
function describe(entry) {
  const { kind, state, id, previous_state } = entry;
  const reason = entry.reason ? `: ${entry.reason}` : "";
  if (kind === "ELECTION") return `${TERM_VERBS[state] ?? "ended the term of"} ${id}${reason}`;
  if (kind === "JOB" && !entry.token) return `${word(state)}${reason}`;
  if (kind === "JOB") return `${state === "RUNNING" ? "started" : word(state)} on ${actorOf(entry)}${reason}`;

  if (["LOST", "DRAINED", "DEREGISTERED"].includes(state)) return `${word(state)} instance ${id}${reason}`;
  if (state === "MAINTENANCE") return `started maintenance of instance ${id}`;
  return previous_state ? `marked instance ${id} as ${word(state)}${reason}` : `registered instance ${id}`;
}
