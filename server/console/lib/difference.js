/** Finds what differs between two texts, line by line, for a reader. The result is not always the shortest one. */

/** Added and removed lines of one change after which the rest of the texts counts as changed. */
const CHANGE_MAX = 3_000;

/**
 * Returns the lines of both texts: those in both once, and before the new ones those that they replace.
 *
 * @param {string} before
 * @param {string} now
 */
export function difference(before, now) {
  const old = before.split("\n");
  const fresh = now.split("\n");
  /** @type {(oldAt: number, freshAt: number) => [number, number]} the fewest lines of each text after which both agree again */
  const skipped = (oldAt, freshAt) => {
    const agrees = (/** @type {number} */ one, /** @type {number} */ other) => one < old.length && old[one] === fresh[other];
    for (let total = 0; total <= Math.min(CHANGE_MAX, old.length - oldAt + fresh.length - freshAt); total++) {
      for (let removed = total; removed >= 0; removed--) if (agrees(oldAt + removed, freshAt + total - removed)) return [removed, total - removed];
    }
    return [old.length - oldAt, fresh.length - freshAt];
  };

  /** @type {{kind: "same" | "old" | "new", text: string}[]} */
  const lines = [];
  for (let oldAt = 0, freshAt = 0; oldAt < old.length || freshAt < fresh.length; oldAt++, freshAt++) {
    const [removed, added] = skipped(oldAt, freshAt);
    for (const text of old.slice(oldAt, (oldAt += removed))) lines.push({ kind: "old", text });
    for (const text of fresh.slice(freshAt, (freshAt += added))) lines.push({ kind: "new", text });
    if (oldAt < old.length) lines.push({ kind: "same", text: old[oldAt] ?? "" });
  }
  return lines;
}
