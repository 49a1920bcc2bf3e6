/** Loads services with their instances, and describes them. */

import { below } from "./keys.js";
import { loadPages } from "./lists.js";
import { Loaded } from "./loaded.js";
import { labelTexts } from "./parts.js";
import { condition, currentReport, observeProblems, problemsOf } from "./problems.js";
import { count, word } from "./text.js";

/** @typedef {Record<Kind | "silent" | "starting", number>} Counts instances by their group */

/**
 * @typedef {object} Service
 * @property {string} name
 * @property {any[]} instances each with its `share` of the traffic; may lack some if there are very many
 * @property {Counts} counts
 * @property {number} routable
 * @property {any} [policy] undefined without the permission to list
 * @property {any} [protection]
 */

/** Instances in one response, few enough for a slow link, and responses that are loaded at most. */
const PAGE = 2_000;
const PAGES_MAX = 10;

/** @type {Record<keyof Counts, {kind: Kind, name: string}>} */
const GROUPS = {
  good: { kind: "good", name: "passing" },
  doubtful: { kind: "doubtful", name: "warning" },
  silent: { kind: "doubtful", name: "silent" },
  starting: { kind: "doubtful", name: "starting" },
  bad: { kind: "bad", name: "failing" },
  idle: { kind: "idle", name: "out of rotation" },
};

/**
 * Loads the services that the user may read. Without a leader, they are as the asked member last knew them.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {string} [only] the one name to load
 * @returns {Promise<Loaded<Service>>}
 */
export async function loadServices({ cluster, permissions }, signal, only) {
  /** @type {Map<string, any[]>} */
  const instances = new Map();
  /** @type {Map<string, any>} */
  const listed = new Map();
  let isCut = false;

  for (const { name, isPrefix } of only ? [{ name: only, isPrefix: false }] : permissions.scopes("registry")) {
    const request = { services: isPrefix ? { prefix: name } : { service: name }, limit: PAGE, detail: true, serializable: cluster.isLeaderless, after: undefined };
    let found = /** @type {any[]} */ ([]);
    for (let page = 0; page === 0 || (request.after && page < PAGES_MAX); page++) {
      const told = await cluster.call("/v1/registry/lookup", request, signal);
      found = found.concat(told.instances ?? []);
      for (const { service, protection } of told.protections ?? []) listed.set(service, { ...listed.get(service), protection });
      request.after = told.next;
    }
    isCut ||= request.after !== undefined;
    for (const [service, own] of Map.groupBy(found, ({ registration }) => registration.service)) instances.set(service, own);

    // Policies come with the list, which needs a quorum and the permission for a whole prefix.
    if (cluster.isLeaderless || !permissions.allow("READ", below("registry", { name, isPrefix: true }))) continue;
    const list = await loadPages("services", [name], async (prefix, after) => {
      const { services, more } = await cluster.call("/v1/registry/services", { prefix, after, limit: isPrefix ? 1_000 : 1 }, signal);
      return [services, isPrefix && more];
    });
    isCut ||= list.gaps.length > 0;
    for (const service of list.items) if (isPrefix || service.name === name) listed.set(service.name, service);
  }

  const names = new Set([...listed.keys(), ...instances.keys()]);
  const services = [...names].map((name) => serviceOf(name, instances.get(name) ?? [], listed.get(name), isCut));
  observeProblems(services.flatMap(failedChecks));

  // A service whose instances have all been stopped has only a problem.
  const stopped = new Set(currentReport()?.problems.filter(({ kind, name }) => kind === "service" && !names.has(name) && !only).map(({ name }) => name));
  const gaps = [isCut && "There are too many instances to load all.", !only && permissions.gap(below("registry"))];
  return new Loaded([...services, ...[...stopped].map((name) => serviceOf(name, []))], ...gaps);
}

/**
 * Returns a problem if instances fail their checks. The server waits some minutes if they have never passed one.
 *
 * @param {Service} service
 */
function failedChecks({ name, instances }) {
  const failing = instances.filter((one) => one.health === "HEALTH_CRITICAL" && groupOf(one) === "bad").length;
  const message = `service ${name} is degraded: ${count(failing, "instance fails its", "instances fail their")} checks`;
  const remedy = "see the notes of the instances; after their start, `tenure doctor` and the alerts wait some minutes";
  return failing > 0 ? [{ code: "service-degraded", severity: "warning", kind: "service", name, message, remedy }] : [];
}

/**
 * Adds each instance's `share` of the traffic. Routable instances share it by weight, or equally if all have weight 0.
 *
 * @param {any[]} instances of one service
 * @returns {any[]}
 */
function withTrafficShares(instances) {
  const routable = instances.filter((one) => one.routable);
  const totalWeight = routable.reduce((sum, { weight = 0 }) => sum + weight, 0);
  const shareOf = (/** @type {any} */ { weight = 0 }) => (totalWeight > 0 ? weight / totalWeight : 1 / routable.length);
  return instances.map((one) => ({ ...one, share: one.routable ? shareOf(one) : 0, isLast: one.routable && routable.length === 1 }));
}

/**
 * @param {string} name
 * @param {any[]} found its instances
 * @param {any} [listed] the service as the list has it
 * @param {boolean} [isCut] whether instances may be missing
 * @returns {Service}
 */
function serviceOf(name, found, listed = {}, isCut = false) {
  const instances = withTrafficShares(found);
  let routable = instances.filter((one) => one.routable).length;
  let counts = countsOf(instances);
  if (isCut && listed.instances > instances.length) {
    routable = listed.routable ?? 0;
    const silent = Math.min(listed.stale ?? 0, routable);
    counts = { ...countsOf([]), good: routable - silent, silent, bad: listed.instances - routable };
  }
  return { name, instances, counts, routable, policy: listed.policy, protection: listed.protection };
}

/**
 * @param {any[]} instances
 * @returns {Counts}
 */
export function countsOf(instances) {
  const counts = { good: 0, doubtful: 0, silent: 0, starting: 0, bad: 0, idle: 0 };
  for (const instance of instances) counts[groupOf(instance)]++;
  return counts;
}

/** @param {Counts} counts */
export function servingOf({ good, doubtful, silent }) {
  return good + doubtful + silent;
}

/** @param {Counts} counts */
export function totalOf(counts) {
  return Object.values(counts).reduce((sum, number) => sum + number);
}

/** @param {Counts} counts */
export function trafficText(counts) {
  return `${servingOf(counts).toLocaleString("en")} of ${count(totalOf(counts), "instance receives", "instances receive")} traffic`;
}

/**
 * Judges an instance. One that is out of rotation on purpose is idle, whatever its health. So is one that starts,
 * unless its service has a problem, as in a crash loop.
 *
 * @param {any} instance
 * @returns {keyof Counts}
 */
function groupOf({ registration, routable, share, health, stale, drain, maintenance }) {
  if (share > 0) return stale ? "silent" : health === "HEALTH_PASSING" ? "good" : "doubtful";
  if (routable || drain || maintenance) return "idle";
  if (health !== "HEALTH_STARTING") return "bad";
  return problemsOf("service", registration.service).length > 0 ? "starting" : "idle";
}

/** @param {any} instance */
export function instanceKind(instance) {
  return GROUPS[groupOf(instance)].kind;
}

/**
 * Formats an instance's share of its service's traffic.
 *
 * @param {any} instance
 * @returns {string}
 */
export function trafficShare({ share }) {
  return share > 0 ? `${Number((share * 100).toPrecision(share < 0.1 ? 2 : 3))}%` : "none";
}

/** @param {Service} service */
export function serviceCondition({ name, counts }) {
  return condition("service", name, servingOf(counts) > 0 ? { kind: "good", text: "healthy" } : { kind: "idle", text: totalOf(counts) > 0 ? "no traffic" : "empty" });
}

/**
 * Returns the groups that occur, each with its name and count.
 *
 * @param {Counts} counts
 */
export function shares(counts) {
  return /** @type {(keyof Counts)[]} */ (Object.keys(GROUPS)).map((group) => ({ group, ...GROUPS[group], count: counts[group] })).filter(({ count }) => count > 0);
}

/**
 * Returns an instance's health and whatever else keeps work from it, in words.
 *
 * @param {any} instance
 * @returns {string[]}
 */
export function instanceStates({ health, drain, maintenance, stale, routable, share, absent }) {
  if (absent) return ["failed and gone"];
  const drained = drain && (drain.over ? "drained" : "draining");
  const reported = `${stale ? "last reported " : ""}${word(health, "HEALTH_") || "unknown"}`;
  return [reported, drained, maintenance && "in maintenance", stale && "silent", routable && share === 0 && "weight 0"].filter(Boolean);
}

/**
 * @param {any} endpoint
 * @returns {string}
 */
export function hostAndPort({ host = "", port = 0 }) {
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
  return [id, ...(instance.hosts ?? []), zone, version, ...endpoints.map(hostAndPort), ...labelTexts(labels), ...instanceStates(instance), GROUPS[groupOf(instance)].name, instance.note].join(" ");
}
