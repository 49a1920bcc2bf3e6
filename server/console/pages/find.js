/** Finds what a name stands for. The field at the top and `tenure ui NAME` lead here. */

import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { encode, shown } from "../lib/keys.js";
import { link } from "../lib/parts.js";

/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
 */
export function find({ cluster, changed }, name) {
  /** @type {[string, string, string][]} the page, what it shows, and its name there */
  let found = [];
  return {
    title: name || "Page not found",
    async follow(signal) {
      const asked = await Promise.allSettled([
        cluster.call("/v1/locks/inspect", { name, limit: 1 }, signal),
        cluster.call("/v1/elections/leader", { name, detail: true }, signal),
        cluster.call("/v1/registry/services", { prefix: name, limit: 1 }, signal),
        cluster.call("/v3/kv/range", { key: encode(name), count_only: true }, signal),
      ]);
      // The user may lack the permission for some kinds.
      const failures = asked.flatMap((one) => (one.status === "rejected" ? [one.reason] : []));
      const failure = failures.find((reason) => !(reason instanceof Failure && reason.kind === "denied"));
      if (failure || failures.length === asked.length) throw failure ?? failures[0];
      const [lock, election, services, keys] = asked.map((one) => (one.status === "fulfilled" ? one.value : {}));
      found = [];
      if (lock.holders || lock.waiters || lock.lock?.delay) found.push(["locks", "a lock", name]);
      if (election.term || election.candidates) found.push(["elections", "an election", name]);
      if (services.services?.[0]?.name === name) found.push(["services", "a service", name]);
      if (keys.count) found.push(["keys", "a key", shown(new TextEncoder().encode(name))]);
      changed();
      const [only] = found;
      if (only && found.length === 1) location.replace(`#/${only[0]}/${encodeURIComponent(only[2])}`);
      await new Promise((resolve) => signal.addEventListener("abort", resolve));
    },
    view() {
      if (found.length === 0) return h("p", {}, `No lock, election, service or key is named ${name}. Free locks are not listed.`);
      return h("ul", {}, found.map(([page, kind, place]) => h("li", {}, link(page, place, `${name} is ${kind}`))));
    },
  };
}
