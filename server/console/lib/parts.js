/** Parts that several pages consist of. */

import { h } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */

/** Rows that a table shows at first, and more with each request. */
const ROWS = 200;

/**
 * Returns a table that scrolls sideways where it does not fit. Columns whose heading begins with `+` are left out on
 * narrow screens.
 *
 * @param {string} name read out by screen readers
 * @param {string[]} head
 * @param {Child[]} rows
 * @returns {Child}
 */
export function table(name, head, rows) {
  const cells = head.map((text) => {
    const isExtra = text.startsWith("+");
    return h("th", { scope: "col", class: isExtra && "extra" }, isExtra ? text.slice(1) : text);
  });
  return h(
    "div",
    { class: "table", role: "region", "aria-label": name, tabindex: 0 },
    h("table", {}, h("thead", {}, h("tr", {}, cells)), h("tbody", {}, rows)),
  );
}

/** The part of a long list that is drawn, and the text by which it is searched. */
export class Excerpt {
  #limit = ROWS;
  #wanted = "";
  #redraw;

  /** @param {() => void} redraw */
  constructor(redraw) {
    this.#redraw = redraw;
  }

  /**
   * Returns the field for the searched text.
   *
   * @param {string} label
   * @returns {Child}
   */
  search(label) {
    const oninput = (/** @type {Event} */ event) => {
      this.#wanted = /** @type {HTMLInputElement} */ (event.currentTarget).value;
      this.#limit = ROWS;
      this.#redraw();
    };
    return h("input", { type: "search", "aria-label": label, placeholder: label, oninput });
  }

  /**
   * Returns the first items whose name contains the searched text.
   *
   * @template T
   * @param {T[]} items
   * @param {(item: T) => string} name
   * @returns {T[]}
   */
  of(items, name) {
    const found = this.#wanted ? items.filter((item) => name(item).includes(this.#wanted)) : items;
    this.found = found.length;
    return found.slice(0, this.#limit);
  }

  /** The number of items that the last call of `of` found. */
  found = 0;

  /** Returns the button that shows more, if there are more. */
  more() {
    if (this.found <= this.#limit) return undefined;
    const onclick = () => {
      this.#limit += ROWS * 5;
      this.#redraw();
    };
    const text = `Showing ${this.#limit.toLocaleString("en")} of ${this.found.toLocaleString("en")}. Show more`;
    return h("button", { type: "button", onclick }, text);
  }
}

/**
 * Returns a link within the console.
 *
 * @param {string} page
 * @param {string} name
 * @param {Child} [text]
 * @returns {Child}
 */
export function link(page, name, text = name) {
  return h("a", { href: `#/${page}/${encodeURIComponent(name)}` }, text);
}

/**
 * Returns a state in a word, with a shape that tells it without colour.
 *
 * @param {"good" | "doubtful" | "bad" | "idle"} kind
 * @param {string} text
 * @returns {Child}
 */
export function state(kind, text) {
  const shape = { good: "●", doubtful: "▲", bad: "■", idle: "○" }[kind];
  return h("span", { class: `state ${kind}` }, h("span", { "aria-hidden": "true" }, shape), ` ${text}`);
}

/**
 * Returns facts as a list of names and values. Facts without a value are left out.
 *
 * @param {[string, Child][]} facts
 * @returns {Child}
 */
export function facts(facts) {
  const known = facts.filter(([, value]) => value !== undefined && value !== "");
  return h("dl", {}, known.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

/**
 * Returns the commands that do the same as the page.
 *
 * @param {string} address of the member
 * @param {string[]} command words of a `tenure` command
 * @param {string} path
 * @param {object} [body]
 * @returns {Child}
 */
export function asCommand(address, command, path, body = {}) {
  const endpoint = address === "http://127.0.0.1:2379" ? [] : ["--endpoints", address];
  const lines = [
    ["tenure", ...command, ...endpoint],
    ["curl", `${address}${path}`, "-d", JSON.stringify(body)],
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
export function quoted(word) {
  return /^[\w@%+=:,./-]+$/u.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}
