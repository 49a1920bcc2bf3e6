/** The list of sessions, and one session with what it holds and waits for. */

import { REASON, requireUnchanged } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { holdersGap, loadInventory } from "../lib/inventory.js";
import { below, bytes, legible } from "../lib/keys.js";
import { loadSessions } from "../lib/lists.js";
import { Loaded } from "../lib/loaded.js";
import { asCommand, chips, facts, labelTexts, link, listed, section } from "../lib/parts.js";
import { Table } from "../lib/table.js";
import { ago, count, hex, span, successorWait, who, word } from "../lib/text.js";
import { vacancyWarning } from "./elections.js";

/** Elections of one session whose successors are looked up. */
const ELECTIONS_MAX = 50;

/** @type {Record<string, {page: string, role: string}>} what a session's key stands for, by its kind and the start of its role */
const ROLES = {
  "lock holder": { page: "locks", role: "holder" },
  "lock upgraded": { page: "locks", role: "holder" },
  "lock queue": { page: "locks", role: "waiter" },
  "election term/leader": { page: "elections", role: "leader" },
  "election candidate": { page: "elections", role: "candidate" },
  "registry alive": { page: "services", role: "instance" },
};

/**
 * @param {Context} context
 * @returns {Page<Loaded<any>>}
 */
export function sessions(context) {
  const { cluster, redraw } = context;
  const nameOf = (/** @type {any} */ { id, labels }) => who(labels, hex(id));
  const otherLabels = (/** @type {any} */ { labels }) => labelTexts(labels).filter((label) => !/^(host|pid|command)=/u.test(label));
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Sessions",
    key: ({ id }) => id,
    sortBy: "Session",
    none: "No session is open. Every process that holds a lock or campaigns in an election has one.",
    hidesEmptyColumns: true,
    filter: { label: "Filter by id, host, command, label or holding", text: (one) => [hex(one.id), nameOf(one), ...labelTexts(one.labels), ...one.holds].join(" ") },
    columns: [
      { title: "Session", class: "name", cell: (one) => [link("sessions", hex(one.id), nameOf(one)), one.labels?.pid && h("small", {}, hex(one.id))], order: nameOf },
      { title: "Holds", cell: ({ holds }) => chips(holds, 3), order: ({ holds }) => holds.length, isDescending: true },
      { title: "Command", class: "bare preview", cell: ({ labels }) => labels?.command && h("code", {}, labels.command), order: ({ labels }) => labels?.command ?? "" },
      { title: "Labels", class: "bare", cell: (one) => chips(otherLabels(one), 3) },
      { title: "Open for", class: "tight", cell: ({ opened_unix_ms }) => ago(opened_unix_ms), order: ({ opened_unix_ms = 0 }) => -opened_unix_ms },
      { title: "TTL", class: "tight", cell: ({ ttl }) => span(ttl), order: ({ ttl }) => Number(ttl) },
    ],
  });
  return {
    title: "Sessions",
    watches: [below("session")],
    async load(signal) {
      const [all, inventory] = await Promise.all([loadSessions(context, signal), loadInventory(context, signal)]);
      const { locks, elections, services } = inventory;
      const holdings = [
        ...elections.items.map(({ name, term, vacant }) => [!vacant && term?.leader?.session_id, name]),
        ...locks.items.flatMap(({ name, holders = [] }) => holders.map((/** @type {any} */ holder) => [holder.session_id, name])),
        ...services.items.flatMap(({ name, instances }) => instances.map(({ registration }) => [registration.session, name])),
      ];
      const bySession = Map.groupBy(holdings, ([id]) => id);
      const rows = all.items.map((one) => ({ ...one, holds: [...new Set(bySession.get(one.id)?.map(([, name]) => name))] }));
      return Loaded.from(rows, all, locks, elections, services, new Loaded([], holdersGap(inventory)));
    },
    view: (loaded) => [table.view(loaded), asCommand(cluster.address, ["ls", "sessions"], "/v1/sessions/list")],
  };
}

/**
 * @param {Context} context
 * @param {string} name the id in hexadecimal
 * @returns {Page<any>}
 */
export function session(context, name) {
  const { cluster, actions, redraw } = context;
  // No session has the id 0: it stands for a name that is no id.
  const id = /^[0-9a-f]{1,16}$/iu.test(name) ? BigInt.asIntN(64, BigInt(`0x${name}`)).toString() : "0";
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Attached resources",
    key: ({ key }) => key,
    columns: [
      { title: "Name", class: "name", cell: (one) => link(one.page, one.name) },
      { title: "Role", cell: ({ role }) => role },
    ],
  });
  return {
    title: `Session ${name}`,
    every: 2_000,
    async load(signal) {
      const told = id === "0" ? {} : await cluster.call("/v1/sessions/get", { session: id }, signal);
      const belongings = (told.belongings ?? []).map(describe);
      const leading = namesOf(belongings, "leader").slice(0, ELECTIONS_MAX);
      const states = await Promise.all(leading.map((election) => cluster.call("/v1/elections/leader", { name: election, detail: true }, signal)));
      return { ...told, belongings, obstacles: leading.map((election, index) => [election, states[index].failover_obstacle]) };
    },
    view({ session, remaining = 0, belongings, ended, obstacles }) {
      const present = () => [
        facts([
          ["Remaining TTL", span(remaining)],
          ["TTL", span(session.ttl)],
          ["Open for", ago(session.opened_unix_ms)],
          ...Object.entries(session.labels ?? {}),
        ]),
        actions.buttons("session", killing(context, id, who(session.labels, name), belongings, obstacles)),
        actions.form("session"),
        section("Attached resources", table.view(new Loaded(belongings))),
      ];
      return [new Loaded(session ? [session] : []).view(present, past(ended)), asCommand(cluster.address, ["ls", "sessions"], "/v1/sessions/get", { session: id })];
    },
  };
}

/** @param {any} belonging its `key`, `name`, `page` and `role` are returned */
function describe({ key, kind, name, role: [first, second] = [] }) {
  const known = ROLES[`${kind} ${first}`] ?? ROLES[`${kind} ${first}/${second}`];
  return known ? { key, name, ...known } : { key, name: legible(bytes(key)), page: "keys", role: kind ? "internal key" : "key" };
}

/** @type {(belongings: any[], role: string) => string[]} */
function namesOf(belongings, role) {
  return [...new Set(belongings.filter((one) => one.role === role).map(({ name }) => name))];
}

/** @param {any} ended the server says `EXPIRED` for every ID that it does not know */
function past({ how = "EXPIRED", by, reason, unix_ms } = {}) {
  if (how === "EXPIRED") return "Session not found. It has expired, ended more than ten minutes ago, or never existed.";
  return [`The session was ${word(how)}`, by && `by ${by}`, reason && `(${reason})`, unix_ms && `${ago(unix_ms)} ago`].filter(Boolean).join(" ");
}

/**
 * @param {Context} context
 * @param {string} id
 * @param {string} name
 * @param {any[]} belongings
 * @param {[string, string | undefined][]} obstacles the elections that it leads, each with its `failover_obstacle`
 * @returns {Action}
 */
function killing({ permissions }, id, name, belongings, obstacles) {
  const condition = { locks: namesOf(belongings, "holder"), elections: namesOf(belongings, "leader") };
  const losses = { leader: "It stops leading", holder: "It loses", instance: "Its instances are lost from", candidate: "It stops standing in", waiter: "It stops waiting for" };
  const keys = namesOf(belongings, "key");
  return {
    label: "Kill",
    isPermitted: permissions.mayOperate(...belongings.map(({ key }) => ({ key }))),
    isDestructive: true,
    seen: [condition, obstacles, namesOf(belongings, "instance"), keys],
    says: [
      `Ends the session of ${name}${keys.length > 0 ? ` and deletes its ${count(keys.length, "key")}` : ""}.`,
      Object.entries(losses).map(([role, loss]) => namesOf(belongings, role).length > 0 && [` ${loss} `, listed(namesOf(belongings, role), String), "."]),
      obstacles.map(([election, obstacle]) => vacancyWarning(election, obstacle)),
    ],
    fields: [REASON],
    run: async ({ call, by, reason }) => {
      const { killed, max_wait_s } = await call("/v1/sessions/kill", { session: id, reason, by, condition });
      requireUnchanged(killed);
      const vacant = obstacles.filter(([, obstacle]) => obstacle).map(([election]) => ` ${election} has no leader now.`);
      return `The session has ended.${vacant.join("")}${successorWait(max_wait_s)}`;
    },
  };
}
