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

import { inBackground } from "./background.js";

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

interface Delay {
  /** A time of the monotonic clock. */
  readonly due: number;
  readonly action: () => void;
  timer: NodeJS.Timeout | undefined;
}

/** The delays without a timer of their own. Most limit a call, and are cancelled before they get one. */
const unarmed = new Set<Delay>();
/** Fires no later than the first of those is due. */
let alarm: Delay | undefined;

/**
 * Calls `action` after a delay of any length, never early, and outside the caller's asynchronous context.
 * Returns a function that cancels it.
 */
export function after(delayMs: number, action: () => void): () => void {
  if (delayMs === Infinity) return () => {};

  const delay: Delay = { due: performance.now() + delayMs, action, timer: undefined };
  unarmed.add(delay);
  if (!alarm || delay.due < alarm.due) {
    clearTimeout(alarm?.timer);
    alarm = { due: delay.due, action: onAlarm, timer: undefined };
    inBackground(() => arm(alarm!));
  }
  return () => unarmed.delete(delay) || clearTimeout(delay.timer);
}

function onAlarm(): void {
  alarm = undefined;
  const delays = [...unarmed].sort((one, other) => one.due - other.due);
  // An action may cancel a later delay.
  for (const delay of delays) if (unarmed.delete(delay)) runOrArm(delay);
}

function runOrArm(delay: Delay): void {
  if (performance.now() >= delay.due) delay.action();
  else arm(delay);
}

function arm(delay: Delay): void {
  const ms = Math.ceil(delay.due - performance.now());
  delay.timer = setTimeout(runOrArm, Math.min(Math.max(ms, 1), TIMER_MAX_MS), delay).unref();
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
