/** The first page: what needs attention, the member's load, and what happened last. */

import { bar, lineChart } from "../lib/charts.js";
import { h } from "../lib/dom.js";
import { memberKind, memberState, quotaBar } from "../lib/health.js";
import { loadHistory } from "../lib/history.js";
import { loadInventory } from "../lib/inventory.js";
import { Loaded } from "../lib/loaded.js";
import { URGENCY, asCommand, section, state } from "../lib/parts.js";
import { currentReport, withProblem } from "../lib/problems.js";
import { RECENT, eventRows } from "../lib/recent.js";
import { countsOf, shares, totalOf } from "../lib/registry.js";
import { count, size } from "../lib/text.js";
import { electionCondition } from "./elections.js";
import { problemRow, verdict } from "./issues.js";

/** Problems and events that are shown until all are requested. */
const PROBLEMS = 6;
const EVENTS = 12;
const MEMBER_STATES = { good: "up", doubtful: "with a warning", bad: "failing", idle: "idle" };

/**
 * @param {Context} context
 * @returns {Page<[Inventory, {entries: Loaded<any>}, {samples?: any[], leaders?: any[]} | undefined]>}
 */
export function overview(context) {
  const { cluster, redraw } = context;
  /** @type {Set<string>} */
  const expanded = new Set();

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
    every: 2_500,
    load: (signal) => Promise.all([loadInventory(context, signal), loadHistory(cluster, RECENT, signal), cluster.document("activity", signal)]),
    view([inventory, { entries }, activity]) {
      const health = context.health();
      const report = currentReport();
      const events = Loaded.from(eventRows(entries.items, health, activity?.leaders ?? []), entries);
      const { services, elections, locks } = inventory;

      return [
        report && h("p", { class: "summary" }, verdict(report)),
        report?.problems[0] && shortened("problems", report.problems.map((problem) => problemRow(context, problem)), PROBLEMS, "issues"),
        new Loaded(cards(inventory, health), ...[services, elections, locks].flatMap(({ gaps }) => gaps)).view((all) => h("div", { key: "cards", class: "cards" }, all), ""),
        health && activity && section(`Load of ${health.asked?.name ?? "this member"}`, h("div", { class: "charts" }, charts(activity.samples ?? [], health))),
        h(
          "div",
          { key: "columns", class: "columns" },
          section("Recent events", events.view((rows) => shortened("events", rows, EVENTS), "No recent changes to elections, jobs or services.")),
          health && section("Members", h("ul", { class: "card rows pairs" }, health.members.map((member) => h("li", { key: member.id }, h("span", {}, member.name), " ", memberState(member))))),
        ),
        asCommand(cluster.address, ["endpoint", "health", "--cluster"], "/v3/maintenance/status"),
      ];
    },
  };
}

/**
 * @param {Inventory} inventory
 * @param {Health | undefined} health
 * @returns {Child[]}
 */
function cards({ services, elections, locks }, health) {
  const tally = (/** @type {Condition[]} */ conditions = []) =>
    [...Map.groupBy(conditions, ({ kind, text }) => `${kind} ${text}`).values()]
      .flatMap((same) => same.slice(0, 1).map(({ kind, text }) => ({ kind, name: text, count: same.length })))
      .sort((one, other) => URGENCY[other.kind] - URGENCY[one.kind]);
  const instances = countsOf([]);
  for (const { group, count: number } of services.items.flatMap(({ counts }) => shares(counts))) instances[group] += number;

  return [
    card("members", "member", new Loaded(health?.members), tally(health?.members.map(memberKind).map((kind) => ({ kind, text: MEMBER_STATES[kind] })))),
    card("services", "service", services, shares(instances), count(totalOf(instances), "instance")),
    card("elections", "election", elections, tally(elections.items.map(electionCondition))),
    card("locks", "lock", locks, tally(locks.items.map((lock) => withProblem("lock", lock.name, lock.waiter_count ? { kind: "idle", text: "with waiters" } : { kind: "good", text: "without waiters" })))),
  ];
}

/**
 * @param {string} page
 * @param {string} noun
 * @param {Loaded<any>} loaded
 * @param {Parameters<typeof bar>[0]} parts
 * @param {string} [note]
 * @returns {Child}
 */
function card(page, noun, loaded, parts, note) {
  const isKnown = loaded.state !== "unknown";
  const legend = parts.map((part) => [state(part.kind, `${part.count.toLocaleString("en")} ${part.name}`), " "]);
  return h(
    "a",
    { key: page, class: "card", href: `#/${page}` },
    h("strong", {}, isKnown ? `${loaded.state === "partial" ? "At least " : ""}${count(loaded.items.length, noun)}` : `${noun[0]?.toUpperCase()}${noun.slice(1)}s`),
    " ",
    h("span", { class: "quiet" }, isKnown ? note : "not available"),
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
  const line = (/** @type {string} */ name) => samples.map((sample) => sample[name] ?? null);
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
