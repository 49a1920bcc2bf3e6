/** Groups instances, locks and terms by their host. */

import { condition } from "./problems.js";
import { countsOf } from "./registry.js";

/**
 * @typedef {object} Host
 * @property {string} name
 * @property {boolean} isAlias only a further name or address of another host
 * @property {any[]} instances
 * @property {any[]} drains the kept drains under any of its names
 * @property {{name: string, holder: any}[]} locks
 * @property {any[]} terms elections that it leads
 * @property {Map<string, string[]>} elections those in which it leads or is eligible, each with the names under which it does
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
 * @param {{services?: import("./registry.js").Service[], locks?: any[], elections?: any[], drains?: any[]}} inventory
 * @returns {Host[]}
 */
export function hostsOf({ services = [], locks = [], elections = [], drains = [] }) {
  /** @type {Map<string, Host>} */
  const hosts = new Map();
  const named = (/** @type {string} */ name, isAlias = false) => {
    /** @type {Host} */
    const host = hosts.get(name) ?? { name, isAlias, instances: [], drains: [], locks: [], terms: [], elections: new Map(), lostTerms: [] };
    host.isAlias &&= isAlias;
    hosts.set(name, host);
    return host;
  };
  for (const instance of services.flatMap((service) => service.instances)) {
    for (const [index, name] of (instance.hosts ?? []).entries()) named(name, index > 0).instances.push(instance);
  }

  /** @type {(subject: any) => Host[]} the listed hosts that have the subject's name, and then that alias */
  const locate = (subject) => {
    const name = normalizeHost(subject?.labels?.host ?? "");
    const alias = hosts.get(name);
    if (alias?.isAlias) return [...new Set(alias.instances.map((one) => named(one.hosts[0]))), alias];
    return name ? [named(name)] : [];
  };
  for (const drain of drains) {
    for (const host of locate({ labels: drain })) host.drains.push(drain);
  }
  for (const { name, holders = [] } of locks) {
    for (const holder of holders) locate(holder)[0]?.locks.push({ name, holder });
  }
  for (const election of elections) {
    const { name, vacant, term } = election;
    // An election that is listed by its name has no placements.
    const placements = election.placements ?? (vacant ? [] : [{ hosts: [normalizeHost(term?.leader?.labels?.host ?? "")] }]);
    for (const { hosts: [own] = [], ineligible } of placements) {
      const host = ineligible ? undefined : locate({ labels: { host: own } })[0];
      host?.elections.set(name, [...new Set([...(host.elections.get(name) ?? [host.name]), own])]);
    }

    if (!vacant) locate(term?.leader)[0]?.terms.push(election);
    else if (term?.end === "SESSION_EXPIRED") locate(term.leader)[0]?.lostTerms.push(election);
  }
  return [...hosts.values()];
}

/**
 * @param {Host} host
 * @returns {import("./problems.js").Condition}
 */
export function hostCondition({ name, instances, lostTerms, drains }) {
  const { good, doubtful, silent, bad, idle } = countsOf(instances);
  if (bad > 0) return condition("host", name, { kind: good + doubtful + silent > 0 ? "doubtful" : "bad", text: `${bad} failing` });
  if (silent > 0) return condition("host", name, { kind: good + doubtful > 0 ? "doubtful" : "bad", text: `${silent} silent` });
  if (good + doubtful > 0) return condition("host", name, { kind: "good", text: "serving" });
  if (idle + drains.length > 0) return condition("host", name, { kind: "idle", text: instances.every(({ drain }) => drain) ? "drained" : "out of rotation" });
  return lostTerms.length > 0 ? { kind: "doubtful", text: "lost a term" } : { kind: "good", text: "active" };
}

/**
 * @param {Host} host
 * @returns {string[]}
 */
export function serviceNames({ instances }) {
  return [...new Set(instances.map(({ registration }) => registration.service))];
}
