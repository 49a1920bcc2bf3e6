/** The list of services, and one service with its instances. */

import { requireUnchanged } from "../lib/actions.js";
import { bar } from "../lib/charts.js";
import { h } from "../lib/dom.js";
import { History } from "../lib/history.js";
import { below } from "../lib/keys.js";
import { Loaded } from "../lib/loaded.js";
import { URGENCY, asCommand, chips, facts, labelTexts, link, listed, state, time } from "../lib/parts.js";
import { conditionState } from "../lib/problems.js";
import { parameter } from "../lib/query.js";
import { countsOf, hostAndPort, instanceKind, instanceText, loadServices, serviceCondition, shares, totalOf, trafficShare, trafficText } from "../lib/registry.js";
import { Table } from "../lib/table.js";
import { byName, count, span } from "../lib/text.js";
import { addresses, checkState, instanceActions, instancePage, instanceState, loadChecks } from "./instance.js";

/** Zones that get a bar of their own. */
const ZONES_MAX = 7;

/**
 * @param {Context} context
 * @returns {Page<Loaded<Service>>}
 */
export function services(context) {
  const { cluster, permissions, redraw } = context;
  /** @type {Table<Service>} */
  const table = new Table(redraw, {
    name: "Services",
    key: ({ name }) => name,
    none: ["No services. ", h("code", {}, "tenure register NAME --port PORT -- COMMAND"), " adds an instance."],
    sortBy: "State",
    hidesEmptyColumns: true,
    filter: { label: "Filter by name, address, label or state", text: (one) => [one.name, serviceCondition(one).text, ...one.instances.map(instanceText)].join(" ") },
    columns: [
      { title: "Service", class: "name", cell: ({ name }) => link("services", name), order: ({ name }) => name },
      { title: "State", class: "bare tight", cell: (one) => conditionState(serviceCondition(one)), order: (one) => URGENCY[serviceCondition(one).kind] },
      { title: "Instances", class: "bare health", cell: ({ counts }) => instanceSummary(counts), order: ({ counts }) => totalOf(counts) },
      { title: "Versions", class: "bare", cell: (one) => chips(distinct(one, ({ version }) => version ?? []), 2) },
      { title: "Labels", class: "bare", cell: (one) => chips(distinct(one, ({ labels }) => labelTexts(labels)), 3) },
    ],
  });
  return {
    title: "Services",
    worksWithoutLeader: true,
    watches: permissions.ranges("registry"),
    load: (signal) => loadServices(context, signal),
    view: (loaded) => [table.view(loaded), asCommand(cluster.address, ["ls", "services"], "/v1/registry/services")],
  };
}

/**
 * @param {import("../lib/registry.js").Counts} counts
 * @returns {Child}
 */
export function instanceSummary(counts) {
  const others = shares(counts).filter(({ kind }) => kind !== "good").map((share) => `, ${share.count} ${share.name}`);
  return [bar(shares(counts)), h("small", {}, trafficText(counts).replace(/ instances?/u, ""), others)];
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
 * @returns {Page<any>}
 */
export function service(context, name) {
  const { cluster } = context;
  const id = parameter("instance");
  if (id) return instancePage(context, name, id);

  /** @type {Map<string, any>} */
  let checks = new Map();
  const table = instanceTable(context, "Host", (instance) => checks.get(instance));
  const history = new History(context, name, ["SERVICE"]);
  return {
    title: name,
    worksWithoutLeader: true,
    watches: [below("registry", { name })],
    async load(signal) {
      const [loaded] = await Promise.all([loadServices(context, signal, name), history.load(signal)]);
      const [known = { name, instances: [], counts: countsOf([]) }] = loaded.items;
      checks = await loadChecks(cluster, name, table.visible(known.instances), signal);
      return { known, instances: Loaded.from(known.instances, loaded) };
    },
    view({ known, instances }) {
      const { counts, protection, policy = {} } = known;
      return [
        h("p", { class: "summary" }, conditionState(serviceCondition(known)), totalOf(counts) > 0 && ` ${trafficText(counts)}.`),
        protection && protectionNotice(context, known),
        totalOf(counts) > 0 && h("div", { key: "zones", class: "cards" }, zones(known)),
        table.view(instances),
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
    h("p", {}, `Mass-loss protection is active: ${count(protection.lost, "instance")} of ${protection.instances ?? instances.length} stopped responding at `, time(protection.since_unix_ms), "."),
    kept.length > 0 && h("p", {}, "The cause may be a network failure, so it keeps ", listed(kept, instanceLink), "."),
    h("p", {}, "It ends at ", time(protection.until_unix_ms), early, "."),
    context.actions.buttons("protection", ending(context, name, protection)),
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
    return h("div", { class: "card" }, h("span", { class: "caption" }, title), bar(shares(own)), h("span", { class: "legend" }, legend));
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

  return new Table(redraw, {
    name: "Instances",
    none: "No instances.",
    key,
    sortBy: "State",
    hidesEmptyColumns: true,
    filter: { label: "Filter by id, address, zone, label or state", text: (one) => `${ownerOf(one)} ${instanceText(one)}` },
    below: (one) => actions.form(key(one)),
    columns: [
      { title: "Instance", class: "name", cell: instanceLink, order: ({ registration }) => registration.id },
      { title: "State", class: "bare condition", cell: instanceState, order: (one) => URGENCY[instanceKind(one)] },
      { title: "Traffic", class: "number", cell: (one) => [trafficShare(one), one.weight > 0 && one.weight !== 100 && h("small", {}, `weight ${one.weight}`)], order: ({ share }) => share, isDescending: true },
      { title: owner, class: "tight", cell: (one) => ownerOf(one) && link(owner === "Host" ? "hosts" : "services", ownerOf(one)), order: ownerOf },
      { title: "Address", class: "bare tight", cell: addresses, order: ({ registration }) => hostAndPort(registration.endpoints?.[0] ?? {}) },
      { title: "Latest check", cell: ({ registration }) => checkState(checkOf?.(registration.id)) },
      { title: "Zone", class: "tight", cell: ({ registration }) => registration.zone, order: ({ registration }) => registration.zone ?? "" },
      { title: "Version", class: "tight", cell: ({ registration }) => registration.version, order: ({ registration }) => registration.version ?? "" },
      { title: "Labels", class: "bare", cell: ({ registration }) => chips(labelTexts(registration.labels).filter((label) => !label.startsWith("host=")), 2) },
      { title: "Actions", class: "actions", cell: (one) => actions.buttons(key(one), ...instanceActions(context, one)) },
    ],
  });
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} protection
 * @returns {Action}
 */
function ending({ permissions }, service, protection) {
  return {
    label: "End protection",
    isPermitted: permissions.mayOperate(below("registry", { name: service })),
    isDestructive: true,
    seen: [protection.since_unix_ms, protection.lost],
    says: `Immediately marks the unresponsive instances of ${service} as lost (${count(protection.lost, "instance")} when protection started). They will receive no more traffic.`,
    fields: [{ name: "name", label: `Type ${service} to confirm`, must: service }],
    run: async ({ call }) => {
      requireUnchanged((await call("/v1/registry/end-protection", { service })).ended);
      return "Protection has ended.";
    },
  };
}
