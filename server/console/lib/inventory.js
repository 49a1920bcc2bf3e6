/** Loads services, elections and locks together, as far as permissions and the quorum allow. */

import { loadAll } from "./lists.js";
import { optional } from "./loaded.js";
import { loadServices } from "./registry.js";

/**
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {string} [only] the one name to load
 */
export async function loadInventory(context, signal, only) {
  const isLed = !context.cluster.isLeaderless;
  const [services, elections, locks] = await Promise.all([
    optional("Services", loadServices(context, signal, only)),
    optional("Elections", isLed && loadAll(context, signal, "election", { only, withPlacements: true })),
    optional("Locks", isLed && loadAll(context, signal, "lock", { only })),
  ]);
  return { services, elections, locks };
}

/** @typedef {Awaited<ReturnType<typeof loadInventory>>} Inventory */

/** @param {Inventory} inventory if its list of locks omits holders, this returns a sentence that says so */
export function holdersGap({ locks }) {
  const crowded = locks.items.find(({ holder_count = 0, holders = [], revoked = [] }) => holder_count > holders.length + revoked.length);
  return crowded && `Only the first holders of ${crowded.name} are loaded.`;
}
