// Checks of arguments, which callers without TypeScript depend on.

import { inspect, types } from "node:util";

/** Refuses unknown options, because a misspelled one would silently weaken a lock. */
export function options<T extends object>(given: T, known: readonly (keyof T & string)[]): void {
  if (typeof given !== "object" || given === null) throw new TypeError("options must be an object");

  for (const [name, value] of Object.entries(given)) {
    if (value === undefined) continue;
    if (!(known as readonly string[]).includes(name)) {
      throw new TypeError(`unknown option '${name}'; expected one of ${known.join(", ")}`);
    }
    if (name === "signal" && !(value instanceof AbortSignal)) {
      throw new TypeError("signal must be an AbortSignal");
    }
  }
}

export function text(name: string, value: unknown, minBytes = 1, maxBytes = 256): string {
  if (typeof value !== "string") throw new TypeError(`${name} must be a string, got ${typeof value}`);
  if (/\p{Surrogate}/u.test(value)) throw new TypeError(`${name} must be valid Unicode`);

  const bytes = Buffer.byteLength(value);
  if (bytes < minBytes) throw new RangeError(`${name} must not be empty`);
  if (bytes > maxBytes) throw new RangeError(`${name} must have at most ${maxBytes} bytes, got ${bytes}`);
  return value;
}

export function number(name: string, value: unknown, min: number, max = Number.MAX_SAFE_INTEGER): number {
  if (typeof value !== "number") throw new TypeError(`${name} must be a number, got ${inspect(value)}`);
  if (!(value >= min)) throw new RangeError(`${name} must be at least ${min}, got ${value}`);
  if (value > max) throw new RangeError(`${name} must be at most ${max}, got ${value}`);
  return value;
}

export function integer(name: string, value: unknown, min: number, max?: number): number {
  const checked = number(name, value, min, max);
  if (!Number.isInteger(checked)) throw new RangeError(`${name} must be an integer, got ${checked}`);
  return checked;
}

/** Converts an integer of 64 bits to its text in a request. */
export function int64(name: string, value: unknown): string {
  if (typeof value !== "bigint" && typeof value !== "number") {
    throw new TypeError(`${name} must be a bigint or a number, got ${inspect(value)}`);
  }
  if (typeof value === "number" && !Number.isSafeInteger(value)) {
    throw new RangeError(`${name} must be a safe integer, got ${value}; use a bigint from 2^53 on`);
  }
  if (BigInt.asIntN(64, BigInt(value)) !== BigInt(value)) {
    throw new RangeError(`${name} must fit into a signed integer of 64 bits, got ${value}`);
  }
  return String(value);
}

/** Converts an optional duration to the server's whole seconds, rounding up. */
export function seconds(name: string, ms: unknown, minMs: number, maxMs?: number): number | undefined {
  return ms === undefined ? undefined : Math.ceil(number(name, ms, minMs, maxMs) / 1000);
}

export function ttl(ms: unknown): number | undefined {
  return seconds("ttlMs", ms, 1000, 86_400_000);
}

export function wait(ms: unknown): number | undefined {
  return ms === undefined ? undefined : number("waitMs", ms, 0, Infinity);
}

export function choice<T>(name: string, value: T, choices: readonly T[]): T {
  if (choices.includes(value)) return value;
  throw new TypeError(`${name} must be one of ${choices.join(", ")}, got ${inspect(value)}`);
}

export function flag(name: string, value = false): boolean {
  return choice(name, value, [true, false]);
}

export function callback<T>(name: string, value: T | undefined): T {
  if (typeof value !== "function") throw new TypeError(`${name} must be a function, got ${typeof value}`);
  // Calling a generator runs none of its code, which would pass for success.
  if (types.isGeneratorFunction(value)) throw new TypeError(`${name} must not be a generator`);
  return value;
}

/** Refuses a callback for a method that returns its grant, which the caller would then never release. */
export function noCallback(given: readonly unknown[], alternative: string): void {
  if (given.some((argument) => typeof argument === "function")) {
    throw new TypeError(`this method takes no callback; use ${alternative}`);
  }
}

export function labels(given: Readonly<Record<string, string>> = {}): Record<string, string> {
  if (typeof given !== "object" || given === null || Symbol.iterator in given) {
    throw new TypeError("labels must be a plain object");
  }

  const entries = Object.entries(given);
  number("the number of labels", entries.length, 0, 32);
  return Object.fromEntries(
    entries.map(([key, value]) => [text("a label", key), text(`label ${key}`, value, 0)]),
  );
}
