import { keepAlive } from "../clock.js";
import { type Acquisition, BRIEFLY_MS } from "../holder/acquisition.js";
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

  /** @internal */
  constructor(acquisition: Acquisition) {
    this.#acquisition = acquisition;
    this.name = acquisition.claim.name;
    this.token = acquisition.token;
    this.guard = acquisition.guard;
  }

  /** Aborts with a `LostError` when the grant ends. A blocked event loop delays it, unlike `check`. */
  get signal(): AbortSignal {
    this.#acquisition.remainingMs();
    return (this.#signal ??= signalOf(this.#acquisition.loss));
  }

  /** Keys whose writes succeed only while the grant lasts. */
  get kv(): Keys {
    const { cluster, timeline } = this.#acquisition.session;
    return new Keys(cluster, parseGuard(this.guard), timeline);
  }

  /** The time for which the grant may be relied on without another renewal; 0 once it has ended. */
  get remainingMs(): number {
    return this.#acquisition.remainingMs();
  }

  /** Throws `LostError` if the grant has ended. Reads the clock, and sends no request. */
  check(): void {
    if (!this.remainingMs) throw this.#acquisition.loss.reason;
  }

  /**
   * Calls `listener` for each request to give up the grant, including a pending one. It receives the
   * reason or, in the handover of a term, the successor's id. The grant stays valid.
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
    await keepAlive(this.#acquisition.finish());
    return wasValid;
  }

  /** Releases the grant, and throws `LostError` if it was lost before. */
  async [Symbol.asyncDispose](): Promise<void> {
    const { stopped, loss } = this.#acquisition;
    if (!stopped.isSet && !(await this.release())) throw loss.reason;
  }
}

/** @internal Runs `work` under a grant, and then releases it. An error of `work` precedes a loss. */
export async function runUnder<T>(
  acquisition: Acquisition,
  work: (held: Held) => T | PromiseLike<T>,
): Promise<T> {
  const held = new Held(acquisition);
  let value: T;
  try {
    value = await work(held);
  } catch (error) {
    await acquisition.finish(BRIEFLY_MS);
    // Node's own functions wrap the reason of a signal.
    const { name, cause } = Object(error) as Partial<Error>;
    throw name === "AbortError" && cause === acquisition.loss.reason ? cause : error;
  }

  await held[Symbol.asyncDispose]();
  return value;
}
