/** The list of hosts, and one host with its instances, locks and terms. */

import { REASON } from "../lib/actions.js";
import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { hostCondition, hostsOf, normalizeHost, serviceNames } from "../lib/hosts.js";
import { loadInventory } from "../lib/inventory.js";
import { below } from "../lib/keys.js";
import { URGENCY, asCommand, chips, empty, link, listed, section, time, unbroken } from "../lib/parts.js";
import { conditionState } from "../lib/problems.js";
import { countsOf, instanceText, loadServices } from "../lib/registry.js";
import { Table } from "../lib/table.js";
import { ago, count, who } from "../lib/text.js";
import { transfer, transferRequest } from "../lib/transfers.js";
import { leaderState } from "./elections.js";
import { drainChange, setInstance } from "./instance.js";
import { instanceSummary, instanceTable } from "./services.js";

/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/hosts.js").Host} Host */
/** @typedef {import("../lib/inventory.js").Inventory} Inventory */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Omitted instances that the outcome of a drain names. */
const OMISSIONS_MAX = 5;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function hosts(context) {
  const names = (/** @type {{name: string}[]} */ items) => [...new Set(items.map(({ name }) => name))];
  const text = (/** @type {Host} */ one) => [one.name, hostCondition(one).text, ...serviceNames(one), ...names([...one.locks, ...one.terms]), ...one.instances.map(instanceText)].join(" ");
  /** @type {Table<Host>} */
  const table = new Table(context.redraw, {
    name: "Hosts",
    key: ({ name }) => name,
    sortBy: "State",
    hidesEmptyColumns: true,
    filter: { label: "Filter by host, service, lock or state", text },
    columns: [
      { title: "Host", class: "name", cell: ({ name }) => link("hosts", name), order: ({ name }) => name },
      { title: "State", class: "bare tight", cell: hostState, order: (one) => URGENCY[hostCondition(one).kind] },
      { title: "Instances", class: "bare health", cell: ({ instances }) => instances.length > 0 && instanceSummary(countsOf(instances)), order: ({ instances }) => instances.length },
      { title: "Services", class: "bare", cell: (one) => chips(serviceNames(one), 3) },
      { title: "Locks", cell: ({ locks }) => chips(names(locks), 2), order: ({ locks }) => locks.length, isDescending: true },
      { title: "Terms", cell: ({ terms }) => chips(names(terms), 2), order: ({ terms }) => terms.length, isDescending: true },
    ],
  });

  const view = (/** @type {Host[]} */ known) => (known.length > 0 ? table.view(known) : empty("No instance, lock holder or candidate names a host."));
  return hostsPage(context, "Hosts", ({ isAlias }) => !isAlias, view);
}

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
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
      { title: "Since", class: "tight", cell: ({ term, vacant }) => time(vacant ? term.end_unix_ms : term.start_unix_ms) },
    ],
  });

  const normalized = normalizeHost(name);
  return hostsPage(context, name, (one) => one.name === normalized, ([known], inventory) => {
    if (!known) return empty(`No instance, lock holder or candidate is on ${name}.`);

    const { instances, locks } = known;
    const terms = [...known.lostTerms, ...known.terms];
    const serving = instances.filter(({ share }) => share > 0).length;
    return [
      h("p", { class: "summary" }, hostState(known), instances.length > 0 && ` ${serving} of ${count(instances.length, "instance")} receive traffic.`),
      known.drains.map(({ service, reason }) => h("p", {}, `New instances of ${service ?? "all services"} start drained${reason ? `: ${reason}` : "."}`)),
      h("div", { key: "buttons" }, hostActions(context, known, inventory).map((action) => actions.button("host", action))),
      actions.form("host"),
      instances.length > 0 && section("Instances", instanceList.view(instances)),
      locks.length > 0 && section("Locks", lockList.view(locks)),
      terms.length > 0 && section("Terms", termList.view(terms)),
    ];
  });
}

/**
 * Returns a page that follows some hosts, and says what it cannot show.
 *
 * @param {Context} context
 * @param {string} title
 * @param {(host: Host) => boolean} isShown
 * @param {(hosts: Host[], inventory: Inventory) => Child} view
 * @returns {Page}
 */
function hostsPage(context, title, isShown, view) {
  const { cluster, permissions, changed } = context;
  /** @type {Inventory} */
  let inventory = {};
  /** @type {Host[]} */
  let known = [];
  return {
    title,
    worksWithoutLeader: true,
    follow: (signal) =>
      reload(cluster, signal, permissions.scopes("registry").map((scope) => below("registry", scope)), async () => {
        inventory = await loadInventory(context, signal);
        known = hostsOf({ ...inventory, drains: await loadDrains(context, inventory, signal) }).filter(isShown);
        changed();
      }),
    view: () => [
      view(known, inventory),
      cluster.isLeaderless && h("p", { class: "quiet" }, "Locks and terms cannot be shown without a leader."),
      inventory.isCut && h("p", { class: "quiet" }, 'There is too much to load all. Run "tenure drain --host" to drain a host.'),
      asCommand(cluster.address, ["ls"], "/v1/registry/lookup"),
    ],
  };
}

/**
 * Returns the kept drains that the user may read.
 *
 * @param {Context} context
 * @param {Inventory} inventory
 * @param {AbortSignal} signal
 * @returns {Promise<any[]>}
 */
async function loadDrains({ cluster, permissions }, { services }, signal) {
  if (cluster.isLeaderless || !services) return [];

  const affected = services.filter(({ instances }) => instances.some(({ drain }) => drain?.host));
  const names = permissions.allow("READ", below("registry")) ? [""] : affected.map(({ name }) => name);
  try {
    const responses = await Promise.all(names.map((service) => cluster.call("/v1/registry/host-drains", { service }, signal)));
    return responses.flatMap(({ drains = [] }) => drains);
  } catch (error) {
    if (error instanceof Failure && error.kind === "refused") return [];
    throw error;
  }
}

/** @param {Host} host */
export function hostState(host) {
  return conditionState(hostCondition(host));
}

/**
 * @param {Context} context
 * @param {Host} host
 * @param {Inventory} inventory
 * @returns {Action[]}
 */
function hostActions(context, { name, instances, drains, terms, elections }, { services = [], isCut }) {
  const { cluster, permissions } = context;
  if (isCut) return [];

  // A drain that is not persistent ends with the process, so it is replaced.
  const writable = instances.filter(({ registration, absent }) => !absent && permissions.allow("WRITE", below("registry", { name: registration.service })));
  const undrained = new Set(writable.filter(({ drain }) => !drain?.persistent));
  const drained = writable.filter(({ drain }) => drain && !drain.own);
  const own = writable.filter(({ drain }) => drain?.own);
  const kept = drains.filter(({ service }) => (service ? permissions.allow("WRITE", below("registry", { name: service })) : permissions.mayOperate(below("registry"))));
  const emptied = services.filter((service) => service.routable > 0 && service.instances.every((one) => !one.routable || undrained.has(one)));
  const movable = [...elections].filter(([election]) => permissions.allow("WRITE", below("election", { name: election })));
  const moves = movable.map(([election, names]) => /** @type {const} */ ([election, transferRequest(cluster, { name: election, leave_hosts: names })]));
  const limited = !permissions.isRoot && ` Only services and elections that ${cluster.user} may write are affected.`;

  return [
    {
      label: "Drain host",
      isPermitted: undrained.size > 0 || terms.some((one) => movable.some(([election]) => election === one.name)),
      says: [
        `${count(undrained.size, "instance")} on ${name} will receive no new traffic, with 5 minutes to finish in-flight work. Locks stay.`,
        terms.length > 0 && [" Leadership of ", listed(terms, (one) => one.name), " will pass to other candidates."],
        limited,
        emptied.length > 0 && h("strong", {}, ` No other host serves ${emptied.map((service) => service.name).join(", ")}.`),
      ],
      fields: [REASON],
      run: async ({ reason }) => {
        const refusals = await changeAll(cluster, [...undrained], drainChange(reason));
        const shown = new Set([...undrained].map(nameOf));
        const { items } = await loadServices(context, AbortSignal.any([]));
        const others = items.flatMap((service) => service.instances).filter((one) => one.hosts?.includes(name) && !one.drain && !one.absent && !shown.has(nameOf(one)));
        const { moved, stuck } = await moveAll(cluster, moves);
        const omissions = [...refusals, ...others.map((one) => `${nameOf(one)} was not in the form, and is not drained.`)];
        return outcome("Drained", undrained.size + others.length, omissions, moved, stuck);
      },
    },
    {
      label: "End host drain",
      isPermitted: drained.length + kept.length > 0,
      says: [
        `${count(drained.length, "instance")} on ${name} will receive traffic again once healthy.`,
        kept.length > 0 && " So will new ones.",
        own.length > 0 && [" These were drained by their ID, and stay drained: ", listed(own, nameOf), "."],
        limited,
      ],
      run: async () => {
        for (const one of kept) await cluster.call("/v1/registry/set-host-drain", { host: one.host, service: one.service, undrain: true });
        const result = outcome("Ended the drain of", drained.length, await changeAll(cluster, drained, { undrain: true }));
        return own.length > 0 ? `${result} ${count(own.length, "other stays", "others stay")} drained.` : result;
      },
    },
  ];
}

/** @param {any} instance */
function nameOf({ registration: { service, id } }) {
  return `${id} of ${service}`;
}

/**
 * Changes each instance that is still as the reader saw it, and returns a sentence about each of the others.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {any[]} instances
 * @param {object} change
 * @returns {Promise<string[]>}
 */
async function changeAll(cluster, instances, change) {
  const refusals = [];
  for (const one of instances) {
    const { outcome, instance } = await setInstance(cluster, one, { ...change, for_host: true });
    if (outcome === "MIN_AVAILABLE") refusals.push(`${one.registration.service} needs ${one.registration.id} for its minimum.`);
    else if (outcome !== "SET" || instance?.drain?.own) refusals.push(`${nameOf(one)} has left or restarted, or its drain has changed.`);
  }
  return refusals;
}

/**
 * Moves a host's leaders, and checks its other elections. Returns a sentence about each move and each failure.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {(readonly [string, object])[]} moves the elections with their requests
 * @returns {Promise<{moved: string[], stuck: string[]}>}
 */
async function moveAll(cluster, moves) {
  const moved = [];
  const stuck = [];
  for (const [name, request] of moves) {
    try {
      const leader = await transfer(cluster, request);
      if (leader) moved.push(`${leader} is the leader of ${name}.`);
    } catch (error) {
      if (!(error instanceof Error) || (error instanceof Failure && error.kind !== "refused")) throw error;
      stuck.push(`${name} still depends on this host. ${error.message}`);
    }
  }
  return { moved, stuck };
}

/**
 * Words the outcome of a change of a host. Throws it if an instance or an election was left out.
 *
 * @param {string} verb
 * @param {number} total
 * @param {string[]} omissions about instances
 * @param {string[]} moved
 * @param {string[]} stuck about elections
 */
function outcome(verb, total, omissions, moved = [], stuck = []) {
  const result = [`${verb} ${total - omissions.length} of ${count(total, "instance")}.`, ...moved.slice(0, OMISSIONS_MAX)].join(" ");
  if (omissions.length + stuck.length > 0) throw new Error([result, ...omissions.slice(0, OMISSIONS_MAX), ...stuck.slice(0, OMISSIONS_MAX)].join(" "));
  return result;
}
