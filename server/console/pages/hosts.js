/** The list of hosts, and one host with its instances, locks and terms. */

import { REASON } from "../lib/actions.js";
import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { hostCondition, hostsOf, normalizeHost } from "../lib/hosts.js";
import { loadInventory } from "../lib/inventory.js";
import { below } from "../lib/keys.js";
import { Loaded, optional } from "../lib/loaded.js";
import { URGENCY, asCommand, chips, link, listed, section, time, unbroken } from "../lib/parts.js";
import { conditionState } from "../lib/problems.js";
import { countsOf, instanceText, trafficText } from "../lib/registry.js";
import { Table } from "../lib/table.js";
import { ago, count, who } from "../lib/text.js";
import { transfer } from "../lib/transfers.js";
import { leaderState } from "./elections.js";
import { drainChange, instanceRequest } from "./instance.js";
import { instanceSummary, instanceTable } from "./services.js";

/** Omitted instances that the outcome of a drain names. */
const OMISSIONS_MAX = 5;

/** @param {Context} context */
export function hosts(context) {
  const names = (/** @type {{name: string}[]} */ items) => [...new Set(items.map(({ name }) => name))];
  const serviceNames = (/** @type {Host} */ { instances }) => [...new Set(instances.map(({ registration }) => registration.service))];
  const text = (/** @type {Host} */ one) => [one.name, hostCondition(one).text, ...serviceNames(one), ...names([...one.locks, ...one.terms]), ...one.instances.map(instanceText)].join(" ");
  /** @type {Table<Host>} */
  const table = new Table(context.redraw, {
    name: "Hosts",
    key: ({ name }) => name,
    sortBy: "State",
    none: "No instance, lock holder or candidate names a host.",
    hidesEmptyColumns: true,
    filter: { label: "Filter by host, service, lock or state", text },
    columns: [
      { title: "Host", class: "name", cell: ({ name }) => link("hosts", name), order: ({ name }) => name },
      { title: "State", class: "bare tight", cell: (one) => conditionState(hostCondition(one)), order: (one) => URGENCY[hostCondition(one).kind] },
      { title: "Instances", class: "bare health", cell: ({ instances }) => instances.length > 0 && instanceSummary(countsOf(instances)), order: ({ instances }) => instances.length },
      { title: "Services", class: "bare", cell: (one) => chips(serviceNames(one), 3) },
      { title: "Locks", cell: ({ locks }) => chips(names(locks), 2), order: ({ locks }) => locks.length, isDescending: true },
      { title: "Terms", cell: ({ terms }) => chips(names(terms), 2), order: ({ terms }) => terms.length, isDescending: true },
    ],
  });

  return hostsPage(context, "Hosts", ({ isAlias }) => !isAlias, (loaded) => table.view(loaded));
}

/**
 * @param {Context} context
 * @param {string} name
 */
export function host(context, name) {
  const { actions, redraw } = context;
  const instanceList = instanceTable(context, "Service");
  /** @type {Table<Host["locks"][number]>} */
  const lockList = new Table(redraw, {
    name: "Locks",
    key: (one) => `${one.name} ${one.holder.token}`,
    columns: [
      { title: "Lock", class: "name", cell: (one) => link("locks", one.name) },
      { title: "Holder", cell: ({ holder }) => unbroken(who(holder.labels, holder.owner_id)) },
      { title: "Held for", class: "tight", cell: ({ holder }) => ago(holder.since_unix_ms) },
    ],
  });
  /** @type {Table<any>} */
  const termList = new Table(redraw, {
    name: "Terms",
    key: (one) => one.name,
    columns: [
      { title: "Election", class: "name", cell: (one) => link("elections", one.name) },
      { title: "Leader", class: "bare", cell: leaderState },
      { title: "Since", class: "tight", cell: ({ term, vacant }) => time(vacant ? term?.end_unix_ms : term?.start_unix_ms) },
    ],
  });

  /** @type {(known: Host, services: Service[]) => Child} */
  const present = (known, services) => {
    const { instances, locks } = known;
    const terms = [...known.lostTerms, ...known.terms];
    return [
      h("p", { class: "summary" }, conditionState(hostCondition(known)), instances.length > 0 && ` ${trafficText(countsOf(instances))}.`),
      known.drains.map(({ service, reason }) => h("p", {}, `New instances of ${service ?? "all services"} start drained${reason ? `: ${reason}` : "."}`)),
      h("div", { key: "buttons" }, actions.buttons("host", draining(context, known, services), undraining(context, known))),
      actions.form("host"),
      instances.length > 0 && section("Instances", instanceList.view(new Loaded(instances))),
      locks.length > 0 && section("Locks", lockList.view(new Loaded(locks))),
      terms.length > 0 && section("Terms", termList.view(new Loaded(terms))),
    ];
  };
  const none = `No instance, lock holder or candidate is on ${name}.`;
  return hostsPage(context, name, (one) => one.name === normalizeHost(name), (loaded, services) => loaded.view(([known]) => present(known, services), none));
}

/**
 * Returns a page that follows some hosts.
 *
 * @param {Context} context
 * @param {string} title
 * @param {(host: Host) => boolean} isShown
 * @param {(hosts: Loaded<Host>, services: Service[]) => Child} view
 * @returns {Page<{shown: Loaded<Host>, services: Service[]}>}
 */
function hostsPage(context, title, isShown, view) {
  const { cluster, permissions } = context;
  return {
    title,
    worksWithoutLeader: true,
    watches: permissions.ranges("registry"),
    async load(signal) {
      const inventory = await loadInventory(context, signal);
      const services = inventory.services.items;
      const all = hostsOf(inventory, await optional("Kept drains", !cluster.isLeaderless && loadDrains(context, services, signal)));
      return { shown: Loaded.from(all.items.filter(isShown), all), services };
    },
    view: ({ shown, services }) => [view(shown, services), asCommand(cluster.address, ["ls"], "/v1/registry/lookup")],
  };
}

/**
 * Returns the kept drains that the user may read.
 *
 * @param {Context} context
 * @param {Service[]} services
 * @param {AbortSignal} signal
 */
async function loadDrains({ cluster, permissions }, services, signal) {
  const affected = services.filter(({ instances }) => instances.some(({ drain }) => drain?.host));
  const names = permissions.allow("READ", below("registry")) ? [""] : affected.map(({ name }) => name);
  const responses = await Promise.all(names.map((service) => cluster.call("/v1/registry/host-drains", { service }, signal)));
  return new Loaded(responses.flatMap(({ drains = [] }) => drains));
}

/**
 * Returns the registered instances that the user may change.
 *
 * @param {Context} context
 * @param {Host} host
 */
function writable({ permissions }, { instances }) {
  return instances.filter(({ registration, absent }) => !absent && permissions.allow("WRITE", below("registry", { name: registration.service })));
}

/** @type {(context: Context, host: Host) => Child} */
function limits({ cluster, permissions }, { isWhole }) {
  if (!permissions.isRoot) return ` Only services and elections that ${cluster.user} may write are affected.`;
  return !isWhole && ' Only what this page has loaded is affected; "tenure drain --host" finds everything.';
}

/**
 * Returns whether an election is known to have no eligible candidate outside a host.
 *
 * @param {{placements?: any[]}} election
 * @param {string[]} hostNames
 */
function standsOnlyOn({ placements }, hostNames) {
  return placements?.every(({ leads, ineligible, hosts: names = [] }) => leads || ineligible || hostNames.some((name) => names.includes(name)));
}

/**
 * @param {Context} context
 * @param {Host} host
 * @param {Service[]} services
 * @returns {Action}
 */
function draining(context, host, services) {
  // A drain that is not persistent ends with the process, so it is replaced.
  const undrained = new Set(writable(context, host).filter(({ drain }) => !drain?.persistent));
  const emptied = services.filter((service) => service.routable > 0 && service.instances.every((one) => !one.routable || undrained.has(one)));
  const movable = new Map([...host.elections].filter(([name]) => context.permissions.allow("WRITE", below("election", { name }))));
  const terms = host.terms.filter(({ name }) => movable.has(name));
  const { leaving = [], staying = [] } = Object.groupBy(terms, (one) => (standsOnlyOn(one, movable.get(one.name) ?? []) ? "staying" : "leaving"));
  const nameList = (/** @type {any[]} */ elections) => listed(elections, ({ name }) => name);
  return {
    label: "Drain host",
    isPermitted: undrained.size + terms.length > 0,
    seen: [[...undrained].map(instanceRequest), ...[leaving, staying, emptied].map((group) => group.map(({ name }) => name))],
    says: [
      `${count(undrained.size, "instance")} on ${host.name} will receive no new traffic, with 5 minutes to finish in-flight work. Locks stay.`,
      leaving.length > 0 && [" Leadership of ", nameList(leaving), " will pass to another host, if a candidate there can take over."],
      staying.length > 0 && h("strong", {}, " Leadership of ", nameList(staying), " stays, because no other host has an eligible candidate."),
      limits(context, host),
      emptied.length > 0 && h("strong", {}, ` No other host serves ${emptied.map((service) => service.name).join(", ")}.`),
    ],
    fields: [REASON],
    run: (attempt) => changeHost(attempt, "Started the drain of", [...undrained], drainChange(attempt.reason), movable),
  };
}

/**
 * @param {Context} context
 * @param {Host} host
 * @returns {Action}
 */
function undraining(context, host) {
  const { permissions } = context;
  const { own = [], drained = [] } = Object.groupBy(writable(context, host), ({ drain }) => (drain?.own ? "own" : drain ? "drained" : "serving"));
  const kept = host.drains.filter(({ service }) => (service ? permissions.allow("WRITE", below("registry", { name: service })) : permissions.mayOperate(below("registry"))));
  return {
    label: "End host drain",
    isPermitted: drained.length + kept.length > 0,
    seen: [drained.map(instanceRequest), kept],
    says: [
      `${count(drained.length, "instance")} on ${host.name} will receive traffic again once healthy.`,
      kept.length > 0 && " So will new ones.",
      own.length > 0 && [" These were drained by their ID, and stay drained: ", listed(own, nameOf), "."],
      limits(context, host),
    ],
    run: async (attempt) => {
      for (const condition of kept) {
        const { changed } = await attempt.call("/v1/registry/set-host-drain", { host: condition.host, service: condition.service, undrain: true, condition });
        if (changed) throw new Error(`The kept drain of ${condition.host} has changed, so it stays, and so do the drains of the instances.`);
      }
      const result = await changeHost(attempt, "Ended the drain of", drained, { undrain: true }, new Map());
      return own.length > 0 ? `${result} ${count(own.length, "other stays", "others stay")} drained.` : result;
    },
  };
}

/** @param {any} instance */
function nameOf({ registration: { service, id } }) {
  return `${id} of ${service}`;
}

/**
 * Changes each instance that is still as the reader saw it, moves the host's leaders, and checks its other elections.
 * Words the outcome, and throws it if an instance or an election was left out.
 *
 * @param {Attempt} attempt
 * @param {string} verb
 * @param {any[]} instances
 * @param {object} change
 * @param {Host["elections"]} elections
 */
async function changeHost(attempt, verb, instances, change, elections) {
  const omissions = [];
  for (const one of instances) {
    const { outcome, instance } = await attempt.call("/v1/registry/set-instance", { ...instanceRequest(one), ...change, for_host: true });
    if (outcome === "MIN_AVAILABLE") omissions.push(`${one.registration.service} needs ${one.registration.id} for its minimum.`);
    else if (outcome !== "SET" || instance?.drain?.own) omissions.push(`${nameOf(one)} has left or restarted, or its drain has changed.`);
  }

  const moved = [];
  const stuck = [];
  for (const [name, hostNames] of elections) {
    try {
      const leader = await transfer(attempt, { name, leave_hosts: hostNames });
      if (leader) moved.push(`${leader} is the leader of ${name}.`);
    } catch (error) {
      if (!(error instanceof Error) || attempt.signal.aborted || (error instanceof Failure && error.kind !== "refused")) throw error;
      stuck.push(`${name} still depends on this host. ${error.message}`);
    }
  }

  const details = [moved, omissions, stuck].flatMap((sentences) => sentences.slice(0, OMISSIONS_MAX));
  const result = [`${verb} ${instances.length - omissions.length} of ${count(instances.length, "instance")}.`, ...details].join(" ");
  if (omissions.length + stuck.length > 0) throw new Error(result);
  return result;
}
