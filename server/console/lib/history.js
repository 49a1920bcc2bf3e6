/** The event history of one name: a timeline with its gaps, and a table. */

import { timeline } from "./charts.js";
import { h } from "./dom.js";
import { Loaded } from "./loaded.js";
import { URGENCY, section, state, time } from "./parts.js";
import { parameter, setParameters } from "./query.js";
import { Table } from "./table.js";
import { byName, clock, count, messageOf, now, span, who, word } from "./text.js";

/** @typedef {Parameters<typeof timeline>[0]} Periods */

/** The periods to choose from, in hours. */
const RANGES = new Map([["1h", 1], ["24h", 24], ["7d", 168], ["30d", 720]]);
const DEFAULT_RANGE = "24h";
const ENTRIES_MAX = 2_000;
const TRACKS_MAX = 12;

/** @type {Record<string, string>} */
const NOUNS = { LOCK: "grants", ELECTION: "terms", JOB: "runs", SERVICE: "changes" };

/**
 * @param {any} entry
 * @returns {Kind}
 */
export function entryKind({ state: name, reason }) {
  if (["LOST", "SILENT", "REVOKED", "FAILED", "INTERRUPTED", "CRITICAL"].includes(name)) return "bad";
  if (["HELD", "LEADING", "RUNNING", "SUCCEEDED", "PASSING"].includes(name)) return "good";
  return ["WARNING", "MISSED", "UNKNOWN"].includes(name) || (name === "RESIGNED" && reason) ? "doubtful" : "idle";
}

/** @param {any} entry */
export function actorOf({ kind, id, host, pid, token }) {
  // A gap between runs, or a skip.
  if (kind === "JOB" && !token) return "no run";
  if (kind === "JOB" && !pid) return host ?? "?";
  return kind === "LOCK" || kind === "JOB" ? who({ host, pid }, id) : (id ?? "?");
}

/**
 * Loads entries and the gaps between them. Never fails, so that the rest of a page also works without a leader.
 *
 * @param {Cluster} cluster
 * @param {object} request
 * @param {AbortSignal} signal
 * @returns {Promise<{entries: Loaded<any>, gaps: any[], more?: boolean}>}
 */
export async function loadHistory(cluster, request, signal) {
  try {
    if (cluster.isLeaderless) throw new Error("the member has no leader");
    const { entries = [], gaps = [], more } = await cluster.call("/v1/history/list", request, signal);
    return { entries: new Loaded(entries), gaps, more };
  } catch (error) {
    return { entries: new Loaded(undefined, `The history is not available: ${messageOf(error)}.`), gaps: [] };
  }
}

/** @param {any} period an entry or a gap */
const timesOf = ({ start_unix_ms, end_unix_ms }) => ({ from: Number(start_unix_ms ?? 0), to: Number(end_unix_ms ?? now()) });

export class History {
  #context;
  #request;
  #table;
  #range = RANGES.has(parameter("range")) ? parameter("range") : DEFAULT_RANGE;
  /** @type {{entries: Loaded<any>, gaps: any[]} | undefined} */
  #known;

  /**
   * @param {Context} context
   * @param {string} name
   * @param {string[]} kinds
   */
  constructor(context, name, kinds) {
    this.#context = context;
    this.#request = { name, kinds, limit: ENTRIES_MAX };
    this.#table = entryTable(context.redraw, kinds.includes("SERVICE") ? "Instance" : "Process");
  }

  /** @param {AbortSignal} signal */
  async load(signal) {
    const { entries, gaps, more } = await loadHistory(this.#context.cluster, { ...this.#request, since_unix_ms: this.#since() }, signal);
    if (signal.aborted) return;

    const runs = new Set(entries.items.filter(({ kind }) => kind === "JOB").map(({ token }) => token));
    const distinct = entries.items.filter(({ kind, token }) => kind !== "LOCK" || !runs.has(token));
    const omitted = new Loaded(undefined, more && 'Only the latest entries are shown. Run "tenure history --until" for earlier ones.', ...gaps.map(gapText));
    this.#known = { entries: Loaded.from(distinct, entries, omitted), gaps };
  }

  /** @returns {Child} */
  view() {
    if (!this.#known) return undefined;
    const { entries, gaps } = this.#known;
    return section(
      "History",
      h("div", { class: "tools ranges", role: "group", "aria-label": "Period" }, [...RANGES.keys()].map((range) => this.#button(range))),
      entries.items.length > 0 && this.#timeline(entries.items, gaps),
      this.#table.view(entries),
    );
  }

  #since() {
    return Math.round(now() - (RANGES.get(this.#range) ?? 0) * 3_600_000);
  }

  /** @param {string} range */
  #button(range) {
    const onclick = () => {
      this.#range = range;
      setParameters({ range: range === DEFAULT_RANGE ? "" : range });
      this.#context.refresh();
    };
    return h("button", { type: "button", "aria-pressed": String(range === this.#range), onclick }, range);
  }

  /**
   * Returns a track for each instance or host. If there are too many, those with failures are kept.
   *
   * @param {any[]} entries
   * @param {any[]} gaps
   */
  #timeline(entries, gaps) {
    /** @type {Periods} */
    const periods = entries.map((entry) => {
      const title = `${periodText(entry)}: ${actorOf(entry)} ${word(entry.state)}${entry.reason ? ` (${entry.reason})` : ""}`;
      return { track: (entry.kind !== "SERVICE" && entry.host) || actorOf(entry), kind: entryKind(entry), title, ...timesOf(entry) };
    });
    periods.sort((one, other) => URGENCY[one.kind] - URGENCY[other.kind]);
    const tracks = [...new Set(periods.map(({ track }) => track))];
    const kept = new Set(tracks.slice(0, TRACKS_MAX));

    // Failures are drawn last, so that their neighbours do not cover them.
    const shown = periods.filter(({ track }) => kept.has(track)).reverse().sort((one, other) => byName(one.track, other.track));
    const from = Math.max(this.#since(), Math.min(...periods.map((period) => period.from)));
    /** @type {Periods} */
    const missing = gaps.map((gap) => ({ track: "gaps", kind: "doubtful", title: gapText(gap), ...timesOf(gap) }));
    return [
      timeline([...shown, ...missing.filter(({ to }) => to > from)], from, now()),
      tracks.length > kept.size && h("p", { class: "quiet" }, `The timeline omits ${count(tracks.length - kept.size, "row")}.`),
    ];
  }
}

/** @param {any} period an entry or a gap */
function periodText({ start_unix_ms: start, end_unix_ms: end }) {
  return `${start ? `from ${clock(Number(start))} ` : ""}until ${end ? clock(Number(end)) : "now"}`;
}

/** @param {any} gap */
function gapText(gap) {
  const noun = gap.only_brief_grants ? "brief grants" : (NOUNS[gap.kind] ?? "entries");
  const cause = gap.cause === "OVERLOAD" ? `some ${noun} were omitted, because there were too many` : `older ${noun} may have been removed`;
  return `Gap ${periodText(gap)}: ${gap.cause === "NOT_RECORDED" ? "nothing was recorded" : cause}.`;
}

/**
 * @param {() => void} redraw
 * @param {string} actor the title of the column
 * @returns {Table<any>}
 */
function entryTable(redraw, actor) {
  const length = (/** @type {any} */ entry) => {
    const { from, to } = timesOf(entry);
    if (!from || entry.state === "DEREGISTERED") return "–";
    return `${span(Math.max(0, to - from) / 1_000)}${entry.end_unix_ms ? "" : " so far"}${entry.approximate ? " (uncertain)" : ""}`;
  };
  return new Table(redraw, {
    name: "History",
    none: "Nothing was recorded in this period.",
    key: ({ kind, revision, id, token }) => `${kind} ${revision} ${token} ${id}`,
    hidesEmptyColumns: true,
    rows: 20,
    filter: { prefix: "history-", label: `Search by ${actor.toLowerCase()}, state, reason or token`, text: (entry) => [actorOf(entry), entry.version, entry.state, entry.reason, entry.token].join(" ") },
    columns: [
      { title: actor, class: "name", cell: actorOf },
      { title: "Version", class: "tight", cell: ({ version }) => version },
      { title: "Started", class: "tight", cell: ({ start_unix_ms }) => time(start_unix_ms, "earlier") },
      { title: "Duration", class: "tight", cell: length },
      { title: "Status", class: "bare tight", cell: (entry) => state(entryKind(entry), `${word(entry.state)}${entry.attempt > 1 ? `, attempt ${entry.attempt}` : ""}`) },
      { title: "Reason", class: "wide", cell: ({ reason }) => reason },
      { title: "Token", class: "number", cell: ({ token }) => token },
    ],
  });
}
