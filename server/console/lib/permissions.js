/** What the user may do, so that pages list what is readable and offer what can succeed. The server still decides. */

import { EVERY_NAME, USER_KEYS, after, below, bytes, encode, text } from "./keys.js";

/** @typedef {{key?: string, range_end?: string}} Range a key or a range of keys, as the API has it */
/** @typedef {Range & {permType?: string}} Permission */
/** @typedef {[string, string]} Interval the first key and the end, with one character per byte */

/** An end that is greater than every key. */
const ENDLESS = "\u0100";

export class Permissions {
  /** @type {Permission[] | undefined} as the server states them; undefined if there is no restriction */
  granted;

  /** Whether a limited user has the role `tenure:operator`. */
  isOperator = false;

  get isRoot() {
    return this.granted === undefined;
  }

  /**
   * Returns whether the user may act against the holders of these ranges, as by Break or Retire.
   *
   * @param {...Range} ranges
   */
  mayOperate(...ranges) {
    return this.isRoot || (this.isOperator && ranges.every((range) => this.allow("WRITE", range)));
  }

  /**
   * @param {"READ" | "WRITE"} access
   * @param {Range} range
   * @returns {boolean}
   */
  allow(access, range) {
    return this.granted === undefined || covers(this.granted, access, range);
  }

  /** @param {Range} range if the user may not read all of it, this returns a sentence that says so */
  gap(range) {
    return !this.allow("READ", range) && "Partial view: only what you may read is included.";
  }

  /**
   * Returns the readable parts of a range, in order.
   *
   * @param {Range} range
   */
  readable(range) {
    return intersection([range], this.#intervals("READ"));
  }

  /**
   * Returns whether the user may create any key of a range. The editor's transaction also reads it.
   *
   * @param {Range} range
   */
  creatable(range) {
    return intersection(intersection(this.readable(range), this.#intervals("WRITE")), USER_KEYS.map(interval)).length > 0;
  }

  /**
   * @param {"READ" | "WRITE"} access
   * @returns {Interval[]}
   */
  #intervals(access) {
    return this.granted ? merged(this.granted, access) : [["\0", ENDLESS]];
  }

  /** @param {string} kind as for `scopes`, whose keys this returns */
  ranges(kind) {
    return this.scopes(kind).map((scope) => below(kind, scope));
  }

  /**
   * Returns the names of a kind that the user may read.
   *
   * @param {string} kind `lock`, `election` or `registry`
   * @returns {Scope[]}
   */
  scopes(kind) {
    if (this.allow("READ", below(kind))) return [EVERY_NAME];
    const scopes = (this.granted ?? []).flatMap((permission) => scopeOf(permission) ?? []);
    return scopes.filter((scope) => scope.kind === kind && this.allow("READ", below(kind, scope)));
  }
}

/**
 * @param {Range[]} ranges
 * @param {Interval[]} intervals
 * @returns {{key: string, range_end: string}[]}
 */
function intersection(ranges, intervals) {
  return ranges.map(interval).flatMap(([from, to]) =>
    intervals.flatMap(([start, end]) => {
      const first = start > from ? start : from;
      const last = end < to ? end : to;
      return first < last ? [{ key: btoa(first), range_end: btoa(last === ENDLESS ? "\0" : last) }] : [];
    }),
  );
}

/**
 * Returns whether permissions give access to a whole range.
 *
 * @param {Permission[]} permissions
 * @param {"READ" | "WRITE"} access
 * @param {Range} range
 * @returns {boolean}
 */
export function covers(permissions, access, range) {
  const [from, to] = interval(range);
  return merged(permissions, access).some(([start, end]) => start <= from && to <= end);
}

/**
 * Returns the locks, elections or services that a permission of `tenure grant` is for.
 *
 * @param {Permission} permission
 * @returns {(Scope & {kind: string}) | undefined}
 */
export function scopeOf({ key, range_end }) {
  const [, kind, segment = "", slash] = /^\/_tenure\/(lock|election|registry)\/([^/]*)(\/?)$/u.exec(text(bytes(key)) ?? "") ?? [];
  if (!kind || range_end !== encode(after(bytes(key)))) return undefined;
  const name = segment.replace(/%([0-9A-F]{2})/gu, (_, digits) => String.fromCharCode(Number.parseInt(digits, 16)));
  return { kind, name, isPrefix: !slash };
}

/**
 * @param {Range} range
 * @returns {Interval}
 */
function interval({ key = "", range_end = "" }) {
  const first = atob(key);
  const end = atob(range_end);
  return [first, end === "" ? `${first}\0` : end === "\0" ? ENDLESS : end];
}

/**
 * Returns the keys that permissions give access to, in order and without overlaps.
 *
 * @param {Permission[]} permissions
 * @param {"READ" | "WRITE"} access
 * @returns {Interval[]}
 */
function merged(permissions, access) {
  const intervals = permissions.filter(({ permType = "READ" }) => permType.includes(access)).map(interval);
  /** @type {Interval[]} */
  const result = [];
  for (const [start, end] of intervals.sort(([one], [other]) => (one < other ? -1 : 1))) {
    const last = result.at(-1);
    if (!last || start > last[1]) result.push([start, end]);
    else if (end > last[1]) last[1] = end;
  }
  return result;
}
