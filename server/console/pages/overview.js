/** The first page: what needs attention, the member's load, and what happened last. */

import { bar, lineChart } from "../lib/charts.js";
import { h } from "../lib/dom.js";
import { WATCH_PAUSE, reload, repeat } from "../lib/follow.js";
import { memberKind, memberState, nameOf, quotaBar } from "../lib/health.js";
import { loadInventory } from "../lib/inventory.js";
import { URGENCY, asCommand, empty, link, section, state, time } from "../lib/parts.js";
import { currentReport } from "../lib/problems.js";
import { recent } from "../lib/recent.js";
import { countsOf, shares } from "../lib/registry.js";
import { count, size } from "../lib/text.js";
import { electionCondition } from "./elections.js";
import { problemRow, verdict } from "./issues.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/health.js").Health} Health */
/** @typedef {import("../lib/recent.js").Happening} Happening */
/** @typedef {import("../lib/registry.js").Service} Service */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Problems and events that are shown until all are requested. */
const PROBLEMS = 6;
const EVENTS = 12;
const MEMBER_STATES = { good: "up", doubtful: "with a warning", bad: "failing", idle: "idle" };

/**
 * @param {Context} context
 * @returns {Page}
 */
export function overview(context) {
  const { cluster, redraw, changed } = context;
  /** @type {import("../lib/inventory.js").Inventory} */
  let known = {};
  /** @type {{samples: any[], leaders: any[]} | undefined} */
  let activity;
  /** @type {Happening[]} */
  let happenings = [];
  /** @type {Set<string>} */
  const expanded = new Set();

  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    [known, activity] = await Promise.all([loadInventory(context, signal), cluster.document("activity", signal)]);
    changed();
  };

  /** @type {(name: string, items: Child[], most: number, style?: string) => Child} */
  const shortened = (name, items, most, style = name) => {
    const onclick = () => {
      expanded.add(name);
      redraw();
    };
    const isWhole = expanded.has(name) || items.length <= most + 1;
    const more = !isWhole && h("li", { key: "more" }, h("button", { type: "button", class: "plain", onclick }, `Show ${items.length - most} more ${name}`));
    return h("ul", { key: name, class: `card rows ${style}` }, isWhole ? items : items.slice(0, most), more);
  };

  return {
    title: "Overview",
    worksWithoutLeader: true,
    follow(signal) {
      const followEvents = async () => {
        for await (const latest of recent(context, signal)) happenings = latest;
      };
      void repeat(followEvents, WATCH_PAUSE, signal);
      return reload(cluster, signal, [], () => load(signal), 2_500);
    },
    view() {
      const health = context.health();
      const report = currentReport();
      const events = eventRows(happenings, health, activity?.leaders ?? []);

      return [
        report && h("p", { class: "summary" }, verdict(report)),
        report?.problems[0] && shortened("problems", report.problems.map((problem) => problemRow(context, problem)), PROBLEMS, "issues"),
        h("div", { key: "cards", class: "cards" }, cards(known, health)),
        health && activity && section(`Load of ${health.asked?.name ?? "this member"}`, h("div", { class: "charts" }, charts(activity.samples, health))),
        h(
          "div",
          { key: "columns", class: "columns" },
          section("Recent events", events.length > 0 ? shortened("events", events, EVENTS) : empty("No recent changes to elections, jobs or services.")),
          health && section("Members", h("ul", { class: "card rows pairs" }, health.members.map((member) => h("li", { key: member.id }, h("span", {}, member.name), " ", memberState(member))))),
        ),
        asCommand(cluster.address, ["endpoint", "health", "--cluster"], "/v3/maintenance/status"),
      ];
    },
  };
}

/**
 * @param {{services?: Service[], elections?: any[], locks?: any[]}} known
 * @param {Health | undefined} health
 * @returns {Child}
 */
function cards({ services, elections, locks }, health) {
  const tally = (/** @type {import("../lib/problems.js").Condition[]} */ conditions = []) =>
    [...Map.groupBy(conditions, ({ kind, text }) => `${kind} ${text}`).values()]
      .flatMap((same) => same.slice(0, 1).map(({ kind, text }) => ({ kind, name: text, count: same.length })))
      .sort((one, other) => URGENCY[other.kind] - URGENCY[one.kind]);
  const instances = countsOf([]);
  for (const { group, count: number } of (services ?? []).flatMap(({ counts }) => shares(counts))) instances[group] += number;
  const total = (services ?? []).reduce((sum, service) => sum + service.total, 0);

  return [
    card("members", "member", health?.members, tally(health?.members.map(memberKind).map((kind) => ({ kind, text: MEMBER_STATES[kind] })))),
    card("services", "service", services, shares(instances), count(total, "instance")),
    card("elections", "election", elections, tally(elections?.map(electionCondition))),
    card("locks", "lock", locks, tally(locks?.map((lock) => (lock.waiter_count ? { kind: "idle", text: "with waiters" } : { kind: "good", text: "without waiters" })))),
  ];
}

/**
 * @param {string} page
 * @param {string} noun
 * @param {unknown[] | undefined} items
 * @param {Parameters<typeof bar>[0]} parts
 * @param {string} [note]
 * @returns {Child}
 */
function card(page, noun, items, parts, note) {
  const legend = parts.map((part) => [state(part.kind, `${part.count.toLocaleString("en")} ${part.name}`), " "]);
  return h(
    "a",
    { key: page, class: "card", href: `#/${page}` },
    h("strong", {}, items ? count(items.length, noun) : `${noun[0]?.toUpperCase()}${noun.slice(1)}s`),
    " ",
    h("span", { class: "quiet" }, items ? note : "not available"),
    bar(parts),
    h("span", { class: "legend" }, legend),
  );
}

/**
 * @param {any[]} samples
 * @param {Health} health
 * @returns {Child}
 */
function charts(samples, { dataBytes: used, quotaBytes: quota, unixMs: latest }) {
  const times = samples.map(({ unix_ms }) => unix_ms);
  const line = (/** @type {string} */ name) => samples.map((sample) => sample[name]);
  const digits = (/** @type {number} */ value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
  const latency = (/** @type {number} */ seconds) => (seconds < 1 ? `${digits(seconds * 1_000)} ms` : `${digits(seconds)} s`);
  const median = samples.at(-1)?.median_s;

  const share = quota ? used / quota : 0;
  return [
    lineChart({ title: "Requests", note: "", format: (value) => `${digits(value)}/s`, times, lines: [line("requests_per_s")] }),
    lineChart({ title: "Latency, 99th percentile", note: median && `median ${latency(median)}`, format: latency, times, lines: [line("p99_s"), line("median_s")] }),
    lineChart({
      title: "Data size",
      note: quota ? `${digits(share * 100)}% of ${size(quota)}` : "no quota",
      format: size,
      times: [...times, latest],
      lines: [[...line("data_bytes"), used]],
      footer: quota > 0 && quotaBar(share),
    }),
  ];
}

/**
 * Merges the changes of the cluster's leader into the events, the latest first.
 *
 * @param {Happening[]} happenings
 * @param {Health | undefined} health
 * @param {any[]} leaders the first is the state at the member's start
 * @returns {Child[]}
 */
function eventRows(happenings, health, leaders) {
  const events = happenings.map(({ id, at, kind, page, name, text }) => ({ id, at, kind, text: [link(page, name), ` ${text}`] }));
  for (const { unix_ms: at, leader } of health ? leaders.slice(1) : []) {
    const text = leader ? `${nameOf(health?.members ?? [], leader)} became the cluster's leader` : `${health?.asked?.name} lost the cluster's leader`;
    const later = events.findLastIndex((event) => event.at > at);
    events.splice(later + 1, 0, { id: `${at} ${leader}`, at, kind: leader ? "good" : "bad", text: [text] });
  }
  return events.map(({ id, at, kind, text }) => h("li", { key: id }, time(at, "earlier"), " ", state(kind, ""), h("span", {}, text)));
}
