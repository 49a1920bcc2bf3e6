/** Groups instances, locks and terms by their host. */

import { holdersGap } from "./inventory.js";
import { Loaded } from "./loaded.js";
import { condition } from "./problems.js";
import { countsOf, servingOf } from "./registry.js";

/**
 * @typedef {object} Host
 * @property {string} name
 * @property {boolean} isAlias only a further name or address of another host
 * @property {boolean} isWhole everything that is on it has been loaded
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
 * @param {Inventory} inventory
 * @param {Loaded<any>} drains
 * @returns {Loaded<Host>}
 */
export function hostsOf(inventory, drains = new Loaded([])) {
  const { services, locks, elections } = inventory;
  const sources = [services, locks, elections, drains, new Loaded(undefined, holdersGap(inventory))];
  const isWhole = sources.every(({ gaps }) => gaps.length === 0);

  /** @type {Map<string, Host>} */
  const hosts = new Map();
  const named = (/** @type {string} */ name, isAlias = false) => {
    /** @type {Host} */
    const host = hosts.get(name) ?? { name, isAlias, isWhole, instances: [], drains: [], locks: [], terms: [], elections: new Map(), lostTerms: [] };
    host.isAlias &&= isAlias;
    hosts.set(name, host);
    return host;
  };
  for (const instance of services.items.flatMap((service) => service.instances)) {
    for (const [index, name] of (instance.hosts ?? []).entries()) named(name, index > 0).instances.push(instance);
  }

  /** @type {(name: string | undefined) => Host[]} the listed hosts for which this is a further name */
  const owners = (name) => {
    const alias = hosts.get(normalizeHost(name ?? ""));
    return alias?.isAlias ? [...new Set(alias.instances.map((one) => named(one.hosts[0])))] : [];
  };
  /** @type {(name: string | undefined) => Host | undefined} a name that several hosts share becomes a host of its own */
  const locate = (name) => {
    const [owner, other] = owners(name);
    return owner && !other ? owner : name ? named(normalizeHost(name)) : undefined;
  };
  for (const drain of drains.items) {
    const shared = owners(drain.host);
    for (const host of [...shared, named(drain.host, shared.length > 0)]) host.drains.push(drain);
  }
  for (const { name, holders = [] } of locks.items) {
    for (const holder of holders) locate(holder.labels?.host)?.locks.push({ name, holder });
  }
  for (const election of elections.items) {
    const { name, vacant, term } = election;
    // An election that is listed by its name has no placements.
    const placements = election.placements ?? (vacant ? [] : [{ hosts: [normalizeHost(term?.leader?.labels?.host ?? "")] }]);
    for (const { hosts: [own] = [], ineligible } of placements) {
      const host = ineligible ? undefined : locate(own);
      host?.elections.set(name, [...new Set([...(host.elections.get(name) ?? [host.name]), own])]);
    }

    const leaderHost = term?.leader?.labels?.host ?? placements.find((/** @type {any} */ one) => one.leads)?.hosts?.[0];
    if (!vacant) locate(leaderHost)?.terms.push(election);
    else if (term?.end === "SESSION_EXPIRED") locate(leaderHost)?.lostTerms.push(election);
  }
  return Loaded.from([...hosts.values()], ...sources);
}

/** @param {Host} host */
export function hostCondition(host) {
  return condition("host", host.name, ownCondition(host));
}

/**
 * Judges a host by what is on it. It is drained only if it can be rebooted.
 *
 * @param {Host} host
 * @returns {Condition}
 */
function ownCondition({ isWhole, instances, locks, terms, lostTerms, drains }) {
  const counts = countsOf(instances);
  const { silent, starting, bad } = counts;
  const serving = servingOf(counts);
  if (bad > 0) return { kind: serving > 0 ? "doubtful" : "bad", text: `${bad} failing` };
  if (silent > 0) return { kind: serving > silent ? "doubtful" : "bad", text: `${silent} silent` };
  if (starting > 0) return { kind: "doubtful", text: `${starting} starting` };
  if (serving > 0) return { kind: "good", text: "serving" };
  if (instances.length + drains.length === 0) return lostTerms.length > 0 ? { kind: "doubtful", text: "lost a term" } : { kind: "good", text: "active" };

  if (!instances.every(({ drain }) => drain)) return { kind: "idle", text: "out of rotation" };
  if (terms.length + locks.length > 0) return { kind: "doubtful", text: terms.length > 0 ? "still leads" : "still holds locks" };
  if (instances.some(({ drain, absent }) => !drain.over && !absent)) return { kind: "doubtful", text: "draining" };
  return { kind: "idle", text: isWhole ? "drained" : "out of rotation" };
}
