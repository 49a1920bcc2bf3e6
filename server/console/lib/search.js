/** The search field at the top of every page, with its suggestions. */

import { h } from "./dom.js";
import { Loaded } from "./loaded.js";
import { address, unbroken } from "./parts.js";
import { matches, messageOf } from "./text.js";

/** @typedef {{kind: string, name: string, href: string, detail?: Child, text?: string}} Result `text`: searched instead of the name */

/** Kinds of results, in the order in which they are listed. */
export const KINDS = ["service", "host", "election", "lock", "job", "instance", "session", "key"];
const SUGGESTIONS_MAX = 8;

export class SearchField {
  #load;
  #redraw;
  #text = "";
  /** @type {Loaded<Result> | undefined} loaded at the first keystroke, and kept until the field loses the focus */
  #candidates;
  /** @type {Result[]} */
  #suggestions = [];
  /** Index of the selected suggestion; -1 for none. */
  #selected = -1;
  /** @type {AbortController | undefined} */
  #loading;

  /**
   * @param {() => void} redraw
   * @param {(signal: AbortSignal) => Promise<Loaded<Result>>} load returns everything that can be found
   */
  constructor(redraw, load) {
    this.#redraw = redraw;
    this.#load = load;
  }

  /** @returns {Child} */
  view() {
    const gaps = this.#text.trim() && this.#candidates?.gaps.join(" ");
    const isOpen = this.#suggestions.length > 0 || Boolean(gaps);
    const input = h("input", {
      name: "name",
      role: "combobox",
      placeholder: "Search",
      autocomplete: "off",
      value: this.#text,
      "aria-label": "Search services, hosts, instances, elections, locks, sessions and keys",
      "aria-autocomplete": "list",
      "aria-controls": "suggestions",
      "aria-expanded": String(isOpen),
      "aria-activedescendant": this.#selected >= 0 && `suggestion-${this.#selected}`,
      oninput: (/** @type {Event} */ event) => this.#type(/** @type {HTMLInputElement} */ (event.currentTarget).value),
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.#press(event),
      onblur: () => this.close(),
    });

    const options = this.#suggestions.map(({ kind, name, href }, index) => {
      const attributes = { id: `suggestion-${index}`, role: "option", "aria-selected": String(index === this.#selected), onclick: () => this.#go(href) };
      return h("li", attributes, h("span", {}, unbroken(name)), " ", h("small", {}, kind));
    });
    // The field must keep the focus, or the list would close before the click.
    const onmousedown = (/** @type {Event} */ event) => event.preventDefault();
    const list = h("div", { class: "card", hidden: !isOpen, onmousedown }, h("ul", { id: "suggestions", role: "listbox", "aria-label": "Suggestions" }, options), h("small", {}, gaps));

    const onsubmit = (/** @type {Event} */ event) => {
      event.preventDefault();
      const words = this.#text.trim();
      if (words) this.#go(this.#suggestions[this.#selected]?.href ?? address("search", words));
    };
    return h("form", { class: "jump", role: "search", onsubmit }, input, h("kbd", { "aria-hidden": "true" }, "/"), list);
  }

  /** @param {string} text */
  async #type(text) {
    this.#text = text;
    this.#suggest();
    if (this.#loading) return;

    this.#loading = new AbortController();
    const { signal } = this.#loading;
    const candidates = await this.#load(signal).catch((error) => new Loaded(undefined, `Cannot load suggestions: ${messageOf(error)}.`));
    if (signal.aborted) return;

    candidates.items.sort((one, other) => KINDS.indexOf(one.kind) - KINDS.indexOf(other.kind));
    this.#candidates = candidates;
    this.#suggest();
  }

  #suggest() {
    const words = this.#text.trim();
    const found = this.#candidates?.items.filter(({ name, text = name }) => words && matches(text, words)) ?? [];
    const { exact = [], partial = [] } = Object.groupBy(found, ({ name }) => (name === words ? "exact" : "partial"));

    this.#suggestions = [...exact, ...partial].slice(0, SUGGESTIONS_MAX);
    this.#selected = -1;
    this.#redraw();
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    if (event.isComposing) return;
    if (event.key === "Escape") this.close();
    if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;

    event.preventDefault();
    const next = this.#selected + (event.key === "ArrowDown" ? 1 : -1);
    this.#selected = Math.max(-1, Math.min(next, this.#suggestions.length - 1));
    this.#redraw();
  }

  /** Closes the suggestions, and forgets the loaded names. */
  close() {
    this.#loading?.abort();
    this.#loading = undefined;
    this.#candidates = undefined;
    this.#suggest();
  }

  /** @param {string} href */
  #go(href) {
    this.#text = "";
    document.getElementById("main")?.focus({ preventScroll: true });
    this.close();
    location.hash = href;
  }
}
