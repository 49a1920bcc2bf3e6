/** Follows what happens to elections and services: new leaders, and instances that come, go and fail. */

import { below, bytes, text } from "./keys.js";
import { word } from "./text.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */

/**
 * @typedef {object} Happening
 * @property {string} revision
 * @property {number} at when this page heard of it, in Unix milliseconds; 0: it happened before
 * @property {string} page
 * @property {string} name
 * @property {string} text
 */

/** Happenings that are kept. */
const KEPT = 20;
/** Revisions of the past that are searched at first. */
const PAST = 5_000;

/**
 * Returns the latest happenings, again after each new one.
 *
 * @param {Cluster} cluster
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Happening[], void, void>}
 */
export async function* recent(cluster, signal) {
  const { header } = await cluster.call("/v3/kv/range", { key: "AA==", limit: 1, keys_only: true }, signal);
  const now = Number(header.revision);
  let start = Math.max(1, now - PAST);
  /** @type {Happening[]} */
  let latest = [];
  for (;;) {
    const ranges = [below("election"), below("registry")];
    const requests = ranges.map((range) => ({ create_request: { ...range, start_revision: start, prev_kv: true } }));
    let isBehind = false;
    for await (const { events = [], compact_revision } of cluster.stream("/v3/watch", requests, signal)) {
      if (compact_revision) {
        start = Number(compact_revision);
        isBehind = true;
        break;
      }
      const found = await told(cluster, events, signal);
      if (found.length === 0) continue;
      for (const happening of found) happening.at = Number(happening.revision) > now ? Date.now() : 0;
      latest = [...found, ...latest].sort((one, other) => Number(other.revision) - Number(one.revision)).slice(0, KEPT);
      yield latest;
    }
    if (!isBehind) return;
  }
}

/**
 * @param {Cluster} cluster
 * @param {any[]} events
 * @param {AbortSignal} signal
 * @returns {Promise<Happening[]>}
 */
async function told(cluster, events, signal) {
  const wanted = events.flatMap((event) => {
    const [, , kind = "", name = "", ...role] = (text(bytes(event.kv.key)) ?? "").split("/");
    return isTelling(kind, role) ? [{ event, kind, name: decodeURIComponent(name), role }] : [];
  });
  if (wanted.length === 0) return [];
  const records = wanted.flatMap(({ event: { kv, prev_kv } }) => [kv, prev_kv ?? { key: kv.key }]);
  const { records: values } = await cluster.call("/ui/decode", { records: records.map(({ key, value }) => ({ key, value })) }, signal);
  return wanted.flatMap(({ event, kind, name, role }, place) => {
    const [now, before] = [values[place * 2].value ?? {}, event.prev_kv ? values[place * 2 + 1].value : undefined];
    const said = describe(kind, role, now, before, event.type === "DELETE");
    return said ? [{ revision: event.kv.mod_revision, at: 0, name, ...said }] : [];
  });
}

/**
 * @param {string} kind
 * @param {string[]} role
 * @returns {boolean}
 */
function isTelling(kind, [what, which]) {
  if (kind === "election") return what === "term" && (which === "now" || which === "past");
  return kind === "registry" && what === "instance";
}

/**
 * Returns the page that a change belongs to, and the change in words; undefined if nobody needs to know.
 *
 * @param {string} kind
 * @param {string[]} role
 * @param {any} now
 * @param {any} before
 * @param {boolean} isDeleted
 * @returns {{page: string, text: string} | undefined}
 */
function describe(kind, role, now, before, isDeleted) {
  if (kind === "registry") return instance(decodeURIComponent(role[1] ?? ""), now, before, isDeleted);
  if (isDeleted) return undefined;
  const leader = now.leader?.id;
  if (role[1] === "now") return now.epoch !== before?.epoch ? { page: "elections", text: `elected ${leader}` } : undefined;
  if (now.end === "SESSION_EXPIRED") return { page: "elections", text: `lost leader ${leader}: its session expired` };
  return now.end === "DEPOSED" ? { page: "elections", text: `deposed leader ${leader}${now.note ? `: ${now.note}` : ""}` } : undefined;
}

/**
 * @param {string} id
 * @param {any} now
 * @param {any} before
 * @param {boolean} isDeleted
 * @returns {{page: string, text: string} | undefined}
 */
function instance(id, now, before, isDeleted) {
  const page = "services";
  if (isDeleted) return { page, text: `deregistered instance ${id}` };
  if (!before) return { page, text: `registered instance ${id}` };
  if (now.lost && !before.lost) return { page, text: `lost instance ${id}` };
  if (now.drain && !before.drain) return { page, text: `is draining instance ${id}` };
  if (now.health === before.health) return undefined;
  return { page, text: `marked instance ${id} as ${word(now.health, "HEALTH_")}${now.note ? `: ${now.note}` : ""}` };
}
