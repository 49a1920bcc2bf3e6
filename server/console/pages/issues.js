/** The overview's list of problems. The server decides what they are. */

import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { link, state, time } from "../lib/parts.js";
import { count } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {{problems?: any[], incomplete?: string[], checked_unix_ms?: string, restricted?: boolean}} Report */

/** @type {Record<string, string>} the page of each kind of subject */
const PAGES = { service: "services", host: "hosts", election: "elections", lock: "locks", job: "locks" };

/**
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {AbortSignal} signal
 * @returns {Promise<Report>}
 */
export function loadProblems(cluster, signal) {
  return cluster.call("/v1/problems/list", {}, signal).catch((error) => {
    // A member of an earlier version lacks the call.
    if (error instanceof Failure && error.kind === "refused") return { incomplete: [`this member does not list problems (${error.message})`] };
    throw error;
  });
}

/**
 * Says how many problems there are, and what was not checked.
 *
 * @param {Report} report
 * @param {string} member the one that was asked
 * @returns {Child}
 */
export function verdict({ problems = [], incomplete = [], checked_unix_ms: checked, restricted }, member) {
  return [
    problems.length > 0 && `${count(problems.length, "problem needs", "problems need")} attention. `,
    incomplete.length > 0 ? `The check is incomplete: ${incomplete.join("; ")}. ` : problems.length === 0 && "No problems found. ",
    restricted && "Only what you may read is included. ",
    checked && h("small", { class: "quiet" }, "As of ", time(checked), `; disks and certificates only of ${member}.`),
  ];
}

/**
 * @param {any} problem
 * @returns {Child}
 */
export function problemRow({ code, severity, kind, name, message, remedy, since_unix_ms: since }) {
  const subject = `${kind} ${name}`;
  const page = PAGES[kind];
  const anchor = page ? link(page, name) : h("a", { href: "#/members" }, name);
  const text = message.startsWith(subject) ? [`${capitalize(kind)} `, anchor, message.slice(subject.length)] : capitalize(message);
  const advice = capitalize(remedy).split("`").map((part, index) => (index % 2 === 1 ? h("code", {}, part) : part));

  return h(
    "li",
    { title: code },
    severity === "error" ? state("bad", "Critical") : state("doubtful", "Warning"),
    " ",
    h("span", {}, text, ". ", since && ["Since ", time(since), ". "], h("small", { class: "quiet" }, advice, ".")),
  );
}

/** @param {string} text */
function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
