/** The list of sessions, and one session with what it holds and waits for. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { below, bytes, legible, shown } from "../lib/keys.js";
import { loadSessions } from "../lib/lists.js";
import { asCommand, chips, empty, facts, labelTexts, link, section } from "../lib/parts.js";
import { Table } from "../lib/table.js";
import { ago, count, hex, span, successorWait, who, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/**
 * @param {Context} context
 * @returns {Page}
 */
export function sessions(context) {
  const { cluster, redraw, changed } = context;
  const nameOf = (/** @type {any} */ { id, labels }) => who(labels, hex(id));
  const otherLabels = (/** @type {any} */ { labels }) => labelTexts(labels).filter((label) => !/^(host|pid|command)=/u.test(label));
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Sessions",
    key: ({ id }) => id,
    sortBy: "Session",
    hidesEmptyColumns: true,
    filter: { label: "Filter by id, host, command or label", text: (one) => [hex(one.id), nameOf(one), ...labelTexts(one.labels)].join(" ") },
    columns: [
      { title: "Session", class: "name", cell: (one) => link("sessions", hex(one.id), nameOf(one)), order: nameOf },
      { title: "Command", class: "bare preview", cell: ({ labels }) => labels?.command && h("code", {}, labels.command), order: ({ labels }) => labels?.command ?? "" },
      { title: "Labels", class: "bare", cell: (one) => chips(otherLabels(one), 3) },
      { title: "Open for", class: "tight", cell: ({ opened_unix_ms }) => ago(opened_unix_ms), order: ({ opened_unix_ms = 0 }) => -opened_unix_ms },
      { title: "TTL", class: "tight", cell: ({ ttl }) => span(Number(ttl)), order: ({ ttl }) => Number(ttl) },
    ],
  });
  /** @type {any[]} */
  let known = [];
  let isCut = false;
  return {
    title: "Sessions",
    follow: (signal) =>
      reload(cluster, signal, [below("session")], async () => {
        ({ items: known, isCut } = await loadSessions(context, signal));
        changed();
      }),
    view() {
      return [
        known.length > 0 ? table.view(known) : empty("No session is open. Every process that holds a lock or campaigns in an election has one."),
        isCut && h("p", { class: "quiet" }, `Showing the first ${known.length}. Run "tenure ls sessions" to list all.`),
        asCommand(cluster.address, ["ls", "sessions"], "/v1/sessions/list"),
      ];
    },
  };
}

/** Pages of what a session belongs to, by the kind of its key. */
const PAGES = { lock: "locks", election: "elections", registry: "services" };

/**
 * @param {Context} context
 * @param {string} name the id in hexadecimal
 * @returns {Page}
 */
export function session(context, name) {
  const { cluster, actions, redraw, changed } = context;
  // No session has the id 0: it stands for a name that is no id.
  const id = /^[0-9a-f]{1,16}$/iu.test(name) ? BigInt.asIntN(64, BigInt(`0x${name}`)).toString() : "0";
  /** @type {any} */
  let told = {};
  const pageOf = (/** @type {any} */ { kind }) => PAGES[/** @type {keyof typeof PAGES} */ (kind)];
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Attached resources",
    key: ({ key }) => key,
    columns: [
      { title: "Name", class: "name", cell: (one) => (pageOf(one) ? link(pageOf(one), one.name) : link("keys", shown(bytes(one.key)), legible(bytes(one.key)))) },
      { title: "Kind", cell: (one) => (pageOf(one) ? `${one.kind === "registry" ? "service" : one.kind}: ${one.role?.[0] ?? ""}` : "key") },
    ],
  });
  return {
    title: `Session ${name}`,
    follow: (signal) =>
      reload(cluster, signal, [], async () => {
        told = id === "0" ? {} : await cluster.call("/v1/sessions/get", { session: id }, signal);
        changed();
      }, 2_000),
    view() {
      const { session, remaining, belongings = [], ended } = told;
      const command = asCommand(cluster.address, ["ls", "sessions"], "/v1/sessions/get", { session: id });
      if (!session) return [h("p", { class: "summary" }, past(ended)), command];
      const { labels = {}, ttl, opened_unix_ms } = session;
      return [
        facts([
          ["Remaining TTL", span(Number(remaining ?? 0))],
          ["TTL", span(Number(ttl))],
          ["Open for", ago(opened_unix_ms)],
          .../** @type {[string, string][]} */ (Object.entries(labels)),
        ]),
        actions.button("session", killing(context, id, who(labels, name), belongings)),
        actions.form("session"),
        section("Attached resources", belongings.length > 0 ? table.view(belongings) : empty("None.")),
        command,
      ];
    },
  };
}

/**
 * @param {any} ended
 * @returns {string}
 */
function past(ended) {
  if (!ended) return "Session not found. It may have ended more than ten minutes ago.";
  const { how = "EXPIRED", by, reason, unix_ms } = ended;
  return [`The session has ended: ${word(how)}`, by && `by ${by}`, reason && `(${reason})`, unix_ms && `${ago(unix_ms)} ago`]
    .filter(Boolean)
    .join(" ");
}

/**
 * @param {Context} context
 * @param {string} id
 * @param {string} name
 * @param {{key: string}[]} belongings
 * @returns {import("../lib/actions.js").Action}
 */
function killing({ cluster, permissions }, id, name, belongings) {
  return {
    label: "Kill",
    isPermitted: permissions.mayOperate(...belongings.map(({ key }) => ({ key }))),
    isDestructive: true,
    says: `Ends the session of ${name} and deletes its ${count(belongings.length, "key")}. Its instances are lost, and its locks and leaderships pass to their successors.`,
    fields: [REASON],
    run: async ({ reason }) => {
      const { killed, max_wait_s } = await cluster.call("/v1/sessions/kill", { session: id, reason, by: cluster.user || "console" });
      if (!killed) throw new Error("The session has already ended. No changes were made.");
      return `The session has ended.${successorWait(max_wait_s)}`;
    },
  };
}
