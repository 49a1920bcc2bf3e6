// Waiting and cancellation. An AbortSignal is slow to create, and warns about an eleventh listener.

import { after, afterReading } from "./clock.js";

/** An event that happens at most once. */
export class Latch {
  isSet = false;
  #reason: unknown;
  #createReason: (() => unknown) | undefined;
  /** Created on first use, because most latches of a call have no listener. */
  #listeners: Set<(reason: unknown) => void> | undefined;

  /** The error that an operation throws if this latch stops it. */
  get reason(): unknown {
    return this.#createReason ? (this.#reason ??= this.#createReason()) : this.#reason;
  }

  set(reason?: unknown): void {
    if (this.isSet) return;
    this.isSet = true;
    this.#reason = reason;

    this.#listeners?.forEach((listener) => listener(this.reason));
    this.#listeners = undefined;
  }

  /** Works like `set`, but creates the reason only when it is read, because an error is slow to create. */
  setLazily(createReason: () => unknown): void {
    if (this.isSet) return;
    this.#createReason = createReason;
    this.set();
  }

  /** Calls `listener` when the latch is set, or now if it is. Returns a function that unsubscribes. */
  onSet(listener: (reason: unknown) => void): () => void {
    this.subscribe(listener);
    return () => this.unsubscribe(listener);
  }

  subscribe(listener: (reason: unknown) => void): void {
    if (this.isSet) listener(this.reason);
    else (this.#listeners ??= new Set()).add(listener);
  }

  unsubscribe(listener: (reason: unknown) => void): void {
    this.#listeners?.delete(listener);
  }
}

/** Latches of which any one ends an operation. */
export type Stops = readonly Latch[];

const latchesOfSignals = new WeakMap<AbortSignal, Latch>();

/** Converts a signal. All operations share one listener on it. */
export function stopsOf(signal: AbortSignal | undefined): Stops {
  if (!signal) return [];
  const known = latchesOfSignals.get(signal);
  if (known) return [known];

  const latch = new Latch();
  latchesOfSignals.set(signal, latch);
  if (signal.aborted) latch.set(signal.reason);
  else signal.addEventListener("abort", () => latch.set(signal.reason), { once: true });
  return [latch];
}

export function signalOf(latch: Latch): AbortSignal {
  const controller = new AbortController();
  latch.onSet((reason) => controller.abort(reason));
  return controller.signal;
}

export function isStopped(stops: Stops): boolean {
  return stops.some((stop) => stop.isSet);
}

export function throwIfStopped(stops: Stops): void {
  for (const stop of stops) if (stop.isSet) throw stop.reason;
}

export function onAny(stops: Stops, listener: (reason: unknown) => void): () => void {
  for (const stop of stops) stop.subscribe(listener);
  return () => {
    for (const stop of stops) stop.unsubscribe(listener);
  };
}

/** Waits until a latch is set or the time is over. Returns whether one is set. */
export async function waitAny(latches: Stops, timeoutMs = Infinity, timer = after): Promise<boolean> {
  if (isStopped(latches)) return true;

  const { promise, resolve } = Promise.withResolvers<unknown>();
  const unsubscribe = onAny(latches, resolve);
  const cancelTimer = timer(timeoutMs, () => resolve(undefined));
  await promise;
  unsubscribe();
  cancelTimer();
  return isStopped(latches);
}

/** Waits for work that continues in any case. Throws at a stop; returns nothing at the timeout. */
export async function join<T>(work: Promise<T>, stops: Stops, timeoutMs = Infinity): Promise<T | undefined> {
  const settled = new Latch();
  const settle = (): void => settled.set();
  work.then(settle, settle);

  await waitAny([settled, ...stops], timeoutMs, afterReading);
  throwIfStopped(stops);
  return settled.isSet ? work : undefined;
}
