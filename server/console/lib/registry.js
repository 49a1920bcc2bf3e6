/** Loads services with their instances, and judges their health. */

import { bar } from "./charts.js";
import { below } from "./keys.js";
import { loadPages } from "./lists.js";
import { labelTexts } from "./parts.js";
import { word } from "./text.js";

/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("./keys.js").Scope} Scope */
/** @typedef {import("./parts.js").Kind} Kind */
/** @typedef {Record<Kind, number>} Counts instances by their kind */

/**
 * @typedef {object} Service
 * @property {string} name
 * @property {any[]} instances may lack some if there are very many
 * @property {Counts} counts
 * @property {number} total
 * @property {number} routable
 * @property {any} [policy] undefined without a quorum, or without the permission to list
 * @property {any} [protection]
 */

/** Instances in one response, few enough for a slow link, and responses that are loaded at most. */
const PAGE = 2_000;
const PAGES_MAX = 10;

/** @type {[Kind, string][]} */
const KIND_NAMES = [["good", "passing"], ["doubtful", "warning"], ["bad", "failing"], ["idle", "out of rotation"]];

/**
 * Loads the services that the user may read. Without a leader, they are as the asked member last knew them.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {Scope[]} [scopes]
 * @returns {Promise<import("./lists.js").List<Service>>}
 */
export async function loadServices({ cluster, permissions }, signal, scopes = permissions.scopes("registry")) {
  /** @type {Map<string, any[]>} */
  const instances = new Map();
  /** @type {Map<string, any>} */
  const listed = new Map();
  let isCut = false;

  for (const { name, isPrefix } of scopes) {
    const request = { services: isPrefix ? { prefix: name } : { service: name }, limit: PAGE, serializable: cluster.isLeaderless, after: undefined };
    let found = /** @type {any[]} */ ([]);
    for (let page = 0; page === 0 || (request.after && page < PAGES_MAX); page++) {
      const told = await cluster.call("/v1/registry/lookup", request, signal);
      found = found.concat(told.instances ?? []);
      request.after = told.next;
    }
    isCut ||= request.after !== undefined;
    for (const [service, own] of Map.groupBy(found, ({ registration }) => registration.service)) instances.set(service, own);

    // Policies and protection come with the list, which needs the permission for a whole prefix.
    if (cluster.isLeaderless || !permissions.allow("READ", below("registry", { name, isPrefix: true }))) continue;
    const list = await loadPages([name], async (prefix, after) => {
      const { services, more } = await cluster.call("/v1/registry/services", { prefix, after, limit: isPrefix ? 1_000 : 1 }, signal);
      return [services, isPrefix && more];
    });
    isCut ||= list.isCut;
    for (const service of list.items) if (isPrefix || service.name === name) listed.set(service.name, service);
  }

  const names = new Set([...listed.keys(), ...instances.keys()]);
  return { items: [...names].map((name) => serviceOf(name, instances.get(name) ?? [], listed.get(name), isCut)), isCut };
}

/**
 * @param {string} name
 * @param {any[]} instances
 * @param {any} [listed] the service as the list has it
 * @param {boolean} [isCut] whether instances may be missing
 * @returns {Service}
 */
export function serviceOf(name, instances, listed = {}, isCut = false) {
  let counts = countsOf(instances);
  if (isCut && listed.instances > instances.length) {
    const { routable = 0, stale = 0 } = listed;
    const doubtful = Math.min(stale, routable);
    counts = { good: routable - doubtful, doubtful, bad: listed.instances - routable, idle: 0 };
  }

  const routable = counts.good + counts.doubtful;
  const { policy, protection } = listed;
  return { name, instances, counts, total: routable + counts.bad + counts.idle, routable, policy, protection };
}

/**
 * @param {any[]} instances
 * @returns {Counts}
 */
export function countsOf(instances) {
  const counts = { good: 0, doubtful: 0, bad: 0, idle: 0 };
  for (const instance of instances) counts[instanceKind(instance)]++;
  return counts;
}

/**
 * Judges an instance. One that is out of rotation on purpose is idle, whatever its health.
 *
 * @param {any} instance
 * @returns {Kind}
 */
export function instanceKind({ routable, health, stale, drain, maintenance }) {
  if (routable) return health === "HEALTH_PASSING" && !stale ? "good" : "doubtful";
  return drain || maintenance || health === "HEALTH_STARTING" ? "idle" : "bad";
}

/**
 * Judges a service, and names its condition.
 *
 * @param {Service} service
 * @returns {{kind: Kind, text: string}}
 */
export function serviceCondition({ counts, total, routable, policy, protection }) {
  if (total === 0) return { kind: "idle", text: "empty" };
  if (routable === 0) return { kind: "bad", text: "down" };
  if (protection) return { kind: "bad", text: "protected" };
  if (counts.bad >= routable || routable < (policy?.min_available ?? 0)) return { kind: "bad", text: "degraded" };
  if (counts.bad > 0) return { kind: "doubtful", text: "degraded" };
  return counts.doubtful > 0 ? { kind: "doubtful", text: "warning" } : { kind: "good", text: "healthy" };
}

/**
 * Returns the kinds that occur, each with its name and count.
 *
 * @param {Counts} counts
 */
export function shares(counts) {
  return KIND_NAMES.map(([kind, name]) => ({ kind, name, count: counts[kind] })).filter(({ count }) => count > 0);
}

/** @param {Counts} counts */
export function healthBar(counts) {
  return bar(shares(counts));
}

/**
 * Returns an instance's health and whatever else keeps work from it, in words.
 *
 * @param {any} instance
 * @returns {string[]}
 */
export function instanceStates({ health, drain, maintenance, stale }) {
  const drained = drain && (drain.over ? "drained" : "draining");
  return [word(health, "HEALTH_"), drained, maintenance && "in maintenance", stale && "stale"].filter(Boolean);
}

/**
 * @param {any} endpoint
 * @returns {string}
 */
export function hostAndPort({ host = "", port }) {
  return `${host.includes(":") ? `[${host}]` : host}:${port}`;
}

/**
 * Returns the text by which an instance is found.
 *
 * @param {any} instance
 * @returns {string}
 */
export function instanceText(instance) {
  const { id, zone, version, endpoints = [], labels } = instance.registration;
  const [, kindName] = KIND_NAMES.find(([kind]) => kind === instanceKind(instance)) ?? [];
  return [id, zone, version, ...endpoints.map(hostAndPort), ...labelTexts(labels), ...instanceStates(instance), kindName, instance.note].join(" ");
}
