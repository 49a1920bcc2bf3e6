/** Tables that can be sorted and filtered. On a narrow screen, the style sheet turns each row into a card. */

import { h } from "./dom.js";
import { Loaded } from "./loaded.js";
import { parameter, setParameters } from "./query.js";
import { byName, matches } from "./text.js";

/**
 * @template T
 * @typedef {object} Column
 * @property {string} title
 * @property {(item: T) => Child} cell
 * @property {(item: T) => string | number} [order] makes the column sortable, by this value
 * @property {boolean} [isDescending] the greatest value comes first, until the order is reversed
 * @property {string} [class] `name` makes the cell the heading of its row
 */

/**
 * @template T
 * @typedef {object} Layout
 * @property {string} name read out by screen readers
 * @property {(item: T) => string} key unique among the items; also breaks ties in the order
 * @property {Column<T>[]} columns
 * @property {Child} [none] says that there are no items
 * @property {(item: T) => Child} [below] the content of a further row, such as an action's form
 * @property {{label: string, text: (item: T) => string, prefix?: string}} [filter] a field that finds items by their text.
 * The address keeps it and the order; a page's second filter needs a `prefix` for these parameters
 * @property {string} [sortBy] title of the column that is sorted at first; none keeps the items' order
 * @property {boolean} [hidesEmptyColumns]
 * @property {number} [rows] shown at first
 */

/** Rows that a table shows at first. */
const ROWS = 200;

/** @template T */
export class Table {
  #layout;
  #redraw;
  #limit;
  #query = "";
  #sortBy;
  #isReversed = false;
  /** @type {{items: T[], found: T[]} | undefined} the last selection, because every second brings a drawing */
  #selection;

  /**
   * @param {() => void} redraw
   * @param {Layout<T>} layout
   */
  constructor(redraw, layout) {
    this.#redraw = redraw;
    this.#layout = layout;
    this.#limit = layout.rows ?? ROWS;
    this.#sortBy = layout.sortBy;
    if (!layout.filter) return;

    const { prefix = "" } = layout.filter;
    this.#query = parameter(`${prefix}filter`);
    this.#sortBy = parameter(`${prefix}sort`) || layout.sortBy;
    this.#isReversed = parameter(`${prefix}reverse`) === "1";
  }

  /**
   * Returns the items that have a row: filtered, sorted and limited.
   *
   * @param {T[]} items must be a new array if it has changed
   * @returns {T[]}
   */
  visible(items) {
    return this.#found(items).slice(0, this.#limit);
  }

  /**
   * @param {Loaded<T>} loaded its items must be a new array if they have changed
   * @param {Child} [tools] shown beside the filter
   * @returns {Child}
   */
  view(loaded, tools) {
    const { name, filter, none = "None." } = this.#layout;
    const { items } = loaded;
    const found = this.#found(items);
    const field = filter && items.length > 0 && [this.#field(filter.label), h("span", { class: "quiet" }, this.#query && `${found.length} of ${items.length}`)];
    return h(
      "div",
      { key: name, class: "listing" },
      (field || tools) && h("div", { class: "tools" }, field, tools),
      Loaded.from(found, loaded).view(() => this.#table(found), items.length > 0 ? `Nothing matches “${this.#query}”.` : none),
    );
  }

  /**
   * @param {T[]} found
   * @returns {Child}
   */
  #table(found) {
    const { name, key, below, hidesEmptyColumns } = this.#layout;
    const visible = found.slice(0, this.#limit);
    const isNeeded = (/** @type {Column<T>} */ { cell }) => !hidesEmptyColumns || visible.some((item) => cell(item));
    const columns = this.#layout.columns.filter(isNeeded);

    /** @type {(key: string, content: Child) => Child} */
    const expansion = (own, content) => content && h("tr", { key: `below ${own}`, class: "expansion" }, h("td", { colspan: columns.length }, content));
    const rows = visible.map((item) => [
      h("tr", { key: key(item) }, columns.map((column) => cellOf(column, item))),
      expansion(key(item), below?.(item)),
    ]);
    const head = h("thead", {}, h("tr", {}, columns.map((column) => this.#heading(column))));
    const more = () => {
      this.#limit += ROWS * 5;
      this.#redraw();
    };
    return [
      h("div", { key: "table", class: "table", role: "region", "aria-label": name, tabindex: 0 }, h("table", {}, head, h("tbody", {}, rows))),
      found.length > this.#limit && h("button", { type: "button", onclick: more }, `Showing ${this.#limit.toLocaleString("en")} of ${found.length.toLocaleString("en")}. Show more`),
    ];
  }

  /**
   * @param {T[]} items
   * @returns {T[]}
   */
  #found(items) {
    if (this.#selection?.items === items) return this.#selection.found;
    const { key, filter, columns } = this.#layout;
    const found = items.filter((item) => !filter || !this.#query || matches(filter.text(item), this.#query));

    const { order, isDescending = false } = columns.find(({ title }) => title === this.#sortBy) ?? {};
    const direction = this.#isReversed === isDescending ? 1 : -1;
    if (order) found.sort((one, other) => direction * compare(order(one), order(other)) || byName(key(one), key(other)));

    this.#selection = { items, found };
    return found;
  }

  #selectAgain() {
    this.#selection = undefined;
    this.#limit = this.#layout.rows ?? ROWS;
    this.#redraw();

    const { filter, sortBy } = this.#layout;
    if (!filter) return;
    const { prefix = "" } = filter;
    setParameters({
      [`${prefix}filter`]: this.#query,
      [`${prefix}sort`]: this.#sortBy === sortBy ? "" : (this.#sortBy ?? ""),
      [`${prefix}reverse`]: this.#isReversed ? "1" : "",
    });
  }

  /**
   * @param {string} label
   * @returns {Child}
   */
  #field(label) {
    const oninput = (/** @type {Event} */ event) => {
      this.#query = /** @type {HTMLInputElement} */ (event.currentTarget).value;
      this.#selectAgain();
    };
    return h("input", { type: "search", "aria-label": label, placeholder: label, value: this.#query, oninput });
  }

  /**
   * @param {Column<T>} column
   * @returns {Child}
   */
  #heading({ title, order, isDescending = false, class: kind }) {
    if (!order) return h("th", { key: title, scope: "col", class: kind }, title);
    const isSorted = title === this.#sortBy;
    const onclick = () => {
      this.#isReversed = isSorted && !this.#isReversed;
      this.#sortBy = title;
      this.#selectAgain();
    };
    const sort = isSorted && (this.#isReversed === isDescending ? "ascending" : "descending");
    return h("th", { key: title, scope: "col", class: `sortable ${kind ?? ""}`, "aria-sort": sort }, h("button", { type: "button", onclick }, title));
  }
}

/**
 * @template T
 * @param {Column<T>} column
 * @param {T} item
 * @returns {Child}
 */
function cellOf({ title, cell, class: kind }, item) {
  if (kind === "name") return h("th", { key: title, scope: "row" }, cell(item));
  return h("td", { key: title, class: kind, "data-title": title }, cell(item));
}

/**
 * @param {string | number} one
 * @param {string | number} other
 * @returns {number}
 */
function compare(one, other) {
  return typeof one === "number" && typeof other === "number" ? one - other : byName(String(one), String(other));
}
