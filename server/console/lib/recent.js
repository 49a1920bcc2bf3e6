/** Follows what happens to elections and services: new leaders, and instances that come, go and fail. */

import { below, bytes, text } from "./keys.js";
import { now, word } from "./text.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./parts.js").Kind} Kind */
/** @typedef {{kind: Kind, text: string, at?: string, isLoss?: boolean, notBefore?: number}} Description `at`: the time that the record stores */

/**
 * @typedef {object} Happening
 * @property {string} id
 * @property {number} revision
 * @property {number} at Unix milliseconds; 0 if unknown
 * @property {Kind} kind
 * @property {string} page
 * @property {string} name
 * @property {string} text
 * @property {boolean} [isLoss] an instance was removed without a drain or maintenance
 * @property {number} [notBefore] of a removal: the last change of the instance's health, in Unix milliseconds
 */

/** Happenings that are kept, and as many older losses that are their service's latest happening. */
const KEPT = 50;
/** Revisions of the past that are searched at first. */
const PAST = 5_000;
/** Changes of one response that are decoded, the latest ones, and as many older deletions that are their name's last change. */
const DECODED_MAX = 100;

/**
 * Returns the latest happenings that the user may read, again after each new one.
 *
 * @param {import("../main.js").Context} context
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Happening[], void, void>}
 */
export async function* recent({ cluster, permissions }, signal) {
  const ranges = ["election", "registry"].flatMap((kind) => permissions.scopes(kind).map((scope) => below(kind, scope)));
  if (ranges.length === 0) return;

  const { header } = await cluster.call("/v3/maintenance/status", {}, signal);
  const opened = Number(header.revision);
  let start = Math.max(1, opened - PAST);
  /** @type {Happening[]} */
  let latest = [];
  for (;;) {
    const requests = ranges.map((range) => ({ create_request: { ...range, start_revision: start, prev_kv: true } }));
    let isBehind = false;
    for await (const { events = [], compact_revision } of cluster.stream("/v3/watch", requests, signal)) {
      if (Number(compact_revision ?? 0) > start) {
        start = Number(compact_revision);
        isBehind = true;
        break;
      }
      const found = await told(cluster, events, signal);
      if (found.length === 0) continue;

      await fillTimes(cluster, found, signal);
      for (const happening of found) if (happening.revision > opened) happening.at ||= now();

      const unique = new Map([...found.reverse(), ...latest].map((happening) => [happening.id, happening]));
      const all = [...unique.values()].sort((one, other) => other.revision - one.revision);
      const lastOfEach = new Map(all.toReversed().map((one) => [`${one.page} ${one.name}`, one]));
      latest = all.filter((one, index) => index < KEPT || (one.isLoss && lastOfEach.get(`${one.page} ${one.name}`) === one)).slice(0, KEPT * 2);
      yield latest;
    }
    if (!isBehind) return;
  }
}

/**
 * Gives happenings without a time the one at which the member applied them. Must be repeated, because the member records
 * times only once a second. It has none from before its start, or from while it was paused or without a leader.
 *
 * @param {Cluster} cluster
 * @param {Happening[]} happenings
 * @param {AbortSignal} signal
 */
export async function fillTimes(cluster, happenings, signal) {
  const undated = happenings.filter(({ at }) => at === 0);
  if (undated.length === 0) return;

  const applied = await cluster.times(undated.map(({ revision }) => revision), signal);
  for (const [index, happening] of undated.entries()) happening.at ||= applied[index] ?? 0;
}

/**
 * @param {Cluster} cluster
 * @param {any[]} events
 * @param {AbortSignal} signal
 * @returns {Promise<Happening[]>}
 */
async function told(cluster, events, signal) {
  const telling = events.flatMap((event) => {
    const [, , kind = "", name = "", ...role] = (text(bytes(event.kv.key)) ?? "").split("/");
    return isTelling(kind, role) ? [{ event, kind, name: decodeURIComponent(name), role }] : [];
  });
  const lastOfEach = new Map(telling.map((one) => [`${one.kind} ${one.name}`, one]));
  const deletions = telling.slice(0, -DECODED_MAX).filter((one) => one.event.type === "DELETE" && lastOfEach.get(`${one.kind} ${one.name}`) === one);
  const wanted = [...deletions.slice(-DECODED_MAX), ...telling.slice(-DECODED_MAX)];
  if (wanted.length === 0) return [];

  const written = new Set(events.filter(({ type }) => type !== "DELETE").map(({ kv }) => `${kv.mod_revision} ${text(bytes(kv.key))}`));
  const records = wanted.flatMap(({ event: { kv, prev_kv } }) => [kv, prev_kv ?? { key: kv.key }]);
  const { records: values } = await cluster.call("/ui/decode", { records: records.map(({ key, value }) => ({ key, value })) }, signal);
  return wanted.flatMap(({ event, kind, name, role }, place) => {
    const isDeleted = event.type === "DELETE";
    // If the previous value has been compacted, the change is unknown.
    if (!isDeleted && !event.prev_kv && event.kv.version !== "1") return [];

    const after = isDeleted ? undefined : values[place * 2].value;
    const before = event.prev_kv ? values[place * 2 + 1].value : undefined;
    const aliveKey = text(bytes(event.kv.key))?.replace(/instance(\/[^/]*)$/u, "alive$1");
    const isHeard = written.has(`${event.kv.mod_revision} ${aliveKey}`);
    const said = kind === "registry" ? instance(decodeURIComponent(role[1] ?? ""), after, before, isHeard) : term(role[1] === "now", after, before);
    const revision = Number(event.kv.mod_revision);
    const page = kind === "registry" ? "services" : "elections";
    return said ? [{ ...said, id: `${revision} ${event.kv.key}`, revision, at: Number(said.at ?? 0), page, name }] : [];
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
 * Describes the change of a term; undefined if nobody needs to know.
 *
 * @param {boolean} isLatest whether the key holds the latest term, not an ended one
 * @param {any} after undefined if the key was deleted
 * @param {any} before
 * @returns {Description | undefined}
 */
function term(isLatest, after, before) {
  if (!after) return undefined;
  const leader = after.leader?.id;
  if (isLatest) return after.epoch === before?.epoch ? undefined : { kind: "good", text: `elected ${leader}`, at: after.start_unix_ms };

  const at = after.end_unix_ms;
  const note = after.note ? `: ${after.note}` : "";
  if (after.end === "SESSION_EXPIRED") return { kind: "bad", text: `lost leader ${leader}${note || ": its session expired"}`, at };
  if (after.end === "DEPOSED") return { kind: "bad", text: `deposed leader ${leader}${note}`, at };
  return { kind: "idle", text: `ended the term of ${leader}: ${word(after.end)}`, at };
}

/**
 * Describes the change of an instance; undefined if nobody needs to know.
 *
 * @param {string} id
 * @param {any} after undefined if the key was deleted
 * @param {any} before
 * @param {boolean} isHeard the change came with a sign of life
 * @returns {Description | undefined}
 */
function instance(id, after, before, isHeard) {
  if (!after) {
    const isLoss = before && !before.drain && !before.maintenance;
    return { kind: "idle", text: `deregistered instance ${id}`, isLoss, notBefore: Number(before?.health_since_unix_ms ?? 0) };
  }

  const at = after.health_since_unix_ms;
  if (!before) return { kind: "good", text: `registered instance ${id}`, at };
  if (before.lost && !after.lost && !isHeard) return { kind: "doubtful", text: `keeps silent instance ${id} by mass-loss protection` };
  if (after.lost !== before.lost) return after.lost ? { kind: "bad", text: `lost instance ${id}`, at } : { kind: "good", text: `regained instance ${id}`, at };
  if (after.drain && !before.drain) return { kind: "idle", text: `is draining instance ${id}`, at: after.drain.since_unix_ms };
  if (before.drain && !after.drain) return { kind: "good", text: `ended the drain of instance ${id}` };
  if (after.maintenance !== before.maintenance) return { kind: "idle", text: `${after.maintenance ? "started" : "ended"} maintenance of instance ${id}` };
  if (after.health === before.health) return undefined;

  const health = word(after.health, "HEALTH_");
  const kind = health === "passing" ? "good" : health === "critical" ? "bad" : "doubtful";
  return { kind, text: `marked instance ${id} as ${health}${after.note ? `: ${after.note}` : ""}`, at };
}
