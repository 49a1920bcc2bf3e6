/** The list of services, and one service with its instances. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload, sleep } from "../lib/follow.js";
import { below } from "../lib/keys.js";
import { Excerpt, asCommand, facts, link, state, table } from "../lib/parts.js";
import { ago, clock, count, span, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Services in one answer, and answers that the list loads at most. */
const PAGE = 1_000;
const PAGES_MAX = 10;

/**
 * Loads the services, as far as the page shows them.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {AbortSignal} signal
 * @returns {Promise<any[]>}
 */
export async function loadServices(cluster, signal) {
  /** @type {any[]} */
  const all = [];
  for (let page = 0; page < PAGES_MAX; page++) {
    const request = { limit: PAGE, after: all.at(-1)?.name ?? "" };
    const { services = [], more } = await cluster.call("/v1/registry/services", request, signal);
    all.push(...services);
    if (!more) break;
  }
  return all;
}

/**
 * @param {Context} context
 * @returns {Page}
 */
export function services({ cluster, redraw, changed }) {
  const excerpt = new Excerpt(redraw);
  /** @type {any[]} */
  let known = [];
  return {
    title: "Services",
    follow: (signal) =>
      reload(cluster, signal, [below("registry")], async () => {
        known = await loadServices(cluster, signal);
        changed();
      }),
    view() {
      const rows = excerpt.of(known, (service) => service.name).map((service) =>
        h(
          "tr",
          { key: service.name },
          h("th", { scope: "row" }, link("services", service.name)),
          h("td", {}, condition(service)),
          h("td", { class: "number" }, service.instances ?? 0),
          h("td", { class: "extra number" }, service.lost ?? 0),
        ),
      );
      const none = h("p", {}, "No service is registered. ", h("code", {}, "tenure register NAME --port PORT -- COMMAND"), " adds an instance.");
      return [
        known.length > 0 ? [excerpt.search("Find a service"), table("Services", ["Service", "State", "Instances", "+Lost"], rows)] : none,
        excerpt.more(),
        asCommand(cluster.address, ["ls", "services"], "/v1/registry/services"),
      ];
    },
  };
}

/**
 * @param {any} service
 * @returns {Child}
 */
export function condition({ instances = 0, routable = 0, protection }) {
  const text = `${routable.toLocaleString("en")} of ${instances.toLocaleString("en")} receive traffic`;
  if (protection) return state("doubtful", `${text}; protected`);
  if (routable === 0) return state(instances === 0 ? "idle" : "bad", text);
  return state(routable < instances ? "doubtful" : "good", text);
}

/** Time within which changes are sent together, in milliseconds. */
const TOGETHER = 500;
/** Time between two looks at the latest health checks, in milliseconds. */
const CHECKS_EVERY = 5_000;
/** Instances whose checks are asked for at a time. */
const CHECKS_MAX = 10_000;

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
 */
export function service(context, name) {
  const { cluster, actions, redraw, changed } = context;
  const excerpt = new Excerpt(redraw);
  /** @type {Map<string, any>} */
  let known = new Map();
  /** @type {any} */
  let about = {};
  /** @type {Map<string, any>} */
  let checks = new Map();
  const shown = () => {
    const all = [...known.values()].sort((one, other) => (one.registration.id < other.registration.id ? -1 : 1));
    return excerpt.of(all, (one) => `${one.registration.id} ${one.registration.zone ?? ""} ${one.registration.version ?? ""} ${states(one).join(" ")}`);
  };
  /**
   * Looks at the latest health checks of the remote instances that are shown. If that fails, the page goes on without.
   *
   * @param {AbortSignal} signal
   */
  const followChecks = async (signal) => {
    while (!signal.aborted) {
      const ids = shown().filter(({ registration }) => registration.remote).map(({ registration }) => registration.id);
      if (ids.length > 0) {
        const request = { service: name, ids: ids.slice(0, CHECKS_MAX) };
        const told = await cluster.call("/v1/registry/checks", request, signal).catch(() => undefined);
        if (told) {
          checks = new Map((told.checks ?? []).map((/** @type {any} */ check) => [check.id, check]));
          changed();
        }
      }
      await sleep(known.size > 0 ? CHECKS_EVERY : TOGETHER, signal);
    }
  };
  /** @param {AbortSignal} signal */
  const followInstances = async (signal) => {
    /** @type {Map<string, any>} */
    let next = new Map();
    const request = { services: { service: name }, coalesce_ms: TOGETHER };
    const look = async () => {
      const { services = [] } = await cluster.call("/v1/registry/services", { prefix: name, limit: 1 }, signal);
      about = services[0]?.name === name ? services[0] : {};
    };
    for await (const told of cluster.stream("/v1/registry/watch", [request], signal)) {
      if (told.reset) next = new Map();
      for (const instance of [...(told.snapshot_part?.instances ?? []), ...(told.delta?.upserts ?? [])]) {
        next.set(instance.registration.id, instance);
      }
      for (const { id } of told.delta?.removals ?? []) next.delete(id);
      // Half a list is never shown.
      if (told.snapshot_end) known = next;
      if (known !== next) continue;
      await look();
      changed();
    }
  };
  return {
    title: name,
    async follow(signal) {
      const end = new AbortController();
      void followChecks(AbortSignal.any([signal, end.signal]));
      try {
        await followInstances(signal);
      } finally {
        end.abort();
      }
    },
    view() {
      const all = [...known.values()];
      const rows = shown().map((one) => instanceRows(context, name, one, checks.size > 0, checks.get(one.registration.id)));
      const head = ["Instance", "Address", "State", ...(checks.size > 0 ? ["Latest check"] : []), "+Zone", "+Version", "+Weight", "Actions"];
      const { protection, policy = {} } = about;
      return [
        h("p", { class: "summary" }, summary(all)),
        protection && [
          h("p", { class: "banner" }, `${count(protection.lost, "instance")} of ${protection.instances} stopped responding at ${clock(Number(protection.since_unix_ms))}. They are not marked as lost, because the cause may be a network failure.`),
          actions.button("protection", ending(context, name, protection)),
          actions.form("protection"),
        ],
        all.length > 0 && [
          excerpt.search("Find an instance, a zone, a version or a state"),
          table("Instances", head, rows),
          excerpt.more(),
        ],
        facts([
          ["Minimum available instances", policy.min_available],
          ["Deregister lost instances after", Number(policy.deregister_after_s ?? 0) > 0 ? span(Number(policy.deregister_after_s)) : undefined],
        ]),
        asCommand(cluster.address, ["show", name], "/v1/registry/lookup", { services: { service: name } }),
      ];
    },
  };
}

/**
 * @param {any[]} instances
 * @returns {string}
 */
function summary(instances) {
  if (instances.length === 0) return "No instances.";
  /** @type {Map<string, [number, number]>} */
  const zones = new Map();
  for (const { registration, routable } of instances) {
    const zone = registration.zone ?? "";
    const [some = 0, all = 0] = zones.get(zone) ?? [];
    zones.set(zone, [some + (routable ? 1 : 0), all + 1]);
  }
  const routable = instances.filter((instance) => instance.routable).length;
  const total = `${routable.toLocaleString("en")} of ${count(instances.length, "instance")} receive traffic.`;
  if (zones.size < 2) return total;
  const each = [...zones].sort().map(([zone, [some, all]]) => `${zone || "no zone"} ${some} of ${all}`);
  return `${total} By zone: ${each.join(", ")}.`;
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} instance
 * @param {boolean} hasChecks whether the table has a column for the latest check
 * @param {any} check
 * @returns {Child}
 */
function instanceRows(context, service, instance, hasChecks, check) {
  const { actions } = context;
  const { registration, weight, drain, maintenance } = instance;
  const { id, endpoints = [], zone, version } = registration;
  const addresses = endpoints.map((/** @type {any} */ one) => `${one.name ? `${one.name} ` : ""}${one.host}:${one.port}`);
  const buttons = [
    actions.button(id, drain ? returning(context, service, instance) : draining(context, service, instance)),
    actions.button(id, maintaining(context, service, instance, !maintenance)),
  ];
  return [
    h(
      "tr",
      { key: id },
      h("th", { scope: "row" }, id),
      h("td", { class: "address" }, addresses.join(", ")),
      h("td", {}, health(instance)),
      hasChecks && h("td", {}, check && latest(check)),
      h("td", { class: "extra" }, zone),
      h("td", { class: "extra" }, version),
      h("td", { class: "extra number" }, weight ?? 0),
      h("td", { class: "actions" }, buttons),
    ),
    actions.row(id, hasChecks ? 8 : 7),
  ];
}

/**
 * Returns what the members found at the latest check of a remote instance.
 *
 * @param {any} check
 * @returns {Child}
 */
function latest({ health, reason, latency_us = 0, unix_ms }) {
  const found = word(health, "HEALTH_");
  const kind = found === "passing" ? "good" : found === "warning" ? "doubtful" : "bad";
  return state(kind, `${reason || `${(latency_us / 1_000).toFixed(1)} ms`}, ${ago(unix_ms)} ago`);
}

/**
 * @param {any} instance
 * @returns {Child}
 */
function health(instance) {
  const { note, drain, maintenance, stale, health_since_unix_ms, routable } = instance;
  const [now = "", ...others] = states(instance);
  const why = [`${now} for ${ago(health_since_unix_ms)}`, ...others, drain?.reason, note];
  const kind = routable ? (now === "passing" && !stale ? "good" : "doubtful") : drain || maintenance || now === "starting" ? "idle" : "bad";
  return state(kind, why.filter(Boolean).join("; "));
}

/**
 * Returns an instance's health and whatever else keeps work from it, in words.
 *
 * @param {any} instance
 * @returns {string[]}
 */
function states({ health, drain, maintenance, stale }) {
  const drained = drain && (drain.over ? "drained" : "draining");
  return [word(health, "HEALTH_"), drained, maintenance && "in maintenance", stale && "stale"].filter(Boolean);
}

/**
 * Changes an instance if it still is as the reader saw it.
 *
 * @param {Context} context
 * @param {string} service
 * @param {any} instance
 * @param {object} change
 * @returns {Promise<string>}
 */
async function set({ cluster }, service, instance, change) {
  const { id } = instance.registration;
  const request = { service, id, if_revision: instance.mod_revision, ...change };
  const { outcome, routable } = await cluster.call("/v1/registry/set-instance", request);
  if (outcome === "SET") return `${id} was changed.`;
  if (outcome === "NOT_REGISTERED") return `${id} is no longer registered. No changes were made.`;
  if (outcome === "MIN_AVAILABLE") return `Only ${count(routable, "other instance")} would receive traffic, which is below the service's minimum. No changes were made.`;
  return `${id} was modified concurrently. No changes were made; review it and retry.`;
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} instance
 * @returns {Action}
 */
function draining(context, service, instance) {
  return {
    label: "Drain",
    says: `${instance.registration.id} will receive no new traffic, and has 5 minutes to finish its in-flight work.`,
    fields: [REASON],
    run: ({ reason }) => set(context, service, instance, { drain: { deadline_s: 300, reason } }),
  };
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} instance
 * @returns {Action}
 */
function returning(context, service, instance) {
  return {
    label: "End drain",
    says: `${instance.registration.id} will receive traffic again.`,
    run: () => set(context, service, instance, { undrain: true }),
  };
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} instance
 * @param {boolean} maintenance
 * @returns {Action}
 */
function maintaining(context, service, instance, maintenance) {
  const { id } = instance.registration;
  return {
    label: maintenance ? "Start maintenance" : "End maintenance",
    says: maintenance ? `${id} will receive no new traffic until maintenance is ended.` : `${id} will receive traffic again once it is healthy.`,
    run: () => set(context, service, instance, { maintenance }),
  };
}

/**
 * @param {Context} context
 * @param {string} service
 * @param {any} protection
 * @returns {Action}
 */
function ending({ cluster }, service, protection) {
  return {
    label: "End protection",
    says: `Immediately marks the unresponsive instances of ${service} as lost (${count(protection.lost, "instance")} when protection started). They will receive no more traffic.`,
    fields: [{ name: "name", label: `Type ${service} to confirm`, must: service }],
    run: async () => {
      const { ended } = await cluster.call("/v1/registry/end-protection", { service });
      return ended ? "Protection has ended." : "Protection had already ended.";
    },
  };
}
