/** Searches all names that the user may read. The field at the top and `tenure ui NAME` lead here. */

import { h } from "../lib/dom.js";
import { hostCondition, hostsOf } from "../lib/hosts.js";
import { loadInventory } from "../lib/inventory.js";
import { USER_KEYS, encode, legible } from "../lib/keys.js";
import { loadKeys, loadSessions } from "../lib/lists.js";
import { Loaded, optional } from "../lib/loaded.js";
import { address, state, unbroken } from "../lib/parts.js";
import { conditionState } from "../lib/problems.js";
import { hostAndPort, instanceKind, instanceStates, instanceText, serviceCondition } from "../lib/registry.js";
import { KINDS } from "../lib/search.js";
import { Table } from "../lib/table.js";
import { count, hex, matches, who } from "../lib/text.js";
import { leaderOf, leaderState, published } from "./elections.js";
import { jobResult, loadJobs } from "./jobs.js";
import { holderNames, lockState } from "./locks.js";

/**
 * Shows everything that contains the words, or opens it if it is the only match and has exactly this name.
 *
 * @param {Context} context
 * @param {string} words
 * @param {boolean} [prefersExact] whether one exact match is opened although there may be partial ones
 * @returns {Page<Loaded<Result>>}
 */
export function search(context, words, prefersExact = false) {
  /** @type {Table<Result>} */
  const table = new Table(context.redraw, {
    name: "Results",
    key: ({ href }) => href,
    sortBy: "Kind",
    none: "No service, host, instance, election, lock, job, session or key matches. Free locks and the values of keys are not searched.",
    columns: [
      { title: "Name", class: "name", cell: ({ name, href }) => h("a", { href }, unbroken(name)), order: ({ name }) => name },
      { title: "Kind", cell: ({ kind }) => kind, order: ({ kind }) => KINDS.indexOf(kind) },
      { title: "State", class: "wide", cell: ({ detail }) => detail },
    ],
  });
  return {
    title: words ? `Search for “${words}”` : "Page not found",
    worksWithoutLeader: true,
    every: 60_000,
    async load(signal) {
      if (!words) return new Loaded([]);
      // The lists are limited and can be slow, so the exact name is looked up first.
      let found = new Loaded((await loadResults(context, signal, words)).items.filter(({ kind }) => kind !== "instance"));

      if (!(prefersExact && found.items.length === 1)) {
        const all = await loadResults(context, signal);
        const matching = [...found.items, ...all.items].filter(({ name, text = name }) => matches(text, words));
        found = Loaded.from([...new Map(matching.map((result) => [result.href, result])).values()], all);
      }

      const [only, other] = found.items;
      if (only?.name === words && !other && !signal.aborted) location.replace(only.href);
      return found;
    },
    view: (found) => words && [found.items.length > 0 && h("p", { class: "summary" }, `${count(found.items.length, "match", "matches")}.`), table.view(found)],
  };
}

/**
 * Loads everything that can be found, or what has one name.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {string} [name]
 * @returns {Promise<Loaded<Result>>}
 */
export async function loadResults(context, signal, name) {
  const isLed = !context.cluster.isLeaderless;
  const [inventory, keys, sessions, jobs] = await Promise.all([
    loadInventory(context, signal, name),
    optional("Keys", loadKeys(context, name ? [{ key: encode(name), range_end: encode(`${name}\0`) }] : USER_KEYS, signal)),
    name ? new Loaded([]) : optional("Sessions", isLed && loadSessions(context, signal)),
    optional("Jobs", isLed && loadJobs(context, signal, name)),
  ]);

  const { services, elections, locks } = inventory;
  const jobNames = new Set(jobs.items.map((one) => one.name));
  const plainLocks = locks.items.filter((one) => !jobNames.has(one.name));
  const hosts = name ? [] : hostsOf(inventory).items;

  const results = [
    ...hosts.map((one) => ({ kind: "host", name: one.name, href: address("hosts", one.name), detail: conditionState(hostCondition(one)) })),
    ...services.items.flatMap(serviceResults),
    ...elections.items.map((one) => ({ kind: "election", name: one.name, href: address("elections", one.name), detail: leaderState(one), text: `${one.name} ${leaderText(one)}` })),
    ...plainLocks.map((one) => ({ kind: "lock", name: one.name, href: address("locks", one.name), detail: lockState(one), text: `${one.name} ${holderNames(one)}` })),
    ...jobs.items.map((one) => ({ kind: "job", name: one.name, href: address("jobs", one.name), detail: jobResult(one) })),
    ...sessions.items.map(({ id, labels }) => ({ kind: "session", name: hex(id), href: address("sessions", hex(id)), detail: who(labels, hex(id)), text: `${hex(id)} ${who(labels, hex(id))}` })),
    ...keys.items.map((key) => ({ kind: "key", name: legible(key), href: address("keys", legible(key)) })),
  ];
  return Loaded.from(results, services, elections, locks, keys, sessions, jobs);
}

/** @param {any} election */
function leaderText({ term, vacant }) {
  return vacant ? "" : `${leaderOf(term)} ${who(term?.leader?.labels, leaderOf(term))} ${published(term)}`;
}

/**
 * @param {Service} service
 * @returns {Result[]}
 */
function serviceResults(service) {
  const instances = service.instances.map((instance) => {
    const { id, endpoints = [] } = instance.registration;
    const place = h("span", { class: "quiet" }, ` in ${service.name}`, endpoints[0] && ` at ${hostAndPort(endpoints[0])}`);
    const detail = [state(instanceKind(instance), instanceStates(instance).join(", ")), place];
    return { kind: "instance", name: id, href: address("services", service.name, { instance: id }), detail, text: instanceText(instance) };
  });
  return [{ kind: "service", name: service.name, href: address("services", service.name), detail: conditionState(serviceCondition(service)) }, ...instances];
}
