/** Loaded data, together with how much of it is known. Only this module can say that a list is empty. */

import { Failure } from "./cluster.js";
import { h } from "./dom.js";

let isOutdated = false;

/** @param {boolean} value whether the page has stopped following the cluster, or its member has no leader */
export function setOutdated(value) {
  isOutdated = value;
}

/** @template T */
export class Loaded {
  #isKnown;

  /**
   * @param {T[] | undefined} items undefined if none could be loaded
   * @param {...(string | false | undefined)} gaps a sentence about each part that is missing
   */
  constructor(items, ...gaps) {
    this.#isKnown = items !== undefined;
    this.items = items ?? [];
    this.gaps = [...new Set(gaps)].filter((gap) => typeof gap === "string");
  }

  /**
   * Returns items that were computed from other data, and lack whatever that lacks.
   *
   * @template U
   * @param {U[]} items
   * @param {...Loaded<any>} sources
   */
  static from(items, ...sources) {
    const isKnown = sources.some(({ state }) => state !== "unknown");
    return new Loaded(isKnown ? items : undefined, ...sources.flatMap(({ gaps }) => gaps));
  }

  /** @returns {"unknown" | "partial" | "outdated" | "current"} */
  get state() {
    if (!this.#isKnown) return "unknown";
    return this.gaps.length > 0 ? "partial" : isOutdated ? "outdated" : "current";
  }

  /**
   * Returns the items with what they lack, or else what is known of their absence.
   *
   * @param {(items: [T, ...T[]]) => Child} filled
   * @param {Child} none is shown only if the list is current
   * @returns {Child}
   */
  view(filled, none) {
    const gaps = this.gaps.join(" ");
    if (this.items.length > 0) return [filled(/** @type {[T, ...T[]]} */ (this.items)), gaps && h("p", { key: "gaps", class: "quiet" }, gaps)];

    const texts = {
      unknown: gaps,
      partial: `Nothing was found in the part that is loaded. ${gaps}`,
      outdated: "Nothing was found in the last known state, which may be outdated.",
      current: none,
    };
    return h("p", { class: "empty" }, texts[this.state]);
  }
}

/**
 * Loads data that a page can do without. It is unknown after a refusal, or if it needs a leader and there is none.
 *
 * @template T
 * @param {string} subject starts the sentence about the gap
 * @param {false | Promise<Loaded<T>>} loading false without a leader
 * @returns {Promise<Loaded<T>>}
 */
export async function optional(subject, loading) {
  try {
    return await (loading || new Loaded(undefined, `${subject} cannot be shown without a leader.`));
  } catch (error) {
    if (!(error instanceof Failure) || error.kind === "away" || error.kind === "login") throw error;
    return new Loaded(undefined, `${subject} cannot be shown: ${error.message}.`);
  }
}
