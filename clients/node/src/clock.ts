// Time in milliseconds. No timer of the library keeps the process alive, except that of `keepAlive`.

// Test frameworks replace the globals of these names.
import { performance } from "node:perf_hooks";
import {
  clearImmediate,
  clearInterval,
  clearTimeout,
  setImmediate,
  setInterval,
  setTimeout,
} from "node:timers";

/** Node fires longer timers at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;
/** The least jump of the wall clock that counts as a suspend. */
const SUSPEND_MIN_MS = 100;

let lastOffset = Infinity;
let suspended = 0;

/**
 * Reads the monotonic clock, plus the time of suspends, during which only the wall clock runs.
 * Setting the wall clock forward looks the same, and only ends grants early.
 */
export function now(): number {
  for (;;) {
    const monotonic = performance.now();
    const offset = Date.now() - monotonic;
    // A pause between the readings must not count twice.
    if (performance.now() - monotonic > SUSPEND_MIN_MS / 4) continue;

    if (offset - lastOffset >= SUSPEND_MIN_MS) suspended += offset - lastOffset;
    lastOffset = offset;
    return monotonic + suspended;
  }
}

/** Calls `action` after a delay of any length, never early. Returns a function that cancels it. */
export function after(delayMs: number, action: () => void): () => void {
  if (delayMs === Infinity) return () => {};

  const due = now() + delayMs;
  let timer: NodeJS.Timeout;
  const arm = (ms: number): void => {
    const fire = (): void => (now() >= due ? action() : arm(due - now()));
    timer = setTimeout(fire, Math.min(Math.max(Math.ceil(ms), 1), TIMER_MAX_MS)).unref();
  };

  arm(delayMs);
  return () => clearTimeout(timer);
}

/**
 * Works like `after`, but lets the event loop read its sockets first. When a blocked loop continues,
 * its timers fire before it sees the responses that have arrived in time.
 */
export function afterReading(delayMs: number, action: () => void): () => void {
  let cancel = after(delayMs, () => {
    const immediate = setImmediate(action);
    cancel = () => clearImmediate(immediate);
  });
  return () => cancel();
}

/** Measures the time since its creation, and tells the process's own work from waiting. */
export class Stopwatch {
  readonly started = now();
  readonly #idleAtStart = idleTime();

  /** The time in which the event loop could have read a response. */
  get idleMs(): number {
    return idleTime() - this.#idleAtStart;
  }

  /** The remainder, which does not count against the server. */
  get busyMs(): number {
    return Math.max(now() - this.started - this.idleMs, 0);
  }
}

function idleTime(): number {
  // Other runtimes may lack this figure.
  return performance.nodeTiming?.idleTime ?? now();
}

/** Keeps the process alive while the application waits for `work`. */
export async function keepAlive<T>(work: Promise<T>): Promise<T> {
  const timer = setInterval(() => {}, TIMER_MAX_MS);
  try {
    return await work;
  } finally {
    clearInterval(timer);
  }
}

/** Returns a random delay that grows with the failures, so that clients do not return together. */
export function backoff(failures: number): number {
  return Math.min(50 * 2 ** failures, 1000) * (0.25 + 0.75 * Math.random());
}

/** Returns about a third of a TTL, varied so that clients do not renew in step. */
export function renewalInterval(ttlMs: number): number {
  return (ttlMs / 3) * (0.9 + 0.2 * Math.random());
}
