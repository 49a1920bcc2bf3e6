/** The list of services, and one service with its instances. */

import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { History } from "../lib/history.js";
import { below } from "../lib/keys.js";
import { URGENCY, asCommand, chips, empty, facts, labelTexts, link, listed, state, time, unbroken } from "../lib/parts.js";
import { conditionState } from "../lib/problems.js";
import { countsOf, healthBar, hostAndPort, instanceKind, instanceText, loadServices, serviceCondition, serviceOf, servingOf, shares, trafficShare, withReportedServices } from "../lib/registry.js";
import { Table } from "../lib/table.js";
import { byName, count, span } from "../lib/text.js";
import { checkState, instanceActions, instancePage, instanceState, loadChecks } from "./instance.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/registry.js").Service} Service */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Zones that get a bar of their own. */
const ZONES_MAX = 7;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function services(context) {
  const { cluster, permissions, redraw, changed } = context;
  /** @type {Service[]} */
  let known = [];
  let isCut = false;
  /** @type {Table<Service>} */
  const table = new Table(redraw, {
    name: "Services",
    key: ({ name }) => name,
    sortBy: "State",
    hidesEmptyColumns: true,
    filter: { label: "Filter by name, address, label or state", text: (one) => [one.name, serviceCondition(one).text, ...one.instances.map(instanceText)].join(" ") },
    columns: [
      { title: "Service", class: "name", cell: ({ name }) => link("services", name), order: ({ name }) => name },
      { title: "State", class: "bare tight", cell: serviceState, order: (one) => URGENCY[serviceCondition(one).kind] },
      { title: "Instances", class: "bare health", cell: ({ counts }) => instanceSummary(counts), order: ({ total }) => total },
      { title: "Versions", class: "bare", cell: (one) => chips(distinct(one, ({ version }) => version ?? []), 2) },
      { title: "Labels", class: "bare", cell: (one) => chips(distinct(one, ({ labels }) => labelTexts(labels)), 3) },
    ],
  });
  return {
    title: "Services",
    worksWithoutLeader: true,
    follow: (signal) =>
      reload(cluster, signal, permissions.scopes("registry").map((scope) => below("registry", scope)), async () => {
        ({ items: known, isCut } = await loadServices(context, signal));
        changed();
      }),
    view() {
      const shown = withReportedServices(known);
      return [
        shown.length > 0 ? table.view(shown) : empty("No services. ", h("code", {}, "tenure register NAME --port PORT -- COMMAND"), " adds an instance."),
        isCut && h("p", { class: "quiet" }, "There are too many instances to load all. Some services lack their labels and warnings here."),
        asCommand(cluster.address, ["ls", "services"], "/v1/registry/services"),
      ];
    },
  };
}

/** @param {Service} service */
function serviceState(service) {
  return conditionState(serviceCondition(service));
}

/**
 * @param {import("../lib/registry.js").Counts} counts
 * @returns {Child}
 */
export function instanceSummary(counts) {
  const serving = servingOf(counts);
  const total = serving + counts.bad + counts.idle;
  const others = shares(counts).filter(({ kind }) => kind !== "good").map((share) => `, ${share.count} ${share.name}`);
  return [healthBar(counts), h("small", {}, `${serving.toLocaleString("en")} of ${total.toLocaleString("en")} receive traffic`, others)];
}

/**
 * Returns the different values that the instances of a service have.
 *
 * @param {Service} service
 * @param {(registration: any) => string | string[]} valuesOf
 * @returns {string[]}
 */
function distinct({ instances }, valuesOf) {
  return [...new Set(instances.flatMap(({ registration }) => valuesOf(registration)))].sort(byName);
}

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
 */
export function service(context, name) {
  const { cluster, query, changed } = context;
  const id = query.get("instance");
  if (id !== null) return instancePage(context, name, id);

  let known = serviceOf(name, []);
  let isCut = false;
  /** @type {Map<string, any>} */
  let checks = new Map();
  const table = instanceTable(context, "Host", (instance) => checks.get(instance));
  const history = new History(context, name, ["SERVICE"]);
  return {
    title: name,
    worksWithoutLeader: true,
    follow: (signal) =>
      reload(cluster, signal, [below("registry", { name })], async () => {
        const list = await loadServices(context, signal, [{ name }]);
        known = list.items[0] ?? serviceOf(name, []);
        isCut = list.isCut;
        checks = await loadChecks(cluster, name, table.visible(known.instances), signal);
        changed();
        await history.load(signal);
      }),
    view() {
      const { instances, total, serving, protection, policy = {} } = known;
      return [
        h("p", { class: "summary" }, serviceState(known), total > 0 ? ` ${serving.toLocaleString("en")} of ${count(total, "instance")} receive traffic.` : " No instances."),
        protection && protectionNotice(context, known),
        total > 0 && [h("div", { key: "zones", class: "cards" }, zones(known)), table.view(instances)],
        isCut && h("p", { class: "quiet" }, `Only the first ${count(instances.length, "instance")} are loaded.`),
        facts([
          ["Health check", policy.check && checkText(policy.check)],
          ["Default TTL", policy.ttl_s && span(Number(policy.ttl_s))],
          ["Minimum available instances", policy.min_available],
          ["Deregister lost instances after", policy.deregister_after_s && span(Number(policy.deregister_after_s))],
        ]),
        history.view(),
        asCommand(cluster.address, ["show"], "/v1/registry/lookup", { services: { service: name } }, name),
      ];
    },
  };
}

/**
 * Says which instances mass-loss protection keeps and until when, and offers to end it.
 *
 * @param {Context} context
 * @param {Service} service
 * @returns {Child}
 */
function protectionNotice(context, service) {
  const { name, instances, protection } = service;
  const { needed, alive = 0 } = protection;
  const kept = instances.filter(({ stale }) => stale);
  const early = needed && `, or once ${count(needed, "instance is", "instances are")} alive (now ${alive})`;

  return h(
    "div",
    { key: "protection", class: "banner" },
    h("p", {}, `Mass-loss protection is active: ${count(protection.lost, "instance")} of ${protection.instances} stopped responding at `, time(protection.since_unix_ms), "."),
    kept.length > 0 && h("p", {}, "The cause may be a network failure, so it keeps ", listed(kept, instanceLink), "."),
    h("p", {}, "It ends at ", time(protection.until_unix_ms), early, "."),
    context.actions.button("protection", ending(context, name, protection)),
    context.actions.form("protection"),
  );
}

/** @param {any} instance */
function instanceLink({ registration: { service, id } }) {
  return link("services", service, id, { instance: id });
}

/**
 * @param {any} check a policy's health check
 * @returns {string}
 */
function checkText({ http, tcp, grpc, every_s = 10 }) {
  const kind = http !== undefined ? `HTTP ${http}` : tcp ? "TCP" : grpc !== undefined ? `gRPC ${grpc}` : "Check";
  return `${kind.trim()} every ${span(every_s)}`;
}

/**
 * Returns a card for all instances, and one for each zone if there are several.
 *
 * @param {Service} service
 * @returns {Child}
 */
function zones({ instances, counts }) {
  const byZone = [...Map.groupBy(instances, ({ registration }) => registration.zone ?? "No zone")].sort(([one], [other]) => byName(one, other));
  const each = byZone.length > 1 && byZone.length <= ZONES_MAX ? byZone.map(([zone, own]) => ({ title: zone, counts: countsOf(own) })) : [];
  return [{ title: "All instances", counts }, ...each].map(({ title, counts: own }) => {
    const legend = shares(own).map((share) => [state(share.kind, `${share.count.toLocaleString("en")} ${share.name}`), " "]);
    return h("div", { class: "card" }, h("span", { class: "caption" }, title), healthBar(own), h("span", { class: "legend" }, legend));
  });
}

/**
 * @param {Context} context
 * @param {"Host" | "Service"} owner the column in which the instances differ
 * @param {(id: string) => any} [checkOf]
 * @returns {Table<any>}
 */
export function instanceTable(context, owner, checkOf) {
  const { actions, redraw } = context;
  const key = (/** @type {any} */ { registration }) => JSON.stringify([registration.service, registration.id]);
  const ownerOf = (/** @type {any} */ { registration, hosts }) => (owner === "Host" ? (hosts?.[0] ?? "") : registration.service);
  const addresses = (/** @type {any} */ { registration: { endpoints = [] } }) =>
    endpoints.map((/** @type {any} */ one) => h("div", {}, h("code", {}, unbroken(hostAndPort(one))), endpoints.length > 1 && h("span", { class: "quiet" }, ` ${one.name ?? ""}`)));
  const buttons = (/** @type {any} */ one) => instanceActions(context, one).map((action) => actions.button(key(one), action));
  /** @type {<T>(cells: T[]) => T[] | undefined} */
  const ifAny = (cells) => (cells.some(Boolean) ? cells : undefined);

  return new Table(redraw, {
    name: "Instances",
    key,
    sortBy: "State",
    hidesEmptyColumns: true,
    filter: { label: "Filter by id, address, zone, label or state", text: (one) => `${ownerOf(one)} ${instanceText(one)}` },
    below: (one, columns) => actions.row(key(one), columns),
    columns: [
      { title: "Instance", class: "name", cell: instanceLink, order: ({ registration }) => registration.id },
      { title: "State", class: "bare condition", cell: instanceState, order: (one) => URGENCY[instanceKind(one)] },
      { title: "Traffic", class: "number", cell: (one) => [trafficShare(one), one.weight > 0 && one.weight !== 100 && h("small", {}, `weight ${one.weight}`)], order: ({ share }) => share, isDescending: true },
      { title: owner, class: "tight", cell: (one) => ownerOf(one) && link(owner === "Host" ? "hosts" : "services", ownerOf(one)), order: ownerOf },
      { title: "Address", class: "bare tight", cell: (one) => ifAny(addresses(one)), order: ({ registration }) => hostAndPort(registration.endpoints?.[0] ?? {}) },
      { title: "Latest check", cell: ({ registration }) => checkState(checkOf?.(registration.id)) },
      { title: "Zone", class: "tight", cell: ({ registration }) => registration.zone, order: ({ registration }) => registration.zone ?? "" },
      { title: "Version", class: "tight", cell: ({ registration }) => registration.version, order: ({ registration }) => registration.version ?? "" },
      { title: "Labels", class: "bare", cell: ({ registration }) => chips(labelTexts(registration.labels).filter((label) => !label.startsWith("host=")), 2) },
      { title: "Actions", class: "actions", cell: (one) => ifAny(buttons(one)) },
    ],
  });
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} protection
 * @returns {import("../lib/actions.js").Action}
 */
function ending({ cluster, permissions }, service, protection) {
  return {
    label: "End protection",
    isPermitted: permissions.mayOperate(below("registry", { name: service })),
    isDestructive: true,
    says: `Immediately marks the unresponsive instances of ${service} as lost (${count(protection.lost, "instance")} when protection started). They will receive no more traffic.`,
    fields: [{ name: "name", label: `Type ${service} to confirm`, must: service }],
    run: async () => {
      const { ended } = await cluster.call("/v1/registry/end-protection", { service });
      return ended ? "Protection has ended." : "Protection had already ended.";
    },
  };
}
