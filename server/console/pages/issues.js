/** The overview's issues about services, hosts and elections. */

import { failedHosts, hostCondition, hostsOf, serviceNames } from "../lib/hosts.js";
import { link, listed, time } from "../lib/parts.js";
import { instanceKind, protectionEnd, serviceCondition } from "../lib/registry.js";
import { byName, count, now } from "../lib/text.js";
import { electionKind, endOf } from "./elections.js";

/** @typedef {import("../lib/health.js").Issue} Issue */
/** @typedef {import("../lib/registry.js").Service} Service */

/** Time for which a service without a minimum is an issue after its last instance has vanished, in milliseconds. */
const VANISHED_FOR = 3_600_000;

/** @type {<T extends {name: string}>(items: T[]) => T[]} */
const sorted = (items) => items.toSorted((one, other) => byName(one.name, other.name));

/**
 * Returns the services that have no live instance to receive traffic.
 *
 * @param {Service[]} services
 * @param {import("../lib/recent.js").Happening[]} happenings
 * @returns {Issue[]}
 */
export function outageIssues(services, happenings) {
  const down = services.filter(isDown);
  const judged = new Set([...down, ...services.filter(({ total }) => total > 0)].map(({ name }) => name));
  const latest = new Map(happenings.filter(({ page }) => page === "services").reverse().map((one) => [one.name, one]));
  const vanished = [...latest.values()].filter(({ name, at, notBefore = 0, isLoss }) => isLoss && !judged.has(name) && now() - (at || notBefore) < VANISHED_FOR);

  return [
    ...sorted(down).flatMap(serviceIssue),
    ...sorted(vanished).map(({ name, at }) => /** @type {Issue} */ ({ kind: "bad", text: [link("services", name), " has had no instances since ", time(at, "less than an hour ago"), "."] })),
  ];
}

/**
 * Returns all other issues. A failed host replaces those that it explains.
 *
 * @param {import("../lib/inventory.js").Inventory} inventory
 * @returns {Issue[]}
 */
export function otherIssues({ services = [], elections = [] }) {
  const hosts = failedHosts(hostsOf({ services, elections }));
  const explained = new Set(hosts.flatMap(({ instances, lostTerms }) => [...instances, ...lostTerms]));
  const hasOwnIssue = (/** @type {Service} */ { instances, total, routable, policy, protection }) =>
    protection ||
    routable < (policy?.min_available ?? 0) ||
    instances.length < total ||
    instances.some((one) => ["bad", "doubtful"].includes(instanceKind(one)) && !explained.has(one));

  return [
    ...sorted(hosts).map(hostIssue),
    ...sorted(elections).filter((one) => !explained.has(one)).flatMap(electionIssue),
    ...sorted(services).filter((one) => !isDown(one) && hasOwnIssue(one)).flatMap(serviceIssue),
  ];
}

/** @param {Service} service */
function isDown(service) {
  const { instances, total, routable, protection } = service;
  if (protection && instances.length === total) return instances.every(({ share, stale }) => share === 0 || stale);
  return routable === 0 && serviceCondition(service).kind === "bad";
}

/**
 * @param {import("../lib/hosts.js").Host} host
 * @returns {Issue}
 */
function hostIssue(host) {
  const { kind, text } = hostCondition(host);
  const services = listed(serviceNames(host), (name) => link("services", name));
  const elections = host.lostTerms.length > 0 && [" Left without a leader: ", listed(host.lostTerms, ({ name }) => link("elections", name)), "."];
  return { kind, text: ["Host ", link("hosts", host.name), ` is ${text}, with ${count(host.instances.length, "instance")} of `, services, ".", elections] };
}

/**
 * @param {Service} service
 * @returns {Issue[]}
 */
function serviceIssue(service) {
  const { name, counts, total, routable, serving, policy, protection } = service;
  const { kind } = serviceCondition(service);
  if (kind === "good" || kind === "idle") return [];

  const minimum = routable < (policy?.min_available ?? 0) ? `, below its minimum of ${policy.min_available}` : "";
  /** @type {import("../lib/dom.js").Child} */
  let text = ` is degraded: ${serving} of ${count(total, "instance")} ${serving === 1 ? "receives" : "receive"} traffic${minimum}.`;
  if (counts.bad === 0 && !minimum) text = ` has a warning on ${counts.doubtful} of ${count(total, "instance")}.`;
  if (routable === 0) text = " has no instance that can receive traffic.";
  if (total === 0) text = ` has no instances${minimum}.`;
  if (protection) {
    const kept = service.instances.filter(({ stale }) => stale).length;
    text = [` is protected: ${kept} of ${count(total, "instance")} stopped responding, but may receive traffic until `, protectionEnd(service), "."];
  }
  return [{ kind, text: [link("services", name), text] }];
}

/**
 * @param {any} election
 * @returns {Issue[]}
 */
function electionIssue(election) {
  const { name, term, candidates } = election;
  const kind = electionKind(election);
  if (kind === "good" || kind === "idle") return [];

  const vacancy = term?.end_unix_ms ? [" has had no leader since ", time(term.end_unix_ms)] : " has no leader";
  const last = term && ` The term of ${term.leader?.id} ended: ${endOf(term)}.`;
  return [{ kind, text: [link("elections", name), vacancy, `, and has ${candidates ? count(candidates, "candidate") : "no candidates"}.`, last] }];
}
