/** Keeps values across a reload, until the tab is closed. A browser may refuse that; they are then only in memory. */

/**
 * Returns the name under which a value is stored. One proxy can serve several clusters below different paths.
 *
 * @param {string} name
 */
const storedName = (name) => `tenure ${new URL(".", location.href).pathname} ${name}`;

/**
 * @param {string} name
 * @returns {any} undefined if nothing is stored
 */
export function recall(name) {
  try {
    return JSON.parse(sessionStorage.getItem(storedName(name)) ?? "null") ?? undefined;
  } catch {
    return undefined;
  }
}

/**
 * Stores a value, or removes it if it is undefined.
 *
 * @param {string} name
 * @param {unknown} value
 */
export function remember(name, value) {
  try {
    // Remove first, so that no outdated value remains if the new one does not fit.
    sessionStorage.removeItem(storedName(name));
    if (value !== undefined) sessionStorage.setItem(storedName(name), JSON.stringify(value));
  } catch {
    // Storage is disabled or full.
  }
}
