/** Searches all names that the user may read. The field at the top and `tenure ui NAME` lead here. */

import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { hostsOf } from "../lib/hosts.js";
import { USER_KEYS, encode, legible, shown } from "../lib/keys.js";
import { loadElections, loadKeys, loadLocks, loadSessions } from "../lib/lists.js";
import { address, empty, state, unbroken } from "../lib/parts.js";
import { hostAndPort, instanceKind, instanceStates, instanceText, loadServices, serviceCondition } from "../lib/registry.js";
import { KINDS } from "../lib/search.js";
import { Table } from "../lib/table.js";
import { count, hex, matches, who } from "../lib/text.js";
import { leaderState, published } from "./elections.js";
import { hostState } from "./hosts.js";
import { jobResult, loadJobs } from "./jobs.js";
import { holderNames, lockState } from "./locks.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */
/** @typedef {import("../lib/search.js").Result} Result */

/**
 * Opens what has exactly this name. If nothing or several things have it, shows all matches.
 *
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
 */
export function find(context, name) {
  return searching(context, name, true);
}

/**
 * Shows everything that contains the words, or opens it if it is the only match and has exactly this name.
 *
 * @param {Context} context
 * @param {string} words
 * @returns {Page}
 */
export function search(context, words) {
  return searching(context, words, false);
}

/**
 * @param {Context} context
 * @param {string} words
 * @param {boolean} prefersExact whether one exact match is opened although there may be partial ones
 * @returns {Page}
 */
function searching(context, words, prefersExact) {
  /** @type {Result[]} */
  let results = [];
  let isCut = false;
  /** @type {Table<Result>} */
  const table = new Table(context.redraw, {
    name: "Results",
    key: ({ href }) => href,
    sortBy: "Kind",
    columns: [
      { title: "Name", class: "name", cell: ({ name, href }) => h("a", { href }, unbroken(name)), order: ({ name }) => name },
      { title: "Kind", cell: ({ kind }) => kind, order: ({ kind }) => KINDS.indexOf(kind) },
      { title: "State", class: "wide", cell: ({ detail }) => detail },
    ],
  });
  return {
    title: words ? `Search for “${words}”` : "Page not found",
    worksWithoutLeader: true,
    async follow(signal) {
      // The lists are limited and can be slow, so the exact name is looked up first.
      const exact = words && !context.cluster.isLeaderless ? (await loadResults(context, signal, words)).results : [];
      results = exact.filter(({ kind }) => kind !== "instance");

      if (words && !(prefersExact && results.length === 1)) {
        const all = await loadResults(context, signal);
        const matching = [...results, ...all.results].filter(({ name, text = name }) => matches(text, words));
        results = [...new Map(matching.map((result) => [result.href, result])).values()];
        isCut = all.isCut;
      }
      context.changed();

      const [only, other] = results;
      if (only?.name === words && !other && !signal.aborted) location.replace(only.href);
      await new Promise((resolve) => signal.addEventListener("abort", resolve));
    },
    view: () => [
      results.length > 0
        ? [h("p", { class: "summary" }, `${count(results.length, "match", "matches")}.`), table.view(results)]
        : words && empty("No service, host, instance, election, lock, job, session or key matches. Free locks and the values of keys are not searched."),
      isCut && h("p", { class: "quiet" }, "There are too many names to search all. A complete name is always found."),
      context.cluster.isLeaderless && h("p", { class: "quiet" }, "Locks, elections and sessions cannot be searched without a leader."),
    ],
  };
}

/**
 * Loads everything that can be found, or what has one name.
 *
 * @param {Context} context
 * @param {AbortSignal} signal
 * @param {string} [name]
 * @returns {Promise<{results: Result[], isCut: boolean}>}
 */
export async function loadResults(context, signal, name) {
  const scopes = name ? [{ name }] : undefined;
  const none = { items: [], isCut: false };
  // The user may lack the permission for a kind, and a name may be too long for it.
  const skipped = (/** @type {unknown} */ error) => {
    if (error instanceof Failure && (error.kind === "denied" || (name && error.kind === "refused"))) return none;
    throw error;
  };
  const isLed = !context.cluster.isLeaderless;
  const lists = await Promise.all([
    loadServices(context, signal, scopes).catch(skipped),
    isLed ? loadElections(context, signal, scopes).catch(skipped) : none,
    isLed ? loadLocks(context, signal, scopes).catch(skipped) : none,
    loadKeys(context, name ? [{ key: encode(name), range_end: encode(`${name}\0`) }] : USER_KEYS, signal).catch(skipped),
    isLed && !name ? loadSessions(context, signal).catch(skipped) : none,
  ]);

  const [services, elections, locks, keys, sessions] = lists;
  const jobs = isLed ? await loadJobs(context, signal, name) : none;
  const jobNames = new Set(jobs.items.map((one) => one.name));
  const plainLocks = locks.items.filter((one) => !jobNames.has(one.name));
  const hosts = name ? [] : hostsOf({ services: services.items, elections: elections.items, locks: locks.items });

  const results = [
    ...hosts.map((one) => ({ kind: "host", name: one.name, href: address("hosts", one.name), detail: hostState(one) })),
    ...services.items.flatMap(serviceResults),
    ...elections.items.map((one) => ({ kind: "election", name: one.name, href: address("elections", one.name), detail: leaderState(one), text: `${one.name} ${leaderText(one)}` })),
    ...plainLocks.map((one) => ({ kind: "lock", name: one.name, href: address("locks", one.name), detail: lockState(one), text: `${one.name} ${holderNames(one)}` })),
    ...jobs.items.map((one) => ({ kind: "job", name: one.name, href: address("jobs", one.name), detail: jobResult(one) })),
    ...sessions.items.map(({ id, labels }) => ({ kind: "session", name: hex(id), href: address("sessions", hex(id)), detail: who(labels, ""), text: `${hex(id)} ${who(labels, "")}` })),
    ...keys.items.map((key) => ({ kind: "key", name: legible(key), href: address("keys", shown(key)) })),
  ];
  return { results, isCut: [...lists, jobs].some(({ isCut }) => isCut) };
}

/** @param {any} election */
function leaderText({ term, vacant }) {
  return vacant ? "" : `${term.leader?.id} ${who(term.leader?.labels, "")} ${published(term)}`;
}

/**
 * @param {import("../lib/registry.js").Service} service
 * @returns {Result[]}
 */
function serviceResults(service) {
  const { kind, text } = serviceCondition(service);
  const instances = service.instances.map((instance) => {
    const { id, endpoints = [] } = instance.registration;
    const place = h("span", { class: "quiet" }, ` in ${service.name}`, endpoints[0] && ` at ${hostAndPort(endpoints[0])}`);
    const detail = [state(instanceKind(instance), instanceStates(instance).join(", ")), place];
    return { kind: "instance", name: id, href: address("services", service.name, { instance: id }), detail, text: instanceText(instance) };
  });
  return [{ kind: "service", name: service.name, href: address("services", service.name), detail: state(kind, text) }, ...instances];
}
