/** Runs the requests that a button starts, with a busy state, time limits, and ways to cancel and to retry. */

import { Failure } from "./cluster.js";
import { h } from "./dom.js";
import { messageOf } from "./text.js";

/**
 * What a task works with. A member refuses fields that it does not know, so that it cannot ignore a condition.
 *
 * @typedef {object} Requests
 * @property {(path: string, body?: object, address?: string) => Promise<any>} call
 * @property {(path: string, body: object, onStart?: (headers: Headers) => void) => AsyncGenerator<any>} stream
 * @property {(progress: string) => void} tell
 * @property {AbortSignal} signal
 */

/** Time for which a stream may be silent, in milliseconds. A proxy may hold a transfer's progress back for 30 s. */
const SILENCE_MAX = 45_000;

export class Task {
  /** Why the last run failed. */
  failure = "";
  /** Whether the outcome of an earlier run is unknown. */
  mayHaveRun = false;
  #context;
  #progress = "";
  /** @type {AbortController | undefined} */
  #running;

  /** @param {{cluster: Cluster, redraw: () => void}} context */
  constructor(context) {
    this.#context = context;
  }

  get isBusy() {
    return this.#running !== undefined;
  }

  /**
   * Runs `work`, unless the task is busy.
   *
   * @param {(requests: Requests) => Promise<void>} work
   * @param {(error: unknown) => string} explain words a failure
   */
  async run(work, explain) {
    if (this.#running) return;
    const { cluster, redraw } = this.#context;
    const { signal } = (this.#running = new AbortController());
    const tell = (/** @type {string} */ progress) => {
      this.#progress = progress;
      redraw();
    };

    this.failure = "";
    tell("");
    try {
      await work({
        call: (path, body, address) => cluster.call(path, body, signal, { isStrict: true, address }),
        stream: (path, body, onStart) => cluster.stream(path, [body], signal, { isStrict: true, silenceMax: SILENCE_MAX, onStart }),
        tell,
        signal,
      });
    } catch (error) {
      const cause = signal.aborted ? new Failure("the request was cancelled", "away") : error;
      this.mayHaveRun ||= cause instanceof Failure && cause.mayHaveRun;
      this.failure = explain(cause);
    }
    this.#running = undefined;
    tell("");
  }

  /**
   * Returns the last failure, and the button that starts or retries the task.
   *
   * @param {string | false} label false if it cannot be started now
   * @param {import("./dom.js").Attributes & {onclick?: () => void}} attributes of that button
   * @param {Child} [others] further buttons, which give way to Cancel while the task is busy
   * @returns {Child}
   */
  view(label, attributes, others) {
    // The second click of a double click must neither repeat nor cancel a request.
    const once = (/** @type {(() => void) | undefined} */ handle) => (/** @type {MouseEvent} */ event) => (event.detail > 1 ? event.preventDefault() : handle?.());
    const cancel = h("button", { key: "cancel", type: "button", "data-cancels": true, onclick: once(() => this.#running?.abort()) }, "Cancel");
    return [
      this.failure && h("p", { key: "failure", role: "alert", class: "failed" }, this.failure),
      label && h("button", { key: "start", ...attributes, "aria-disabled": String(this.isBusy), onclick: once(attributes.onclick) }, this.isBusy ? "Working…" : label),
      this.isBusy ? [cancel, h("span", { role: "status" }, ` ${this.#progress}`)] : others,
    ];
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
