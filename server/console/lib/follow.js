/** Keeps what a page shows up to date. */

/** The shortest time between two loads, in milliseconds. */
const PAUSE = 500;
/** A page that takes long to load is loaded less often: a load may take this share of the time. */
const SHARE = 5;
/** Time until a watch that has ended is opened again, in milliseconds. */
const WATCH_PAUSE = 2_000;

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
 * The watch only makes changes appear sooner. The page still works if a proxy buffers or cuts the stream.
 *
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 * @param {object[]} ranges ranges of keys, as watches take them; may be empty
 * @param {() => Promise<void>} load
 * @param {number} [every] milliseconds
 */
export async function reload(cluster, signal, ranges, load, every = 5_000) {
  const end = new AbortController();
  const ended = AbortSignal.any([signal, end.signal]);
  let change = new AbortController();
  const watch = async () => {
    const requests = ranges.map((range) => ({ create_request: range }));
    for await (const { events } of cluster.stream("/v3/watch", requests, ended)) {
      if (events?.length) change.abort();
    }
  };
  if (ranges.length > 0) void repeat(watch, WATCH_PAUSE, ended);

  try {
    while (!signal.aborted) {
      change = new AbortController();
      const began = performance.now();
      await load();
      await sleep(Math.max(PAUSE, (performance.now() - began) * SHARE), signal);
      await sleep(every, AbortSignal.any([signal, change.signal]));
    }
  } finally {
    end.abort();
  }
}

/**
 * Runs something that a page can do without, again and again until the signal. Failures are ignored.
 *
 * @param {() => Promise<void>} work
 * @param {number} pause milliseconds between two runs
 * @param {AbortSignal} signal
 */
export async function repeat(work, pause, signal) {
  while (!signal.aborted) {
    await work().catch(() => {});
    await sleep(pause, signal);
  }
}
