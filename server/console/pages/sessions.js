/** The list of sessions, and one session with what it holds and waits for. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { below, bytes, legible, shown } from "../lib/keys.js";
import { Excerpt, asCommand, facts, link, table } from "../lib/parts.js";
import { ago, hex, span, successorWait, who, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Sessions in one answer, and answers that the list loads at most. */
const PAGE = 1_000;
const PAGES_MAX = 10;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function sessions({ cluster, redraw, changed }) {
  const excerpt = new Excerpt(redraw);
  /** @type {any[]} */
  let known = [];
  let isCut = false;
  return {
    title: "Sessions",
    follow: (signal) =>
      reload(cluster, signal, [below("session")], async () => {
        /** @type {any[]} */
        const all = [];
        let after = "0";
        for (let page = 0; page < PAGES_MAX; page++) {
          const { sessions = [], next = "0" } = await cluster.call("/v1/sessions/list", { limit: PAGE, after }, signal);
          all.push(...sessions);
          after = next;
          if (next === "0") break;
        }
        isCut = after !== "0";
        known = all;
        changed();
      }),
    view() {
      const name = (/** @type {any} */ { id, labels }) => `${hex(id)} ${Object.values(labels ?? {}).join(" ")}`;
      const rows = excerpt.of(known, name).map(({ id, ttl, labels, opened_unix_ms }) =>
        h(
          "tr",
          { key: id },
          h("th", { scope: "row" }, link("sessions", hex(id), who(labels, hex(id)))),
          h("td", {}, h("code", {}, labels?.command)),
          h("td", { class: "extra" }, ago(opened_unix_ms)),
          h("td", { class: "extra" }, span(Number(ttl))),
        ),
      );
      return [
        known.length > 0
          ? [excerpt.search("Find a session"), table("Sessions", ["Session", "Command", "+Open for", "+TTL"], rows)]
          : h("p", {}, "No session is open. Every process that holds a lock, campaigns in an election or registers an instance has one."),
        excerpt.more(),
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
  const { cluster, actions, changed } = context;
  // No session has the id 0: it stands for a name that is no id.
  const id = /^[0-9a-f]{1,16}$/iu.test(name) ? BigInt.asIntN(64, BigInt(`0x${name}`)).toString() : "0";
  /** @type {any} */
  let told = {};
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
      const rows = belongings.map((/** @type {any} */ one) => {
        const page = PAGES[/** @type {keyof typeof PAGES} */ (one.kind)];
        return h(
          "tr",
          { key: one.key },
          h("th", { scope: "row" }, page ? link(page, one.name) : link("keys", shown(bytes(one.key)), legible(bytes(one.key)))),
          h("td", {}, page ? `${one.kind === "registry" ? "service" : one.kind}: ${one.role?.[0] ?? ""}` : "key"),
        );
      });
      return [
        facts([
          ["Remaining TTL", span(Number(remaining ?? 0))],
          ["TTL", span(Number(ttl))],
          ["Open for", ago(opened_unix_ms)],
          .../** @type {[string, string][]} */ (Object.entries(labels)),
        ]),
        actions.button("session", killing(context, id, who(labels, name), belongings.length)),
        actions.form("session"),
        h("h2", {}, "Attached resources"),
        belongings.length > 0 ? table("Attached resources", ["Name", "Kind"], rows) : h("p", {}, "None."),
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
 * @param {number} number
 * @returns {import("../lib/actions.js").Action}
 */
function killing({ cluster }, id, name, number) {
  return {
    label: "Kill",
    says: `Ends the session of ${name} and deletes its ${number} keys, including its registrations. Its locks and leaderships pass to their successors.`,
    fields: [REASON],
    run: async ({ reason }) => {
      const { killed, max_wait_s } = await cluster.call("/v1/sessions/kill", { session: id, reason, by: cluster.user || "console" });
      return killed ? `The session has ended.${successorWait(max_wait_s)}` : "The session has already ended. No changes were made.";
    },
  };
}
