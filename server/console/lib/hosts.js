/** Groups instances, locks and terms by their host, and judges each host. */

import { countsOf, isSilent } from "./registry.js";

/**
 * @typedef {object} Host
 * @property {string} name
 * @property {boolean} isAlias only a further name or address of another host
 * @property {any[]} instances
 * @property {any[]} drains the kept drains under any of its names
 * @property {{name: string, holder: any}[]} locks
 * @property {any[]} terms elections that it leads
 * @property {any[]} lostTerms elections that have had no leader since its session expired
 */

/**
 * Returns the form in which all spellings of a name or address are equal, as in `tenure drain --host`.
 *
 * @param {string} host
 * @returns {string}
 */
export function normalizeHost(host) {
  const bare = host.replace(/^\[([\da-f:.]+)\]$/iu, "$1");
  const url = `http://[${bare}]`;
  const isIpv6 = bare.includes(":") && /^[\da-f:.]+$/iu.test(bare) && URL.canParse(url);
  if (!isIpv6) return bare.replace(/\.+$/u, "").replace(/[A-Z]/gu, (letter) => letter.toLowerCase());

  const ipv6 = new URL(url).hostname.slice(1, -1);
  const mappedIpv4 = /^::ffff:(\w+):(\w+)$/u.exec(ipv6)?.slice(1).map((group) => Number.parseInt(group, 16));
  return mappedIpv4?.flatMap((group) => [group >> 8, group & 0xff]).join(".") ?? ipv6;
}

/**
 * Returns the names of the host of a registration, holder or candidate, the most reliable first, as
 * recipes/src/registry/hosts.rs does.
 *
 * @param {any} [subject]
 * @returns {string[]}
 */
export function hostNames({ id, labels, machine, endpoints } = {}) {
  const portSuffix = `:${endpoints?.[0]?.port}`;
  const nameInId = labels?.host === undefined && id?.endsWith(portSuffix) ? id.slice(0, -portSuffix.length) : "";
  return [...new Set([labels?.host, machine, nameInId, endpoints?.[0]?.host].map((name) => normalizeHost(name ?? "")))].filter(Boolean);
}

/**
 * Returns the host of each further name and address, or "" if it may belong to several.
 *
 * @param {any[]} instances
 * @returns {Map<string, string>}
 */
function ownersOfAliases(instances) {
  const owners = new Map();
  for (const [name, ...aliases] of instances.map(({ registration }) => hostNames(registration))) {
    for (const alias of aliases) {
      const isShared = /^(?:localhost|127\.[\d.]+|::1)$/u.test(alias) || (owners.get(alias) ?? name) !== name;
      owners.set(alias, isShared ? "" : name);
    }
  }
  return owners;
}

/**
 * @param {{services?: import("./registry.js").Service[], locks?: any[], elections?: any[], drains?: any[]}} inventory
 * @returns {Host[]}
 */
export function hostsOf({ services = [], locks = [], elections = [], drains = [] }) {
  const instances = services.flatMap((service) => service.instances);
  const owners = ownersOfAliases(instances);
  /** @type {Map<string, Host>} */
  const hosts = new Map();
  const locate = (/** @type {any} */ subject) => {
    const names = hostNames(subject);
    const owner = names.length === 1 && owners.get(names[0] ?? "");
    return (owner ? [owner, ...names] : names).map((name, index) => {
      const host = hosts.get(name) ?? { name, isAlias: true, instances: [], drains: [], locks: [], terms: [], lostTerms: [] };
      host.isAlias &&= index > 0;
      hosts.set(name, host);
      return host;
    });
  };

  for (const instance of instances) {
    for (const host of locate(instance.registration)) host.instances.push(instance);
  }
  for (const drain of drains) {
    for (const host of locate({ machine: drain.host })) host.drains.push(drain);
  }
  for (const { name, holders = [] } of locks) {
    for (const holder of holders) locate(holder)[0]?.locks.push({ name, holder });
  }
  for (const election of elections) {
    const { vacant, term } = election;
    if (!vacant) locate(term?.leader)[0]?.terms.push(election);
    else if (term?.end === "SESSION_EXPIRED") locate(term.leader)[0]?.lostTerms.push(election);
  }
  return [...hosts.values()];
}

/**
 * @param {Host} host
 * @returns {{kind: import("./parts.js").Kind, text: string}}
 */
export function hostCondition({ instances, lostTerms, drains }) {
  if (instances.length === 0 && drains.length > 0) return { kind: "idle", text: "drained" };
  if (instances.length === 0) return lostTerms.length > 0 ? { kind: "doubtful", text: "lost a term" } : { kind: "good", text: "active" };

  const { doubtful, bad, idle } = countsOf(instances);
  if (idle === instances.length) return { kind: "idle", text: instances.every(({ drain }) => drain) ? "drained" : "out of rotation" };
  if (instances.every(isSilent)) return { kind: "bad", text: "down" };
  if (instances.every((one) => isSilent(one) || one.health === "HEALTH_CRITICAL")) return { kind: "bad", text: "failing" };
  if (bad > 0) return { kind: "doubtful", text: "degraded" };
  return doubtful > 0 ? { kind: "doubtful", text: "warning" } : { kind: "good", text: "healthy" };
}

/**
 * @param {Host} host
 * @returns {string[]}
 */
export function serviceNames({ instances }) {
  return [...new Set(instances.map(({ registration }) => registration.service))];
}
