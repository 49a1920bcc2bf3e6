/**
 * Actions in two steps, in place: a button, then a form that says what will happen. An action keeps what its reader
 * saw, such as a token, when the form was opened. If that has changed meanwhile, the server refuses it.
 */

import { Failure } from "./cluster.js";
import { h } from "./dom.js";
import { messageOf } from "./text.js";

/** @typedef {import("./dom.js").Child} Child */

/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {string} [must] the action needs exactly this text, so that nobody acts on the wrong thing
 * @property {boolean} [optional]
 */

/**
 * @typedef {object} Action
 * @property {string} label
 * @property {Child} says what will happen
 * @property {boolean} isPermitted whether the user has the permission; otherwise the action is not offered
 * @property {boolean} [isDestructive]
 * @property {Field[]} [fields]
 * @property {(values: Record<string, string>) => Promise<string>} run returns the outcome in words; throws unless everything was changed
 */

/** @type {Field} */
export const REASON = { name: "reason", label: "Reason", optional: true };

export class Actions {
  /** Whether this console may change anything, and the page is current. */
  isAllowed = false;
  /** @type {{place: string, action: Action, isBusy: boolean, failure?: string} | undefined} */
  #open;
  /** @type {{text: string, isFailure: boolean} | undefined} */
  #outcome;
  #redraw;

  /** @param {() => void} redraw */
  constructor(redraw) {
    this.#redraw = redraw;
  }

  get isOpen() {
    return this.#open !== undefined;
  }

  /**
   * Returns the first step.
   *
   * @param {string} place where the second step is shown; unique on the page
   * @param {Action} action
   * @returns {Child}
   */
  button(place, action) {
    if (!this.isAllowed || !action.isPermitted) return undefined;
    const isOpen = this.#open?.place === place && this.#open.action.label === action.label;
    const onclick = () => {
      this.#open = isOpen ? undefined : { place, action, isBusy: false };
      this.#outcome = undefined;
      this.#redraw();
      /** @type {HTMLElement | null} */
      const first = document.querySelector(".action:not(.editor) :is(input, textarea, button)");
      first?.focus();
    };
    return h("button", { type: "button", class: action.isDestructive && "destructive", "aria-expanded": String(isOpen), onclick }, action.label);
  }

  /**
   * Returns the second step if it is open at this place.
   *
   * @param {string} place
   * @returns {Child}
   */
  form(place) {
    if (this.#open?.place !== place) return undefined;
    const { action, isBusy } = this.#open;
    /** @param {SubmitEvent} event */
    const onsubmit = (event) => {
      event.preventDefault();
      const form = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget));
      void this.#run(action, Object.fromEntries(Array.from(form, ([name, value]) => [name, String(value)])));
    };
    const fields = (action.fields ?? []).map((field) => {
      const attributes = {
        name: field.name,
        required: !field.optional,
        pattern: field.must && escaped(field.must),
        title: field.must && `Type ${field.must}`,
        autocomplete: "off",
      };
      return h("label", {}, field.label, h("input", attributes));
    });
    return h(
      "form",
      { class: "action", key: `${place} ${action.label}`, onsubmit },
      h("p", {}, action.says),
      fields,
      this.#open.failure && h("p", { role: "alert", class: "failed" }, this.#open.failure),
      this.isAllowed && h("button", { key: "submit", class: action.isDestructive ? "danger" : "primary", "aria-disabled": String(isBusy) }, isBusy ? "Working…" : action.label),
      h("button", { type: "button", "data-cancels": true, onclick: () => this.close() }, "Cancel"),
    );
  }

  /**
   * Returns the second step as a row of a table.
   *
   * @param {string} place
   * @param {number} columns
   * @returns {Child}
   */
  row(place, columns) {
    const form = this.form(place);
    return form && h("tr", { key: `action ${place}`, class: "expansion" }, h("td", { colspan: columns }, form));
  }

  /** Returns what came of the last action. */
  outcome() {
    const { text, isFailure } = this.#outcome ?? {};
    const dismiss = text && h("button", { type: "button", onclick: () => this.report("") }, "Dismiss");
    return h("div", { key: "outcome", role: "status", class: isFailure ? "outcome failed" : "outcome" }, text && h("span", {}, text), dismiss);
  }

  /**
   * Shows the outcome of a change.
   *
   * @param {string} text
   * @param {boolean} [isFailure]
   */
  report(text, isFailure = false) {
    this.#outcome = { text, isFailure };
    this.#redraw();
  }

  /** Closes the open form, and forgets the last outcome. */
  close() {
    this.#open = undefined;
    this.#outcome = undefined;
    this.#redraw();
  }

  /**
   * @param {Action} action
   * @param {Record<string, string>} values
   */
  async #run(action, values) {
    const open = this.#open;
    if (!open || open.isBusy || !this.isAllowed) return;
    open.isBusy = true;
    this.#redraw();

    try {
      this.#outcome = { text: await action.run(values), isFailure: false };
    } catch (error) {
      // After a refusal, the form describes a state that is gone. Any other failure can be retried.
      if (error instanceof Failure && this.#open === open) {
        Object.assign(open, { isBusy: false, failure: failureOfChange(error) });
        return this.#redraw();
      }
      this.#outcome = { text: failureOfChange(error), isFailure: true };
    }
    if (this.#open === open) this.#open = undefined;
    this.#redraw();
  }
}

/**
 * Words the failure of a change. A change whose response was lost may still have been made.
 *
 * @param {unknown} error
 * @returns {string}
 */
export function failureOfChange(error) {
  if (!(error instanceof Failure)) return messageOf(error);
  if (error.mayHaveRun) return `The outcome is unknown (${error.message}). Check the current state before you retry.`;
  return `The request was refused: ${error.message}.`;
}

/**
 * Returns the pattern that only this text meets.
 *
 * @param {string} text
 * @returns {string}
 */
function escaped(text) {
  return text.replace(/[\\^$.*+?()[\]{}|/&~!#%,:;<=>@`"'-]/gu, (letter) => `\\x${letter.charCodeAt(0).toString(16).padStart(2, "0")}`);
}
