/** Small charts. Each also says in words what it shows. */

import { h } from "./dom.js";
import { clock } from "./text.js";

/** Size of a line chart in its own units; the style sheet stretches it. */
const WIDTH = 300;
const HEIGHT = 60;

/**
 * Returns a bar that is divided by the shares of its parts.
 *
 * @param {{kind: Kind, name: string, count: number}[]} parts
 * @returns {Child}
 */
export function bar(parts) {
  const present = parts.filter(({ count }) => count > 0);
  const label = present.map(({ name, count }) => `${count} ${name}`).join(", ") || "none";
  const segments = present.map(({ kind, count }) => h("span", { class: kind, style: `flex-grow: ${count}` }));
  return h("span", { class: "bar", role: "img", "aria-label": label, title: label }, segments);
}

/**
 * Returns a chart of values over time, from zero up. A missing value leaves a gap.
 *
 * @param {object} chart
 * @param {string} chart.title
 * @param {Child} chart.note shown beside the latest value
 * @param {(value: number) => string} chart.format
 * @param {number[]} chart.times Unix milliseconds, in order
 * @param {(number | null)[][]} chart.lines one value per time; the first line is the main one
 * @param {Child} [chart.footer]
 * @returns {Child}
 */
export function lineChart({ title, note, format, times, lines, footer }) {
  const [main = []] = lines;
  const latest = main.at(-1) ?? undefined;
  const peak = Math.max(0, ...main.map((value) => value ?? 0));
  const first = times[0] ?? 0;
  const last = times.at(-1) ?? 0;

  const x = (/** @type {number} */ index) => ((((times[index] ?? 0) - first) / (last - first || 1)) * WIDTH).toFixed(1);
  const y = (/** @type {number} */ value) => (HEIGHT - 1 - (value / (peak || 1)) * (HEIGHT - 6)).toFixed(1);
  const shapes = lines.map((values, line) =>
    runs(values).map((run) => {
      const points = run.map((index) => `${x(index)},${y(values[index] ?? 0)}`).join(" ");
      const area = `${x(run[0] ?? 0)},${HEIGHT} ${points} ${x(run.at(-1) ?? 0)},${HEIGHT}`;
      return line === 0 ? [h("polygon", { points: area }), h("polyline", { points })] : h("polyline", { points, class: "second" });
    }),
  );

  const label = `${title}, peak ${format(peak)}`;
  const axis = times.length > 1 ? [clock(first), `peak ${format(peak)}`, clock(last)] : ["Collecting samples…"];
  return h(
    "figure",
    { key: title, class: "card chart" },
    h("figcaption", {}, h("span", { class: "caption" }, title), h("strong", {}, latest === undefined ? "–" : format(latest)), " ", h("span", { class: "quiet" }, note)),
    footer,
    h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label }, shapes),
    h("div", { class: "axis" }, axis.map((text) => h("span", {}, text))),
  );
}

/**
 * Returns the indexes of each run of values without a gap.
 *
 * @param {(number | null)[]} values
 * @returns {number[][]}
 */
function runs(values) {
  /** @type {number[][]} */
  const all = [[]];
  for (const [index, value] of values.entries()) {
    if (value === null) all.push([]);
    else all.at(-1)?.push(index);
  }
  return all.filter((run) => run.length > 0);
}

/**
 * Returns periods on a common time axis, in one track for each name.
 *
 * @param {{track: string, kind: Kind, from: number, to: number, title: string}[]} periods in Unix milliseconds
 * @param {number} from earlier parts are cut off
 * @param {number} to
 * @returns {Child}
 */
export function timeline(periods, from, to) {
  const percent = (/** @type {number} */ unixMs) => Math.min(100, Math.max(0, ((unixMs - from) / (to - from || 1)) * 100));
  const tracks = [...Map.groupBy(periods, ({ track }) => track)].map(([track, own]) => {
    const spans = own.map((period) => {
      const style = `left: min(${percent(period.from).toFixed(2)}%, 100% - 4px); right: ${(100 - percent(period.to)).toFixed(2)}%`;
      return h("span", { class: period.kind, style, title: period.title });
    });
    return [h("span", { class: "track-name" }, track), h("span", { class: "track" }, spans)];
  });
  const axis = h("span", { class: "axis" }, [from, (from + to) / 2, to].map((unixMs) => h("span", {}, clock(unixMs))));
  return h("div", { key: "timeline", class: "card timeline", role: "img", "aria-label": "Timeline of the table below" }, tracks, axis);
}
