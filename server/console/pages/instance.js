/** One instance of a service, and what can be done to it. */

import { REASON, requireUnchanged } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { below } from "../lib/keys.js";
import { Loaded } from "../lib/loaded.js";
import { asCommand, chips, facts, labelTexts, link, sessionLink, state, time, unbroken } from "../lib/parts.js";
import { hostAndPort, instanceKind, instanceStates, loadServices, trafficShare } from "../lib/registry.js";
import { ago, count, hex, word } from "../lib/text.js";

/** Instances whose checks are asked for at a time. */
const CHECKS_MAX = 10_000;

/**
 * @param {Context} context
 * @param {string} service
 * @param {string} id
 * @returns {Page<Loaded<any>>}
 */
export function instancePage(context, service, id) {
  const { cluster, actions, permissions } = context;

  /** @param {any} instance */
  const present = (instance) => {
    const { registration, share, stale, weight = 0, note, drain, health_since_unix_ms, protection, check } = instance;
    const { zone, version, labels, session, remote } = registration;
    const [host] = instance.hosts ?? [];
    return [
      h("p", { class: "summary" }, state(instanceKind(instance), instanceStates(instance).join(", ")), share > 0 ? ` Receives ${trafficShare(instance)} of the traffic.` : " Receives no traffic."),
      facts([
        ["Health changed", time(health_since_unix_ms)],
        ["Mass-loss protection", stale && protection && ["keeps it until ", time(protection.until_unix_ms)]],
        ["Host", host && link("hosts", host)],
        ["Endpoints", addresses(instance, true)],
        ["Note", note],
        ["Latest check", checkState(check)],
        ["Drain started", drain && [time(drain.since_unix_ms), drain.reason && `: ${drain.reason}`]],
        ["Zone", zone],
        ["Version", version],
        ["Weight", weight],
        ["Health source", remote ? "checks by the members" : session ? sessionLink(permissions, session, `session ${hex(session)}`) : "its own heartbeats"],
        ["Labels", chips(labelTexts(labels))],
      ]),
      h("div", { key: "buttons" }, actions.buttons(id, ...instanceActions(context, instance))),
      actions.form(id),
    ];
  };
  return {
    title: id,
    path: [h("a", { href: "#/services" }, "Services"), " / ", link("services", service)],
    worksWithoutLeader: true,
    watches: [below("registry", { name: service })],
    async load(signal) {
      const services = await loadServices(context, signal, service);
      const { instances = [], protection } = services.items[0] ?? {};
      const found = instances.filter(({ registration }) => registration.id === id);
      const check = (await loadChecks(cluster, service, found, signal)).get(id);
      return Loaded.from(found.map((instance) => ({ ...instance, protection, check })), services);
    },
    view: (loaded) => [
      loaded.view(([instance]) => present(instance), `${id} is not registered in ${service}.`),
      asCommand(cluster.address, ["show"], "/v1/registry/lookup", { services: { service } }, service),
    ],
  };
}

/** @param {any} instance its endpoints are returned, with their names and protocols if it has several or `isDetailed` */
export function addresses({ registration: { endpoints } }, isDetailed = false) {
  const details = (/** @type {any} */ { name, protocol }) => (isDetailed || endpoints.length > 1) && h("span", { class: "quiet" }, ` ${[...new Set([name, protocol])].join(" ")}`);
  return endpoints?.map((/** @type {any} */ one) => h("div", {}, h("code", {}, unbroken(hostAndPort(one))), details(one)));
}

/**
 * Loads the latest checks of the remote instances, by id. If that fails, a page goes on without them.
 *
 * @param {Cluster} cluster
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
export function instanceActions({ permissions }, instance) {
  const { registration, health, drain, maintenance, absent, isLast } = instance;
  const { service, id, remote } = registration;
  const isPermitted = permissions.allow("WRITE", below("registry", { name: service }));
  /** @type {(attempt: Attempt, change: object, result: string) => Promise<string>} */
  const set = async ({ call }, change, result) => {
    const { outcome, routable } = await call("/v1/registry/set-instance", { ...instanceRequest(instance), ...change });
    if (outcome === "MIN_AVAILABLE") {
      throw new Error(`Only ${count(routable, "other instance")} would receive traffic, which is below the service's minimum. No changes were made.`);
    }
    requireUnchanged(outcome === "SET");
    return `${id} ${result}.`;
  };

  const seen = [instanceRequest(instance), isLast];
  const warning = isLast && h("strong", {}, ` No other instance serves ${service}.`);
  /** @type {Omit<Action, "isPermitted" | "seen">} */
  const draining = drain
    ? { label: "End drain", says: `${id} will receive traffic again once it is healthy.`, run: (attempt) => set(attempt, { undrain: true }, "is no longer drained") }
    : {
        label: "Drain",
        says: [`${id} will receive no new traffic, and has 5 minutes to finish its in-flight work.`, warning],
        fields: [REASON],
        run: (attempt) => set(attempt, drainChange(attempt.reason), "is draining"),
      };
  const maintaining = {
    label: maintenance ? "End maintenance" : "Start maintenance",
    says: maintenance ? `${id} will receive traffic again once it is healthy.` : [`${id} will receive no new traffic until maintenance is ended.`, warning],
    run: (/** @type {Attempt} */ attempt) => set(attempt, { maintenance: !maintenance }, maintenance ? "is no longer in maintenance" : "is in maintenance"),
  };
  const removal = {
    label: "Remove",
    isDestructive: true,
    says: `Removes ${id} from ${service}. It returns only if it is registered again.`,
    run: (/** @type {Attempt} */ { call }) => call("/v1/registry/deregister", { service, id }).then(() => `${id} was removed.`),
  };

  // A process that still sends heartbeats would register again.
  const isDead = health === "HEALTH_LOST" || (remote && ["HEALTH_CRITICAL", "HEALTH_STARTING"].includes(health));
  return [...(absent ? [] : [draining, maintaining]), ...(isDead || absent ? [removal] : [])].map((action) => ({ ...action, isPermitted, seen }));
}

/**
 * Returns the fields that let a change apply only to an instance with this incarnation and this drain.
 *
 * @param {any} instance
 */
export function instanceRequest({ registration: { service, id, incarnation }, drain }) {
  return { service, id, condition: { incarnation, drain_since_unix_ms: drain?.since_unix_ms } };
}

/**
 * Returns the change that drains an instance, with the defaults of `tenure drain`.
 *
 * @param {string | undefined} reason
 */
export function drainChange(reason) {
  return { drain: { deadline_s: 300, reason, persistent: true } };
}
