/** Finds what differs between two texts, line by line, with Myers' algorithm. */

/** Texts with more added and removed lines are compared as a whole, since memory grows with the square. */
const CHANGES_MAX = 3_000;

/**
 * @typedef {object} Line
 * @property {"same" | "old" | "new"} kind
 * @property {string} text
 */

/**
 * Returns the lines of both texts: those in both once, and before the new ones those that they replace.
 *
 * @param {string} before
 * @param {string} now
 * @returns {Line[]}
 */
export function difference(before, now) {
  const old = before.split("\n");
  const fresh = now.split("\n");

  // `rounds[changes][added]` is the number of old lines that can be passed with so many changes, of which `added` add.
  /** @type {Int32Array[]} */
  const rounds = [];
  for (let changes = 0; changes <= CHANGES_MAX; changes++) {
    const round = new Int32Array(changes + 1);
    for (let added = 0; added <= changes; added++) {
      const shift = 2 * added - changes;
      let passed = lastChange(rounds[changes - 1], added).passed;
      while (passed < old.length && old[passed] === fresh[passed + shift]) passed++;
      round[added] = passed;
      if (passed === old.length && passed + shift === fresh.length) return traceBack(old, fresh, rounds, added);
    }
    rounds.push(round);
  }
  return [...old.map((text) => line("old", text)), ...fresh.map((text) => line("new", text))];
}

/**
 * Chooses the change that leads furthest after the previous round, and returns the old lines that are then passed.
 *
 * @param {Int32Array | undefined} previous
 * @param {number} added
 */
function lastChange(previous, added) {
  const byAdding = previous?.[added - 1] ?? -1;
  const byRemoving = previous ? (previous[added] ?? -2) + 1 : 0;
  return { isAddition: byAdding >= byRemoving, passed: Math.max(byAdding, byRemoving) };
}

/**
 * Collects the lines, from the end of both texts back to their start.
 *
 * @param {string[]} old
 * @param {string[]} fresh
 * @param {Int32Array[]} rounds all but the one that reached the end
 * @param {number} added
 * @returns {Line[]}
 */
function traceBack(old, fresh, rounds, added) {
  /** @type {Line[]} */
  const lines = [];
  let oldCount = old.length;
  let freshCount = fresh.length;
  for (let changes = rounds.length; changes >= 0; changes--) {
    const { isAddition, passed } = lastChange(rounds[changes - 1], added);
    for (; oldCount > passed; freshCount--) lines.push(line("same", old[--oldCount]));
    if (changes > 0) lines.push(isAddition ? line("new", fresh[--freshCount]) : line("old", old[--oldCount]));
    if (isAddition) added--;
  }
  return lines.reverse();
}

/**
 * @param {Line["kind"]} kind
 * @param {string} [text]
 * @returns {Line}
 */
function line(kind, text = "") {
  return { kind, text };
}
