// Health checks of an instance by its own process.

import { now } from "../clock.js";
import { join, type Latch, waitAny } from "../latch.js";
import { typeOf } from "../text.js";
import * as validate from "../validate.js";

export interface CheckOptions {
  /**
   * Fails if it throws, times out, or returns `false` or a response whose `ok` is false. The instance gets
   * no traffic before it passes. Readers of the service see the type of an error. Its message is only logged.
   */
  check?: (signal: AbortSignal) => unknown;
  /** Default: 5 s. */
  checkEveryMs?: number;
  /** Default: 2 s. */
  checkTimeoutMs?: number;
  /** Failures in a row after which the instance is critical. Default: 3. */
  checkFailures?: number;
}

/** Why a check has failed, or an empty text. `error` is what it threw, which may contain a secret. */
interface Outcome {
  failure: string;
  error?: unknown;
}

/** @internal */
export class Check {
  readonly #check: (signal: AbortSignal) => unknown;
  readonly #everyMs: number;
  readonly #timeoutMs: number;
  readonly #failuresMax: number;

  constructor(options: CheckOptions) {
    this.#check = validate.callback("check", options.check);
    this.#everyMs = validate.number("checkEveryMs", options.checkEveryMs ?? 5000, 10);
    this.#timeoutMs = validate.number("checkTimeoutMs", options.checkTimeoutMs ?? 2000, 1);
    this.#failuresMax = validate.integer("checkFailures", options.checkFailures ?? 3, 1);
  }

  /** Checks until `ended`, and reports each change. */
  async run(ended: Latch, report: (outcome: Outcome) => void): Promise<void> {
    let failures = 0;
    let reported: string | undefined;

    while (!ended.isSet) {
      const began = now();
      const outcome = await this.#ask(ended);
      const { failure } = outcome;
      failures = failure ? failures + 1 : 0;
      if (failure !== reported && (!failure || failures >= this.#failuresMax)) {
        reported = failure;
        report(outcome);
      }
      await waitAny([ended], began + this.#everyMs - now());
    }
  }

  async #ask(ended: Latch): Promise<Outcome> {
    const controller = new AbortController();
    const result = Promise.resolve(controller.signal)
      .then(this.#check)
      .then(
        (value): Outcome => ({ failure: failureOf(value) }),
        (error: unknown): Outcome => ({ failure: `the check failed: ${typeOf(error)}`, error }),
      );

    const outcome = await join(result, [ended], this.#timeoutMs).catch(() => undefined);
    if (outcome === undefined) controller.abort();
    return outcome ?? { failure: `no response in ${this.#timeoutMs} ms` };
  }
}

/** Returns why the result of a check is a failure, or an empty text. */
function failureOf(value: unknown): string {
  // fetch does not reject after an HTTP error.
  if (typeof value === "object" && value !== null && "ok" in value && value.ok === false) {
    return "the check's response is not ok";
  }
  return value === false ? "the check returned false" : "";
}
