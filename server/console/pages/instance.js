/** One instance of a service, and what can be done to it. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { below } from "../lib/keys.js";
import { asCommand, chips, empty, facts, labelTexts, link, section, state, time, unbroken } from "../lib/parts.js";
import { hostAndPort, instanceKind, instanceStates, loadServices, trafficShare } from "../lib/registry.js";
import { Table } from "../lib/table.js";
import { ago, count, hex, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../main.js").Context} Context */

/** Instances whose checks are asked for at a time. */
const CHECKS_MAX = 10_000;

/**
 * @param {Context} context
 * @param {string} service
 * @param {string} id
 * @returns {import("../main.js").Page}
 */
export function instancePage(context, service, id) {
  const { cluster, actions, redraw, changed } = context;
  /** @type {any} */
  let instance;
  /** @type {any} */
  let check;
  /** @type {import("../lib/registry.js").Service | undefined} */
  let known;
  /** @type {Table<any>} */
  const endpointTable = new Table(redraw, {
    name: "Endpoints",
    key: (endpoint) => JSON.stringify(endpoint),
    columns: [
      { title: "Address", class: "name", cell: (endpoint) => h("code", {}, unbroken(hostAndPort(endpoint))) },
      { title: "Name", cell: ({ name }) => name },
      { title: "Protocol", cell: ({ protocol }) => protocol },
    ],
  });
  return {
    title: id,
    path: [h("a", { href: "#/services" }, "Services"), " / ", link("services", service)],
    worksWithoutLeader: true,
    follow: (signal) =>
      reload(cluster, signal, [below("registry", { name: service })], async () => {
        const { items } = await loadServices(context, signal, [{ name: service }]);
        [known] = items;
        instance = known?.instances.find(({ registration }) => registration.id === id);
        check = (await loadChecks(cluster, service, instance ? [instance] : [], signal)).get(id);
        changed();
      }),
    view() {
      if (!instance) return empty(`${id} is not registered in ${service}.`);
      const { registration, share, stale, weight = 0, note, drain, health_since_unix_ms } = instance;
      const { endpoints = [], zone, version, labels, session, remote } = registration;
      const [host] = instance.hosts ?? [];
      return [
        h("p", { class: "summary" }, state(instanceKind(instance), instanceStates(instance).join(", ")), share > 0 ? ` Receives ${trafficShare(instance)} of the traffic.` : " Receives no traffic."),
        facts([
          ["Health changed", time(health_since_unix_ms)],
          ["Mass-loss protection", stale && known?.protection && ["keeps it until ", time(known.protection.until_unix_ms)]],
          ["Host", host && link("hosts", host)],
          ["Note", note],
          ["Latest check", checkState(check)],
          ["Drain started", drain && [time(drain.since_unix_ms), drain.reason && `: ${drain.reason}`]],
          ["Zone", zone],
          ["Version", version],
          ["Weight", weight],
          ["Health source", remote ? "checks by the members" : session ? link("sessions", hex(session), `session ${hex(session)}`) : "its own heartbeats"],
          ["Labels", chips(labelTexts(labels))],
        ]),
        h("div", { key: "buttons" }, instanceActions(context, instance).map((action) => actions.button(id, action))),
        actions.form(id),
        section("Endpoints", endpoints.length > 0 ? endpointTable.view(endpoints) : empty("None.")),
        asCommand(cluster.address, ["show"], "/v1/registry/lookup", { services: { service } }, service),
      ];
    },
  };
}

/**
 * Loads the latest checks of the remote instances, by id. If that fails, a page goes on without them.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {string} service
 * @param {any[]} instances
 * @param {AbortSignal} signal
 * @returns {Promise<Map<string, any>>}
 */
export async function loadChecks(cluster, service, instances, signal) {
  const ids = instances.filter(({ registration }) => registration.remote).map(({ registration }) => registration.id);
  if (ids.length === 0 || cluster.isLeaderless) return new Map();

  const { checks = [] } = await cluster.call("/v1/registry/checks", { service, ids: ids.slice(0, CHECKS_MAX) }, signal).catch(() => ({}));
  return new Map(checks.map((/** @type {any} */ check) => [check.id, check]));
}

/**
 * Returns what the members found at the latest check of a remote instance.
 *
 * @param {any} check may be undefined
 * @returns {Child}
 */
export function checkState(check) {
  if (!check) return undefined;
  const { health, reason, latency_us = 0, unix_ms } = check;
  const found = word(health, "HEALTH_");
  const kind = found === "passing" ? "good" : found === "warning" ? "doubtful" : "bad";
  return state(kind, `${reason || `${(latency_us / 1_000).toFixed(1)} ms`}, ${ago(unix_ms)} ago`);
}

/**
 * @param {any} instance
 * @returns {Child}
 */
export function instanceState(instance) {
  const { note, drain, health_since_unix_ms } = instance;
  const [health, ...others] = instanceStates(instance);
  const age = `for ${ago(health_since_unix_ms)}`;
  const details = [others.length > 0 && (instance.stale ? health : `${health} ${age}`), drain?.reason, note].filter(Boolean).join("; ");
  return [
    state(instanceKind(instance), others.join(", ") || (health ?? "")),
    others.length === 0 && h("span", { class: "quiet" }, ` ${age}`),
    details && h("small", {}, details),
  ];
}

/**
 * Returns the actions for an instance. Each changes it only if it still is as the reader saw it.
 *
 * @param {Context} context
 * @param {any} instance
 * @returns {Action[]}
 */
export function instanceActions({ cluster, permissions }, instance) {
  const { registration, health, drain, maintenance, absent, isLast } = instance;
  const { service, id, remote } = registration;
  const isPermitted = permissions.allow("WRITE", below("registry", { name: service }));
  /** @type {(change: object, result: string) => Promise<string>} */
  const set = async (change, result) => {
    const { outcome, routable } = await setInstance(cluster, instance, change);
    if (outcome === "SET") return `${id} ${result}.`;
    if (outcome === "NOT_REGISTERED") throw new Error(`${id} is no longer registered. No changes were made.`);
    if (outcome === "MIN_AVAILABLE") {
      throw new Error(`Only ${count(routable, "other instance")} would receive traffic, which is below the service's minimum. No changes were made.`);
    }
    throw new Error(`${id} has restarted, or its drain has changed. No changes were made; review it and retry.`);
  };

  const warning = isLast && h("strong", {}, ` No other instance serves ${service}.`);
  /** @type {Omit<Action, "isPermitted">} */
  const draining = drain
    ? { label: "End drain", says: `${id} will receive traffic again once it is healthy.`, run: () => set({ undrain: true }, "is no longer drained") }
    : {
        label: "Drain",
        says: [`${id} will receive no new traffic, and has 5 minutes to finish its in-flight work.`, warning],
        fields: [REASON],
        run: ({ reason }) => set(drainChange(reason), "is draining"),
      };
  const maintaining = {
    label: maintenance ? "End maintenance" : "Start maintenance",
    says: maintenance ? `${id} will receive traffic again once it is healthy.` : [`${id} will receive no new traffic until maintenance is ended.`, warning],
    run: () => set({ maintenance: !maintenance }, maintenance ? "is no longer in maintenance" : "is in maintenance"),
  };

  // A process that still sends heartbeats would register again.
  const isDead = health === "HEALTH_LOST" || (remote && ["HEALTH_CRITICAL", "HEALTH_STARTING"].includes(health));
  return [...(absent ? [] : [draining, maintaining]), ...(isDead || absent ? [removal(cluster, registration, health)] : [])].map((action) => ({ ...action, isPermitted }));
}

/**
 * Changes an instance if it still has the incarnation and the drain that the reader saw.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {any} instance
 * @param {object} change
 */
export function setInstance(cluster, { registration: { service, id, incarnation }, drain }, change) {
  const condition = { incarnation, drain_since_unix_ms: drain?.since_unix_ms };
  return cluster.call("/v1/registry/set-instance", { service, id, condition, ...change });
}

/**
 * Returns the change that drains an instance, with the defaults of `tenure drain`.
 *
 * @param {string | undefined} reason
 */
export function drainChange(reason) {
  return { drain: { deadline_s: 300, reason, persistent: true } };
}

/**
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {any} registration
 * @param {string} health as the reader saw it
 * @returns {Omit<Action, "isPermitted">}
 */
function removal(cluster, { service, id, incarnation }, health) {
  return {
    label: "Remove",
    isDestructive: true,
    says: `Removes ${id} from ${service}. It returns only if it is registered again.`,
    run: async () => {
      // An operator's removal is unconditional, so check first that the instance has not recovered or restarted.
      const { instances = [] } = await cluster.call("/v1/registry/lookup", { services: { service }, selector: { healths: [health] }, detail: true });
      const isUnchanged = instances.some((/** @type {any} */ one) => one.registration.id === id && one.registration.incarnation === incarnation);
      if (!isUnchanged) throw new Error(`${id} was modified concurrently. No changes were made.`);

      await cluster.call("/v1/registry/deregister", { service, id });
      return `${id} was removed.`;
    },
  };
}
