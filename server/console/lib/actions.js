/**
 * Actions in two steps, in place: a button, then a form that says what will happen. On confirmation, the page is loaded
 * again, and the action runs only if it has still `seen` the same. Where the API takes a condition, it also sends that.
 */

import { Failure } from "./cluster.js";
import { h } from "./dom.js";
import { Task, failureOfChange } from "./task.js";
import { messageOf } from "./text.js";

/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {string} [must] the action needs exactly this text, so that nobody acts on the wrong thing
 */

/**
 * @typedef {object} Action
 * @property {string} label
 * @property {Child} says what will happen
 * @property {{}} seen the state on which `says` relies, as a value for JSON
 * @property {boolean} isPermitted whether the user has the permission; otherwise the action is not offered
 * @property {boolean} [isDestructive]
 * @property {Field[]} [fields]
 * @property {(attempt: Attempt) => Promise<string>} run returns the outcome in words; throws unless everything was changed
 */

/** @typedef {Requests & {reason?: string, by: string, id: string}} Attempt all attempts of a form share `id` */
/** @typedef {{place: string, action: Action, task: Task, id: string}} Form */

/** @type {Field} */
export const REASON = { name: "reason", label: "Reason" };

/** Time limit for loading the page after an action, in milliseconds. */
const RELOAD_TIMEOUT = 5_000;
const CHANGED = "The state that the form showed has changed";

/** @param {unknown} isUnchanged whether a response says that the action's condition was met; throws otherwise */
export function requireUnchanged(isUnchanged) {
  if (!isUnchanged) throw new Error(`${CHANGED}. No changes were made; review it and retry.`);
}

export class Actions {
  /** Whether this console may change anything, and the page is current. */
  isAllowed = false;
  /** @type {Form | undefined} */
  #open;
  /** @type {Action | undefined} the open form's action in the latest drawing, if that has seen the same */
  #current;
  /** Whether the latest drawing has a place for the open form. */
  #isPlaced = false;
  /** @type {{text: string, isFailure: boolean} | undefined} */
  #outcome;
  #cluster;
  #redraw;
  #load;

  /**
   * @param {Cluster} cluster
   * @param {() => void} redraw
   * @param {(signal: AbortSignal) => Promise<void>} load loads the page's data again
   */
  constructor(cluster, redraw, load) {
    this.#cluster = cluster;
    this.#redraw = redraw;
    this.#load = load;
  }

  get isOpen() {
    return this.#open !== undefined;
  }

  /** @param {boolean} isAllowed */
  beginDrawing(isAllowed) {
    this.isAllowed = isAllowed;
    this.#current = undefined;
    this.#isPlaced = false;
  }

  /**
   * Returns the first step of each action that can be offered, or undefined if there is none.
   *
   * @param {string} place where the second step is shown; unique on the page
   * @param {...(Action | false | undefined)} actions
   * @returns {Child}
   */
  buttons(place, ...actions) {
    const buttons = actions.flatMap((action) => (this.isAllowed && action && action.isPermitted ? [this.#button(place, action)] : []));
    return buttons.length > 0 ? buttons : undefined;
  }

  /**
   * @param {string} place
   * @param {Action} action
   */
  #button(place, action) {
    const isOpen = this.#open?.place === place && this.#open.action.label === action.label;
    if (isOpen && JSON.stringify(action.seen) === JSON.stringify(this.#open?.action.seen)) this.#current = action;

    const onclick = () => {
      const task = new Task({ cluster: this.#cluster, redraw: this.#redraw });
      this.#open = isOpen ? undefined : { place, action, task, id: crypto.getRandomValues(new Uint32Array(4)).join("-") };
      this.#outcome = undefined;
      this.#redraw();
      /** @type {HTMLElement | null} */
      const first = document.querySelector(".action:not(.editor) :is(input, textarea, button)");
      first?.focus();
    };
    return h("button", { key: action.label, type: "button", class: action.isDestructive && "destructive", "aria-expanded": String(isOpen), onclick }, action.label);
  }

  /**
   * Returns the second step if it is open at this place. Its button must be drawn first.
   *
   * @param {string} place
   * @returns {Child}
   */
  form(place) {
    const open = this.#open;
    if (open?.place !== place) return undefined;
    const { task } = open;
    const action = (open.action = this.#current ?? open.action);
    this.#isPlaced = true;

    /** @param {SubmitEvent} event */
    const onsubmit = (event) => {
      event.preventDefault();
      const reason = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget)).get(REASON.name)?.toString();
      if (this.isAllowed) void task.run((requests) => this.#run(open, { ...requests, reason, by: this.#cluster.user || "console", id: open.id }), failureOfChange);
    };
    const fields = (action.fields ?? []).map(({ name, label, must }) => {
      const check = (/** @type {{target: HTMLInputElement}} */ { target }) => target.setCustomValidity(target.value === must ? "" : `Type ${must}`);
      return h("label", {}, label, h("input", { name, required: Boolean(must), oninput: must ? check : undefined, autocomplete: "off" }));
    });
    const cancel = h("button", { key: "cancel", type: "button", "data-cancels": true, onclick: () => this.close() }, "Cancel");
    return h(
      "form",
      { class: "action", key: `${place} ${action.label}`, onsubmit },
      h("p", {}, action.says),
      fields,
      this.isAllowed && !this.#current && !task.isBusy && h("p", { key: "changed", role: "alert", class: "banner" }, `${CHANGED}, so this form no longer applies.`),
      task.view(this.isAllowed && action.label, { class: action.isDestructive ? "danger" : "primary" }, cancel),
    );
  }

  /** Returns what came of the last action, and the open form if its place has gone. The page must be drawn first. */
  outcome() {
    const { text, isFailure } = this.#outcome ?? {};
    const dismiss = text && h("button", { type: "button", onclick: () => this.report("") }, "Dismiss");
    const outcome = h("div", { key: "outcome", role: "status", class: isFailure ? "outcome failed" : "outcome" }, text && h("span", {}, text), dismiss);
    return [outcome, this.#open && !this.#isPlaced && this.form(this.#open.place)];
  }

  /**
   * Shows the outcome of a change.
   *
   * @param {string} text
   */
  report(text) {
    this.#outcome = { text, isFailure: false };
    this.#redraw();
  }

  /** Closes the open form, and forgets the last outcome. */
  close() {
    this.#open = undefined;
    this.#outcome = undefined;
    this.#redraw();
  }

  /**
   * @param {Form} open
   * @param {Attempt} attempt
   */
  async #run(open, attempt) {
    try {
      await this.#load(attempt.signal).catch((error) => {
        throw new Failure(`the current state cannot be checked (${messageOf(error)})`, "refused");
      });
      this.#redraw();
      const isUnchanged = this.#open === open && this.#current;
      if (!isUnchanged && open.task.mayHaveRun) throw new Error(`${CHANGED}, possibly through your earlier attempt.`);
      if (this.#open !== open) throw new Error(`"${open.action.label}" was not done, because its form was closed first.`);
      requireUnchanged(isUnchanged);
      this.#outcome = { text: await open.action.run(attempt), isFailure: false };
    } catch (error) {
      // After a refusal, the form describes a state that is gone. Any other failure can be retried.
      if ((error instanceof Failure || attempt.signal.aborted) && this.#open === open) throw error;
      this.#outcome = { text: failureOfChange(error), isFailure: true };
    }
    if (this.#open === open) this.#open = undefined;

    // Load the page again, so that it shows the effect at once. If this load fails, the next regular one shows it.
    this.#load(AbortSignal.timeout(RELOAD_TIMEOUT)).catch(() => {});
  }
}
