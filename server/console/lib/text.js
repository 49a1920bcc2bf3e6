/** Formats numbers, times and names for people, as the command line does. */

const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
export const TIME_ZONE = TIME.resolvedOptions().timeZone;
const DATE_AND_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

/** Milliseconds by which the member's clock is ahead of this browser's. */
let clockOffset = 0;
/** @type {number | undefined} */
let stoppedAt;

/**
 * Adopts a member's time, so that ages are right although this browser's clock is wrong.
 *
 * @param {number} unixMs
 */
export function setClock(unixMs) {
  // Smaller differences are mostly the network's delay.
  if (Math.abs(unixMs - Date.now() - clockOffset) > 2_000) clockOffset = unixMs - Date.now();
}

/**
 * Stops all timers of a page whose state is old.
 *
 * @param {number | undefined} unixMs the time of that state; undefined lets them run
 */
export function stopClock(unixMs) {
  stoppedAt = unixMs;
}

/** Returns the time of the page's state, in Unix milliseconds of the member's clock. */
export function now() {
  return stoppedAt ?? Date.now() + clockOffset;
}

/** Compares names with their numbers by value: `web-2` comes before `web-10`. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/**
 * Returns whether a text contains every word of a query, in any case.
 *
 * @param {string} text
 * @param {string} query
 * @returns {boolean}
 */
export function matches(text, query) {
  const lower = text.toLowerCase();
  return query.toLowerCase().split(/\s+/u).every((part) => lower.includes(part));
}

/**
 * Returns the message of an error.
 *
 * @param {unknown} error
 * @returns {string}
 */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/**
 * Formats a number of seconds in its two largest units, such as `4m12s`. A negative or missing number is unknown.
 *
 * @param {string | number | undefined} seconds
 * @returns {string}
 */
export function span(seconds) {
  const whole = Math.floor(Number(seconds));
  if (!(whole >= 0)) return "–";
  if (whole < 60) return `${whole}s`;
  if (whole < 3_600) return inUnits(whole, 60, "m", "s");
  return whole < 86_400 ? inUnits(Math.floor(whole / 60), 60, "h", "m") : inUnits(Math.floor(whole / 3_600), 24, "d", "h");
}

/** @type {(small: number, perLarge: number, largeUnit: string, smallUnit: string) => string} */
function inUnits(small, perLarge, largeUnit, smallUnit) {
  return `${Math.floor(small / perLarge)}${largeUnit}${small % perLarge ? `${small % perLarge}${smallUnit}` : ""}`;
}

/**
 * Formats the time since a moment, in Unix milliseconds of a member's clock. 0 means that it is unknown.
 *
 * @param {string | number | undefined} unixMs
 * @returns {string}
 */
export function ago(unixMs) {
  const then = Number(unixMs ?? 0);
  return then === 0 ? "–" : span(Math.max(0, (now() - then) / 1_000));
}

/**
 * Formats a moment in this browser's time zone, with its date unless that is today.
 *
 * @param {number} unixMs
 * @returns {string}
 */
export function clock(unixMs) {
  const date = new Date(unixMs);
  return (date.toDateString() === new Date(now()).toDateString() ? TIME : DATE_AND_TIME).format(date);
}

/**
 * @param {string | number | undefined} value
 * @returns {string}
 */
export function size(value) {
  let rest = Number(value ?? 0);
  for (const unit of ["B", "KiB", "MiB", "GiB"]) {
    if (rest < 1_024) return `${rest < 10 && unit !== "B" ? rest.toFixed(1) : Math.round(rest)} ${unit}`;
    rest /= 1_024;
  }
  return `${rest.toFixed(1)} TiB`;
}

/**
 * Formats a number and the thing that is counted, such as `1 lock` or `2,048 locks`.
 *
 * @param {string | number | undefined} number
 * @param {string} one
 * @param {string} [many]
 * @returns {string}
 */
export function count(number, one, many = `${one}s`) {
  const value = Number(number ?? 0);
  return `${value.toLocaleString("en")} ${value === 1 ? one : many}`;
}

/**
 * Returns a client's name: from its labels if it has any, otherwise the id that it chose.
 *
 * @param {Record<string, string> | undefined} labels
 * @param {string | undefined} id
 * @returns {string}
 */
export function who(labels, id) {
  const { host, pid } = labels ?? {};
  if (host && pid) return `${host}:${pid}`;
  return [host, id].filter(Boolean).join("/") || "an unnamed client";
}

/**
 * Returns an id of a session, lease or member in hexadecimal, as every command takes it.
 *
 * @param {string | undefined} id
 * @returns {string}
 */
export function hex(id) {
  return BigInt.asUintN(64, BigInt(id ?? 0)).toString(16);
}

/**
 * Returns an enum's value in words: `HEALTH_LOST` becomes `lost`.
 *
 * @param {string | undefined} name
 * @param {string} [prefix]
 * @returns {string}
 */
export function word(name, prefix = "") {
  return (name ?? "").replace(prefix, "").toLowerCase().replaceAll("_", " ");
}

/**
 * Returns the sentence to append to the result of a revocation, or "" if successors do not wait.
 *
 * @param {string | undefined} seconds `max_wait_s` of the response
 * @returns {string}
 */
export function successorWait(seconds) {
  return Number(seconds) > 0 ? ` Successors wait up to ${span(seconds)} for it to stop.` : "";
}
