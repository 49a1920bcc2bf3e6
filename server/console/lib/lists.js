/** Loads the locks, elections and keys that the user may read. */

import { below, bytes, encode } from "./keys.js";
import { Loaded } from "./loaded.js";

/** Items after which a list loads no further page. */
const ITEMS_MAX = 20_000;
const KEYS_MAX = 100_000;
const ITEMS_PER_PAGE = 1_000;
const KEYS_PER_PAGE = 5_000;

/**
 * Loads all pages of a list by name, for each prefix.
 *
 * @param {string} noun as in `tenure ls`
 * @param {string[]} prefixes
 * @param {(prefix: string, after: string) => Promise<[any[] | undefined, boolean | undefined]>} page items, and whether more follow
 * @returns {Promise<Loaded<any>>}
 */
export async function loadPages(noun, prefixes, page) {
  // Prefixes can overlap.
  const known = new Map();
  for (const prefix of prefixes) {
    for (let after = ""; ; ) {
      const [items = [], more] = await page(prefix, after);
      for (const item of items) known.set(item.name, item);
      if (!more || items.length === 0) break;
      if (known.size >= ITEMS_MAX) return new Loaded([...known.values()], `Only the first ${known.size} ${noun} are loaded. Run "tenure ls ${noun}" to list all.`);
      after = items.at(-1).name;
    }
  }
  return new Loaded([...known.values()]);
}

/**
 * Loads the locks or elections that the user may read. A permission for one name does not allow listing.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {"lock" | "election"} kind
 * @param {{only?: string, withPlacements?: boolean}} [options] `only`: the one name to load
 * @returns {Promise<Loaded<any>>}
 */
export async function loadAll({ cluster, permissions }, signal, kind, { only, withPlacements } = {}) {
  const scopes = only ? [{ name: only, isPrefix: false }] : permissions.scopes(kind);
  const fields = kind === "lock" ? { limit: ITEMS_PER_PAGE } : { with_placements: withPlacements };
  const { items, gaps } = await loadPages(`${kind}s`, scopes.filter(({ isPrefix }) => isPrefix).map(({ name }) => name), async (prefix, after) => {
    const response = await cluster.call(`/v1/${kind}s/list`, { prefix, after, ...fields }, signal);
    return [response[`${kind}s`], response.more];
  });
  const names = new Set(scopes.filter(({ isPrefix }) => !isPrefix).map(({ name }) => name));
  for (const { name } of items) names.delete(name);

  const inspect = async (/** @type {string} */ name) => {
    if (kind === "lock") {
      const { lock = {}, holders } = await cluster.call("/v1/locks/inspect", { name, limit: 1 }, signal);
      return (lock.holder_count || lock.waiter_count || lock.delay) && { holders, ...lock, name };
    }
    const { term, vacant, candidates } = await cluster.call("/v1/elections/leader", { name, detail: true }, signal);
    return (term || candidates) && { name, term, vacant, candidates: candidates?.length };
  };
  const singles = await Promise.all([...names].map(inspect));
  return new Loaded([...items, ...singles.filter(Boolean)], ...gaps, !only && permissions.gap(below(kind)));
}

/**
 * @param {Context} context
 * @param {AbortSignal} signal
 * @returns {Promise<Loaded<any>>}
 */
export function loadSessions({ cluster }, signal) {
  return loadPages("sessions", [""], async (_, after) => {
    const { sessions = [], next } = await cluster.call("/v1/sessions/list", { after: after || "0", limit: ITEMS_PER_PAGE }, signal);
    return [sessions.map((/** @type {any} */ session) => ({ ...session, name: session.id })), Boolean(next)];
  });
}

/**
 * Loads the readable keys of some ranges, without their values.
 *
 * @param {Context} context
 * @param {{key: string, range_end: string}[]} ranges
 * @param {AbortSignal} signal
 * @returns {Promise<Loaded<Uint8Array>>}
 */
export async function loadKeys({ cluster, permissions }, ranges, signal) {
  /** @type {Uint8Array[]} */
  const items = [];
  for (const range of ranges.flatMap((whole) => permissions.readable(whole))) {
    const request = { ...range, limit: KEYS_PER_PAGE, keys_only: true, serializable: cluster.isLeaderless };
    for (;;) {
      const { kvs = [], more } = await cluster.call("/v3/kv/range", request, signal);
      items.push(...kvs.map((/** @type {any} */ { key }) => bytes(key)));
      if (!more) break;
      if (items.length >= KEYS_MAX) return new Loaded(items, `Only the first ${items.length} keys are loaded.`);
      request.key = encode(Uint8Array.from([...bytes(kvs.at(-1).key), 0]));
    }
  }
  return new Loaded(items, ...ranges.map((range) => permissions.gap(range)));
}
