/** Keeps what a page shows up to date. */

import { Failure } from "./cluster.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */

/** The shortest time between two loads, in milliseconds. */
const PAUSE = 500;
/** A page that takes long to load is loaded less often: a load may take this share of the time. */
const SHARE = 5;

/**
 * Waits, but not beyond the signal.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, signal.aborted ? 0 : ms);
    signal.addEventListener("abort", end);
  });
}

/**
 * Loads again after each change of these keys, and after some time without one, since remaining times are no keys.
 * Ends with the signal, or with the failure of a load.
 *
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 * @param {object[]} ranges ranges of keys, as watches take them; may be empty
 * @param {() => Promise<void>} load
 * @param {number} [every] milliseconds
 */
export async function reload(cluster, signal, ranges, load, every = 5_000) {
  const end = new AbortController();
  signal.addEventListener("abort", () => end.abort(), { once: true });
  let wake = () => {};
  let isChanged;
  /** @type {unknown} */
  let failure;
  const follow = async () => {
    const requests = ranges.map((range) => ({ create_request: range }));
    for await (const { events } of cluster.stream("/v3/watch", requests, end.signal)) {
      if (!events?.length) continue;
      isChanged = true;
      wake();
    }
    throw new Failure("the member is shutting down", "away");
  };
  const following = ranges.length === 0 ? undefined : follow().catch((error) => {
    failure = error;
    wake();
  });
  try {
    while (!signal.aborted) {
      isChanged = false;
      const began = performance.now();
      await load();
      await sleep(Math.max(PAUSE, (performance.now() - began) * SHARE), signal);
      if (!isChanged && !failure) {
        await Promise.race([sleep(every, signal), new Promise((resolve) => (wake = () => resolve(undefined)))]);
      }
      if (failure) throw failure;
    }
  } finally {
    end.abort();
    await following;
  }
}
