/** Parts that several pages consist of. */

import { h } from "./dom.js";
import { ago, byName, clock, hex } from "./text.js";

/** @typedef {"good" | "doubtful" | "bad" | "idle"} Kind */

/** The order of states, the most urgent first. */
export const URGENCY = { bad: 0, doubtful: 1, idle: 2, good: 3 };
/** Items that a sentence names. */
const LISTED_MAX = 8;

/**
 * Returns the address of a page within the console.
 *
 * @param {string} page
 * @param {string} name
 * @param {Record<string, string>} [query]
 * @returns {string}
 */
export function address(page, name, query) {
  return `#/${page}/${encodeURIComponent(name)}${query ? `?${new URLSearchParams(query)}` : ""}`;
}

/**
 * Returns a link within the console.
 *
 * @param {string} page
 * @param {string} name
 * @param {Child} [text]
 * @param {Record<string, string>} [query]
 * @returns {Child}
 */
export function link(page, name, text = name, query = undefined) {
  return h("a", { href: address(page, name, query) }, typeof text === "string" ? unbroken(text) : text);
}

/**
 * Returns a link to a session or lease, or only its text if the user would probably be refused there.
 *
 * @param {import("./permissions.js").Permissions} permissions
 * @param {string | undefined} id
 * @param {string} [text]
 * @returns {Child}
 */
export function sessionLink({ isRoot, isOperator }, id, text = hex(id)) {
  return isRoot || isOperator ? link("sessions", hex(id), text) : unbroken(text);
}

/**
 * Returns an ID or address that does not wrap inside its port.
 *
 * @param {string} text
 * @returns {Child}
 */
export function unbroken(text) {
  const [, before, port, after] = /^(.*)(:\d{2,7}\b|-\d{2,5}$)(.*)$/su.exec(text) ?? [];
  return port ? [before, h("span", { class: "port" }, port), after] : text;
}

/**
 * Returns the first items with commas between them, and counts the others.
 *
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Child} view
 * @returns {Child}
 */
export function listed(items, view) {
  const rest = items.length - LISTED_MAX;
  return [items.slice(0, LISTED_MAX).map((item, index) => [index > 0 && ", ", view(item)]), rest > 0 && ` and ${rest} more`];
}

/**
 * Returns a box with a heading.
 *
 * @param {string} title
 * @param {...Child} content
 * @returns {Child}
 */
export function section(title, ...content) {
  return h("section", { key: title.split(":")[0] }, h("h2", {}, title), content);
}

/**
 * Returns a moment as the time of day, with its age and UTC on hover, or `unknown` if it is 0.
 *
 * @param {string | number | undefined} unixMs
 * @param {string} [unknown]
 * @returns {Child}
 */
export function time(unixMs, unknown = "–") {
  const date = new Date(Number(unixMs ?? 0));
  if (!date.getTime()) return h("span", { class: "quiet" }, unknown);
  return h("time", { datetime: date.toISOString(), title: `${ago(unixMs)} ago, ${date.toISOString()}` }, clock(date.getTime()));
}

/**
 * Returns labels as `name=value`, in order.
 *
 * @param {Record<string, string>} [labels]
 * @returns {string[]}
 */
export function labelTexts(labels = {}) {
  return Object.entries(labels).map(([name, value]) => (value ? `${name}=${value}` : name)).sort(byName);
}

/**
 * Returns short texts as chips, or undefined if there are none.
 *
 * @param {string[]} texts
 * @param {number} [most] the others are counted, and listed on hover
 * @returns {Child}
 */
export function chips(texts, most = Infinity) {
  if (texts.length === 0) return undefined;
  const rest = texts.slice(most);
  return h(
    "span",
    { class: "chips" },
    texts.slice(0, most).map((text) => [h("span", { class: "chip", title: text }, text), " "]),
    rest.length > 0 && h("span", { class: "chip", title: rest.slice(0, 50).join("\n") }, `+${rest.length}`),
  );
}

/**
 * Returns a state in a word, with a shape that tells it without colour.
 *
 * @param {Kind} kind
 * @param {string} text
 * @returns {Child}
 */
export function state(kind, text) {
  const shape = { good: "●", doubtful: "▲", bad: "■", idle: "○" }[kind];
  return h("span", { class: `state ${kind}` }, h("span", { "aria-hidden": "true" }, shape), unbroken(` ${text}`));
}

/**
 * Returns facts as a list of names and values. Facts without a value are left out.
 *
 * @param {[string, Child][]} facts
 * @returns {Child}
 */
export function facts(facts) {
  const known = facts.filter(([, value]) => value !== undefined && value !== "" && value !== false);
  return known.length > 0 && h("dl", {}, known.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

/**
 * Returns the commands that do the same as the page.
 *
 * @param {string} member its address
 * @param {string[]} command words of a `tenure` command
 * @param {string} path
 * @param {object} [body]
 * @param {string} [name] the command's argument
 * @returns {Child}
 */
export function asCommand(member, command, path, body = {}, name = undefined) {
  // The command line speaks gRPC, which has no path prefix.
  const hasPrefix = new URL(member).pathname !== "/";
  const endpoint = member === "http://127.0.0.1:2379" || hasPrefix ? [] : ["--endpoints", member];
  const argument = name === undefined ? [] : name.startsWith("-") ? ["--", name] : [name];
  const lines = [
    ["tenure", ...command, ...endpoint, ...argument],
    ["curl", `${member}${path}`, "-d", JSON.stringify(body)],
  ];
  const text = lines.map((words) => words.map(quoted).join(" ")).join("\n");
  return h("details", { class: "command" }, h("summary", {}, "Equivalent commands"), h("pre", { tabindex: 0 }, text));
}

/**
 * Returns a word as a shell takes it.
 *
 * @param {string} word
 * @returns {string}
 */
function quoted(word) {
  return /^[\w@%+=:,./-]+$/u.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}
