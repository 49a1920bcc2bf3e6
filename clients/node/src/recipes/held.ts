import { keepAlive } from "../clock.js";
import type { Acquisition } from "../holder/acquisition.js";
import { runInScope } from "../holder/scope.js";
import { BRIEFLY_MS } from "../holder/session.js";
import { signalOf } from "../latch.js";
import * as validate from "../validate.js";
import { parseGuard } from "./guard.js";
import { Keys } from "./keys.js";

/** A lock, permits or a term that this process holds. */
export class Held implements AsyncDisposable {
  readonly name: string;
  /** The fencing token. Later grants of the same name have greater ones. */
  readonly token: bigint;
  /** Lets another process write under this grant; see `Keys.guarded`. */
  readonly guard: string;
  readonly #acquisition: Acquisition;
  #signal: AbortSignal | undefined;
  #isReleased = false;

  /** @internal */
  constructor(acquisition: Acquisition) {
    this.#acquisition = acquisition;
    this.name = acquisition.claim.name;
    this.token = acquisition.token;
    this.guard = acquisition.guard;
  }

  /**
   * Aborts with a `LostError` when the grant ends, or the work is asked to stop: by `shutdown`, `close`,
   * or a handover that has no listener. A blocked event loop delays it, unlike `check`.
   */
  get signal(): AbortSignal {
    this.#acquisition.shouldStop();
    return (this.#signal ??= signalOf(this.#acquisition.stopRequest));
  }

  /** Keys whose writes succeed only while the grant lasts. */
  get kv(): Keys {
    const { cluster, timeline } = this.#acquisition.session;
    return new Keys(cluster, parseGuard(this.guard), timeline);
  }

  /**
   * The time for which the grant may be relied on without another renewal; 0 once it has ended. A request
   * to stop does not end it, so use `check` or `signal` to learn when to stop.
   */
  get remainingMs(): number {
    return this.#acquisition.remainingMs();
  }

  /** Throws `LostError` if the grant has ended or the work is asked to stop. Sends no request. */
  check(): void {
    if (!this.#acquisition.shouldStop()) return;
    throw this.#acquisition.loss.reason ?? this.#acquisition.stopRequest.reason;
  }

  /**
   * Calls `listener` for each request to give up the grant, including a pending one. It receives the
   * reason or, in the handover of a term, the successor's id. The grant stays valid. A term with a
   * listener is not asked to stop by a handover, but is reported if it does not end in time.
   */
  onReleaseRequested(listener: (detail: string) => unknown): void {
    validate.callback("listener", listener);
    const { listeners, asked, session, subject } = this.#acquisition;
    const notify = (detail: string): void => {
      Promise.resolve(detail)
        .then(listener)
        .catch((error: unknown) => session.cluster.settings.warn(`a listener of ${subject} failed`, error));
    };

    listeners.add(notify);
    if (asked && this.remainingMs) notify(asked.text);
  }

  /**
   * Ends the grant, and returns whether it was still valid. Call it when the work has stopped, also
   * after a loss. It never rejects: during an outage, the release continues in the background.
   */
  async release(): Promise<boolean> {
    const wasValid = this.remainingMs > 0;
    this.#isReleased = true;
    await keepAlive(this.#acquisition.finish());
    return wasValid;
  }

  /**
   * Works like `release`, and records a term as failed unless it was asked to stop. `await using` cannot
   * do so, as it sees no error.
   */
  fail(): Promise<boolean> {
    this.#acquisition.hasFailed = this.#acquisition.claim.kind === "term" && !this.#acquisition.shouldStop();
    return this.release();
  }

  /** Releases the grant, and throws `LostError` if it was lost or a closing has stopped its code. */
  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isReleased) return;
    const interruption = this.#acquisition.interruption();
    await this.release();
    if (interruption) throw interruption;
  }
}

/** A term that this process leads. */
export class Term extends Held {
  /** The number of the term: 1 for the election's first one. */
  readonly epoch: bigint;

  /** @internal */
  constructor(acquisition: Acquisition) {
    super(acquisition);
    this.epoch = acquisition.epoch;
  }
}

/** @internal Runs `work` under a grant, and then releases it. An error of `work` precedes a loss. */
export async function runUnder<T>(
  acquisition: Acquisition,
  work: (held: Held) => T | PromiseLike<T>,
  held = new Held(acquisition),
): Promise<T> {
  acquisition.hasCallback = true;
  let value: T;
  try {
    value = await runInScope(acquisition, () => work(held));
  } catch (error) {
    await acquisition.finish(BRIEFLY_MS);
    // Node's own functions wrap the reason of a signal.
    const { name, cause } = Object(error) as Partial<Error>;
    throw name === "AbortError" && cause === acquisition.stopRequest.reason ? cause : error;
  }

  await held[Symbol.asyncDispose]();
  return value;
}
