/** The latest events of all elections, jobs and services, from the event history. */

import { h } from "./dom.js";
import { nameOf } from "./health.js";
import { actorOf, entryKind } from "./history.js";
import { link, state, time } from "./parts.js";
import { word } from "./text.js";

export const RECENT = { kinds: ["ELECTION", "JOB", "SERVICE"], limit: 50 };

/** @type {Record<string, string>} */
const PAGES = { ELECTION: "elections", JOB: "jobs", SERVICE: "services" };
/** @type {Record<string, string>} */
const TERM_VERBS = { LEADING: "elected", LOST: "lost leader", REVOKED: "deposed leader" };

/**
 * Returns the entries of the history together with the changes of the cluster's leader, the latest first.
 *
 * @param {any[]} entries
 * @param {Health | undefined} health
 * @param {any[]} leaders the first is the state at the member's start
 */
export function eventRows(entries, health, leaders) {
  const events = entries.map((entry) => ({
    id: JSON.stringify([entry.revision, entry.name, entry.id, entry.state]),
    at: Number(entry.end_unix_ms ?? entry.start_unix_ms ?? 0),
    kind: entryKind(entry),
    text: [link(PAGES[entry.kind] ?? "find", entry.name), ` ${describe(entry)}`],
  }));
  for (const { unix_ms: at, leader } of health ? leaders.slice(1) : []) {
    const text = leader ? `${nameOf(health?.members ?? [], leader)} became the cluster's leader` : `${health?.asked?.name ?? "This member"} lost the cluster's leader`;
    const later = events.findLastIndex((event) => event.at > at);
    events.splice(later + 1, 0, { id: `${at} ${leader}`, at, kind: leader ? "good" : "bad", text: [text] });
  }
  return events.map(({ id, at, kind, text }) => h("li", { key: id }, time(at, "earlier"), " ", state(kind, ""), h("span", {}, text)));
}

/** @param {any} entry */
function describe(entry) {
  const { kind, state: name, id = "?", previous_state } = entry;
  const reason = entry.reason ? `: ${entry.reason}` : "";
  if (kind === "ELECTION") return `${TERM_VERBS[name] ?? "ended the term of"} ${id}${reason}`;
  if (kind === "JOB" && !entry.token) return `${word(name)}${reason}`;
  if (kind === "JOB") return `${name === "RUNNING" ? "started" : word(name)} on ${actorOf(entry)}${reason}`;

  if (["LOST", "DRAINED", "DEREGISTERED"].includes(name)) return `${word(name)} instance ${id}${reason}`;
  if (name === "MAINTENANCE") return `started maintenance of instance ${id}`;
  return previous_state ? `marked instance ${id} as ${word(name)}${reason}` : `registered instance ${id}`;
}
