/** Loads services, elections and locks together, as far as permissions and the quorum allow. */

import { loadElections, loadLocks } from "./lists.js";
import { loadServices } from "./registry.js";

/** @typedef {{services?: import("./registry.js").Service[], elections?: any[], locks?: any[], isCut?: boolean}} Inventory undefined: not available now */

/**
 * @param {import("../main.js").Context} context
 * @param {AbortSignal} signal
 * @returns {Promise<Inventory>}
 */
export async function loadInventory(context, signal) {
  const isLed = !context.cluster.isLeaderless;
  const lists = await Promise.all([loadServices(context, signal), isLed ? loadElections(context, signal, undefined, true) : undefined, isLed ? loadLocks(context, signal) : undefined]);

  const [services, elections, locks] = lists;
  return { services: services.items, elections: elections?.items, locks: locks?.items, isCut: lists.some((list) => list?.isCut) };
}
