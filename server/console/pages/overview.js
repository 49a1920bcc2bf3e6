/** The first page: whether anything needs attention, the members, and what happened last. */

import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { loadHealth } from "../lib/health.js";
import { asCommand, link, table } from "../lib/parts.js";
import { recent } from "../lib/recent.js";
import { ago, clock, count, span, who, word } from "../lib/text.js";
import { BEHIND, condition } from "./members.js";
import { loadServices } from "./services.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/health.js").Health} Health */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** A lock that is waited for longer needs attention; in milliseconds. */
const WAIT_MAX = 600_000;
/** Locks in one answer, and answers that are searched for long waits. */
const PAGE = 1_000;
const PAGES_MAX = 10;
/** Locks with the longest queues that are looked at. */
const QUEUES = 10;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function overview({ cluster, changed }) {
  /** @type {Health | undefined} */
  let health;
  /** @type {Child[]} */
  let needs = [];
  /** @type {import("../lib/recent.js").Happening[]} */
  let happenings = [];
  return {
    title: "Overview",
    async follow(signal) {
      const load = async () => {
        const [now, services, waits] = await Promise.all([
          loadHealth(cluster, signal),
          loadServices(cluster, signal),
          longWaits(cluster, signal),
        ]);
        health = now;
        needs = [...troubles(now), ...services.flatMap(troubleOf), ...waits];
        changed();
      };
      const follow = async () => {
        for await (const latest of recent(cluster, signal)) {
          happenings = latest;
          if (health) changed();
        }
      };
      await Promise.race([reload(cluster, signal, [], load), follow()]);
    },
    view() {
      if (!health) return undefined;
      const rows = health.members.map((member) =>
        h("tr", { key: member.id }, h("th", { scope: "row" }, member.name), h("td", {}, condition(member))),
      );
      const items = happenings.map(({ revision, at, page, name, text }) =>
        h("li", { key: `${revision} ${page} ${name}` }, h("time", {}, at ? clock(at) : "earlier"), " ", link(page, name), ` ${text}`),
      );
      return [
        h("p", { class: "summary" }, summary(health, needs.length)),
        needs.length > 0 && h("ul", { class: "needs" }, needs.map((need) => h("li", {}, need))),
        numbers(health),
        h("h2", {}, "Members"),
        table("Members", ["Member", "State"], rows),
        h("h2", {}, "Recent events"),
        items.length > 0 ? h("ul", { class: "lately" }, items) : h("p", {}, "No recent changes to elections or services."),
        asCommand(cluster.address, ["endpoint", "health", "--cluster"], "/v3/maintenance/status"),
      ];
    },
  };
}

/**
 * @param {Health} health
 * @param {number} needs
 * @returns {string}
 */
function summary({ members }, needs) {
  const all = count(members.length, "member");
  if (needs === 0) return `${all}, all healthy. No issues found.`;
  return `${all}. ${count(needs, "issue needs", "issues need")} attention:`;
}

/**
 * @param {Health} health
 * @returns {Child}
 */
function numbers({ totals }) {
  const total = (/** @type {string} */ name) => totals.get(name) ?? 0;
  const instances = [...totals].filter(([name]) => name.startsWith("tenure_registry_instances{"));
  /** @type {[string, string, string][]} */
  const cards = [
    ["locks", count(total("tenure_locks"), "lock"), `${count(total("tenure_lock_waiters"), "waiter")}`],
    ["elections", count(total("tenure_elections"), "election"), `${total("tenure_elections_led").toLocaleString("en")} with a leader`],
    ["services", count(total("tenure_registry_services"), "service"), count(instances.reduce((sum, [, value]) => sum + value, 0), "instance")],
    ["sessions", count(total("tenure_sessions"), "session"), count(total("tenure_leases"), "lease")],
  ];
  return h("ul", { class: "numbers" }, cards.map(([page, text, more]) => h("li", {}, h("a", { href: `#/${page}` }, h("strong", {}, text), " ", more))));
}

/**
 * Returns what is wrong with the members, each in a sentence.
 *
 * @param {Health} health
 * @returns {Child[]}
 */
function troubles({ members, alarms, isLed }) {
  const all = h("a", { href: "#/members" }, "Members");
  return [
    !isLed && "The cluster has no leader and cannot accept writes. A quorum of members must be running and connected.",
    ...alarms.map(({ member, alarm }) => [`${member} has raised the alarm ${word(alarm)}. See `, all, "."]),
    ...members.filter(({ isConnected, status }) => !isConnected && !status).map(({ name }) => `${name} is unreachable.`),
    ...members.filter(({ behind }) => behind > BEHIND).map(({ name, behind }) => `${name} is ${count(behind, "entry", "entries")} behind.`),
  ].filter(Boolean);
}

/**
 * @param {any} service
 * @returns {Child[]}
 */
function troubleOf({ name, protection, instances = 0, routable = 0 }) {
  if (protection) return [[link("services", name), ` is protected because ${count(protection.lost, "instance")} stopped responding at the same time.`]];
  return instances > 0 && routable === 0 ? [[link("services", name), " has no instance that can receive traffic."]] : [];
}

/**
 * Finds locks that somebody has waited for too long.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {AbortSignal} signal
 * @returns {Promise<Child[]>}
 */
async function longWaits(cluster, signal) {
  /** @type {any[]} */
  const awaited = [];
  let after = "";
  for (let page = 0; page < PAGES_MAX; page++) {
    const { locks = [], more } = await cluster.call("/v1/locks/list", { limit: PAGE, after }, signal);
    awaited.push(...locks.filter((/** @type {any} */ lock) => lock.waiter_count));
    if (!more) break;
    after = locks.at(-1).name;
  }
  const longest = awaited.sort((one, other) => Number(other.waiter_count) - Number(one.waiter_count)).slice(0, QUEUES);
  const queues = await Promise.all(longest.map(({ name }) => cluster.call("/v1/locks/inspect", { name, limit: 1 }, signal)));
  return queues.flatMap(({ lock, holders = [], waiters = [] }) => {
    const since = Number(waiters[0]?.since_unix_ms ?? 0);
    if (!since || Date.now() - since < WAIT_MAX) return [];
    const holder = holders[0] ? `, held by ${who(holders[0].labels, holders[0].owner_id)}` : "";
    return [[`${who(waiters[0].labels, waiters[0].owner_id)} has waited ${ago(since)} for `, link("locks", lock.name), `${holder}. Waits of over ${span(WAIT_MAX / 1_000)} are listed here.`]];
  });
}
