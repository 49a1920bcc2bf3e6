/** Loads the locks, elections and keys that the user may read. */

import { bytes, encode } from "./keys.js";

/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("./keys.js").Scope} Scope */

/**
 * @template T
 * @typedef {{items: T[], isCut: boolean}} List `isCut`: there are more than a page loads
 */

/** Items after which a list loads no further page. */
const ITEMS_MAX = 20_000;
const KEYS_MAX = 100_000;
const ITEMS_PER_PAGE = 1_000;
const KEYS_PER_PAGE = 5_000;

/**
 * Loads all pages of a list by name, for each prefix.
 *
 * @param {string[]} prefixes
 * @param {(prefix: string, after: string) => Promise<[any[] | undefined, boolean | undefined]>} page items, and whether more follow
 * @returns {Promise<List<any>>}
 */
export async function loadPages(prefixes, page) {
  // Prefixes can overlap.
  const known = new Map();
  for (const prefix of prefixes) {
    for (let after = ""; ; ) {
      const [items = [], more] = await page(prefix, after);
      for (const item of items) known.set(item.name, item);
      if (!more || items.length === 0) break;
      if (known.size >= ITEMS_MAX) return { items: [...known.values()], isCut: true };
      after = items.at(-1).name;
    }
  }
  return { items: [...known.values()], isCut: false };
}

/**
 * Loads a list for prefixes, and adds single names. A permission for one name does not allow listing.
 *
 * @param {Scope[]} scopes
 * @param {Parameters<typeof loadPages>[1]} page
 * @param {(name: string) => Promise<any>} one returns nothing if there is nothing to list
 * @returns {Promise<List<any>>}
 */
async function loadScopes(scopes, page, one) {
  const { items, isCut } = await loadPages(scopes.filter(({ isPrefix }) => isPrefix).map(({ name }) => name), page);
  const names = new Set(scopes.filter(({ isPrefix }) => !isPrefix).map(({ name }) => name));
  for (const { name } of items) names.delete(name);

  const singles = await Promise.all([...names].map(one));
  return { items: [...items, ...singles.filter(Boolean)], isCut };
}

/**
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {Scope[]} [scopes]
 */
export function loadLocks({ cluster, permissions }, signal, scopes = permissions.scopes("lock")) {
  return loadScopes(
    scopes,
    async (prefix, after) => {
      const { locks, more } = await cluster.call("/v1/locks/list", { prefix, after, limit: ITEMS_PER_PAGE }, signal);
      return [locks, more];
    },
    async (name) => {
      const { lock = {}, holders } = await cluster.call("/v1/locks/inspect", { name, limit: 1 }, signal);
      return (lock.holder_count || lock.waiter_count || lock.delay) && { holders, ...lock, name };
    },
  );
}

/**
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {Scope[]} [scopes]
 */
export function loadElections({ cluster, permissions }, signal, scopes = permissions.scopes("election"), withPlacements = false) {
  return loadScopes(
    scopes,
    async (prefix, after) => {
      const { elections, more } = await cluster.call("/v1/elections/list", { prefix, after, with_placements: withPlacements }, signal);
      return [elections, more];
    },
    async (name) => {
      const { term, vacant, candidates } = await cluster.call("/v1/elections/leader", { name, detail: true }, signal);
      return (term || candidates) && { name, term, vacant, candidates: candidates?.length };
    },
  );
}

/**
 * @param {Context} context
 * @param {AbortSignal} signal
 * @returns {Promise<List<any>>}
 */
export function loadSessions({ cluster }, signal) {
  return loadPages([""], async (_, after) => {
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
 * @returns {Promise<List<Uint8Array>>}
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
      if (items.length >= KEYS_MAX) return { items, isCut: true };
      request.key = encode(Uint8Array.from([...bytes(kvs.at(-1).key), 0]));
    }
  }
  return { items, isCut: false };
}
