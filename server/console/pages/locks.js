/** The list of locks, and one lock with its holders and its queue. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { below } from "../lib/keys.js";
import { Excerpt, asCommand, facts, link, state, table } from "../lib/parts.js";
import { ago, count, hex, span, successorWait, who } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/**
 * @param {Context} context
 * @returns {Page}
 */
export function locks({ cluster, redraw, changed }) {
  const excerpt = new Excerpt(redraw);
  /** @type {Map<string, any>} */
  let known = new Map();
  return {
    title: "Locks",
    async follow(signal) {
      /** @type {Map<string, any>} */
      let next = new Map();
      for await (const told of cluster.stream("/v1/locks/watch", [{ prefix: true }], signal)) {
        if (told.reset) next = new Map();
        for (const lock of told.locks ?? []) {
          if (lock.holder_count || lock.waiter_count || lock.delay) next.set(lock.name, lock);
          else next.delete(lock.name);
        }
        // Half a list is never shown.
        if (told.complete) known = next;
        if (known === next) changed();
      }
    },
    view() {
      const all = [...known.values()].sort(
        (one, other) => Number(other.waiter_count ?? 0) - Number(one.waiter_count ?? 0) || (one.name < other.name ? -1 : 1),
      );
      const rows = excerpt.of(all, (lock) => lock.name).map(row);
      const head = ["Lock", "State", "Waiting", "+Held for", "+Token"];
      const none = h("p", {}, "No locks have holders or waiters. ", h("code", {}, "tenure lock NAME -- COMMAND"), " acquires a lock.");
      return [
        all.length > 0 ? [excerpt.search("Find a lock"), table("Locks", head, rows), excerpt.more()] : none,
        asCommand(cluster.address, ["ls", "locks"], "/v1/locks/list"),
      ];
    },
  };
}

/**
 * @param {any} lock
 * @returns {Child}
 */
function row(lock) {
  const first = lock.holders?.[0];
  return h(
    "tr",
    { key: lock.name },
    h("th", { scope: "row" }, link("locks", lock.name)),
    h("td", {}, condition(lock, first)),
    h("td", { class: "number" }, Number(lock.waiter_count ?? 0) > 0 ? Number(lock.waiter_count).toLocaleString("en") : "–"),
    h("td", { class: "extra" }, first ? ago(first.since_unix_ms) : "–"),
    h("td", { class: "extra number" }, first?.token ?? "–"),
  );
}

/**
 * @param {any} lock
 * @param {any} first
 * @returns {Child}
 */
function condition(lock, first) {
  if (lock.delay) return state("doubtful", `free in ${span(Number(lock.delay.remaining_s ?? -1))}; holder ${lock.delay.lost_owner_id} was lost`);
  const [revoked] = lock.revoked ?? [];
  if (revoked && !first) return state("doubtful", `revoked, waiting for ${who(revoked.labels, revoked.owner_id)} to stop`);
  if (!first) return state("idle", "grant pending");
  const more = Number(lock.holder_count) - 1;
  const others = more > 0 ? ` and ${more.toLocaleString("en")} more` : "";
  const permits = lock.mode === "LOCK_MODE_PERMITS" ? ` (${lock.permits_used} of ${lock.capacity} permits)` : "";
  const verb = lock.mode === "LOCK_MODE_SHARED" ? "shared by" : "held by";
  return state("good", `${verb} ${who(first.labels, first.owner_id)}${others}${permits}`);
}

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
 */
export function lock(context, name) {
  const { cluster, changed } = context;
  /** @type {any} */
  let told = {};
  let since = 0;
  const body = { name, limit: 1_000 };
  return {
    title: name,
    follow: (signal) =>
      reload(cluster, signal, [below("lock", name)], async () => {
        told = await cluster.call("/v1/locks/inspect", body, signal);
        since = Date.now();
        changed();
      }),
    view() {
      const { lock, holders = [], waiters = [], policy = {} } = told;
      const passed = (Date.now() - since) / 1_000;
      return [
        h("p", { class: "summary" }, why(name, told, passed)),
        holders.length > 0 && [h("h2", {}, "Held by"), holdersTable(context, name, told, passed)],
        waiters.length > 0 && [h("h2", {}, `Queue: ${count(lock?.waiter_count, "waiter")}`), queueTable(waiters, name)],
        facts([
          ["Lock delay", Number(policy.delay_s ?? 0) > 0 ? span(Number(policy.delay_s)) : undefined],
          ["Permits", policy.capacity],
          ["Maximum queue length", policy.queue_max],
        ]),
        asCommand(cluster.address, ["show", name], "/v1/locks/inspect", body),
      ];
    },
  };
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} told
 * @param {number} passed seconds since then
 * @returns {Child}
 */
function holdersTable(context, name, told, passed) {
  const { actions } = context;
  const rows = told.holders.map((/** @type {any} */ holder) => {
    const place = `${holder.session_id} ${holder.owner_id}`;
    const left = Number(holder.remaining_s ?? 0);
    return [
      h(
        "tr",
        { key: place },
        h("th", { scope: "row" }, link("sessions", hex(holder.session_id), who(holder.labels, holder.owner_id))),
        h("td", { class: "extra" }, h("code", {}, holder.labels?.command)),
        h("td", { class: "number" }, holder.token),
        h("td", {}, ago(holder.since_unix_ms)),
        h("td", { class: "extra" }, left < 0 ? "–" : span(Math.max(0, left - passed))),
        h("td", { class: "actions" }, [asking, breaking].map((make) => actions.button(place, make(context, name, holder, told)))),
      ),
      actions.row(place, 6),
    ];
  });
  return table("Holders", ["Holder", "+Command", "Token", "Held for", "+Session expires in", "Actions"], rows);
}

/**
 * Returns the fields that name one grant and no other.
 *
 * @param {Context} context
 * @param {string} name
 * @param {any} holder
 */
function grant({ cluster }, name, { token, session_id, owner_id }) {
  return { name, token, session_id, owner_id, by: cluster.user || "console" };
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} holder
 * @returns {import("../lib/actions.js").Action}
 */
function asking(context, name, holder) {
  return {
    label: "Request release",
    says: `Asks ${who(holder.labels, holder.owner_id)} to release ${name}. The holder can ignore the request.`,
    fields: [REASON],
    run: async ({ reason }) => {
      const { asked } = await context.cluster.call("/v1/locks/request-release", { ...grant(context, name, holder), reason });
      return asked ? "The release request was sent." : `Token ${holder.token} is no longer valid. No changes were made.`;
    },
  };
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} holder
 * @param {any} told
 * @returns {import("../lib/actions.js").Action}
 */
function breaking(context, name, holder, { waiters = [], policy = {} }) {
  const holderName = who(holder.labels, holder.owner_id);
  const delay = Number(policy.delay_s ?? 0);
  const when = delay > 0 ? `after a delay of ${span(delay)}` : "next";
  return {
    label: "Break",
    says: [
      `Revokes ${name} from ${holderName} (token ${holder.token}). `,
      waiters[0] ? `${who(waiters[0].labels, waiters[0].owner_id)} acquires it ${when}. ` : "There are no waiters. ",
      "The holder's guarded writes will fail. Make sure that its other work has stopped.",
    ],
    fields: [REASON],
    run: async ({ reason }) => {
      const { broken, max_wait_s } = await context.cluster.call("/v1/locks/break", { ...grant(context, name, holder), reason });
      return broken ? `${holderName} no longer holds the lock.${successorWait(max_wait_s)}` : `Token ${holder.token} is no longer valid. No changes were made.`;
    },
  };
}

/**
 * @param {any[]} waiters
 * @param {string} name
 * @returns {Child}
 */
function queueTable(waiters, name) {
  const rows = waiters.map((waiter, place) => {
    const others = (waiter.locks ?? []).filter((/** @type {any} */ lock) => lock.name !== name);
    const with_ = others.map((/** @type {any} */ lock, /** @type {number} */ at) => [at > 0 && ", ", link("locks", lock.name)]);
    return h(
      "tr",
      { key: `${waiter.session_id} ${waiter.owner_id}` },
      h("td", { class: "number" }, place + 1),
      h("th", { scope: "row" }, link("sessions", hex(waiter.session_id), who(waiter.labels, waiter.owner_id))),
      h("td", {}, ago(waiter.since_unix_ms)),
      h("td", { class: "extra" }, h("code", {}, waiter.labels?.command)),
      h("td", { class: "extra" }, others.length > 0 ? with_ : "–"),
    );
  });
  return table("Queue", ["Position", "Waiter", "Wait time", "+Command", "+Other requested locks"], rows);
}

/**
 * Explains in a paragraph why a lock is not free, as `tenure why` does.
 *
 * @param {string} name
 * @param {any} told
 * @param {number} [passed] seconds since then
 * @returns {string}
 */
export function why(name, { lock = {}, holders = [], waiters = [] }, passed = 0) {
  const parts = [];
  const [first] = holders;
  if (first) {
    const more = Number(lock.holder_count ?? holders.length) - 1;
    const others = more > 0 ? ` and ${count(more, "other")}` : "";
    parts.push(`${name} has been held by ${who(first.labels, first.owner_id)}${others} for ${ago(first.since_unix_ms)}.`);
    const left = Number(first.remaining_s ?? 0);
    if (left >= 0) parts.push(`Unless renewed, the holder's session expires in ${span(Math.max(0, left - passed))}.`);
    const { release_requested: asked } = holders.find((/** @type {any} */ holder) => holder.release_requested) ?? {};
    if (asked) parts.push(`${asked.by} requested its release${asked.reason ? `: ${asked.reason}` : ""}.`);
  } else if (lock.delay) {
    const left = Math.max(0, Number(lock.delay.remaining_s ?? 0) - passed);
    parts.push(`${name} is not held. Holder ${lock.delay.lost_owner_id} was lost, so the lock delay blocks new grants for another ${span(left)}.`);
  } else if (!lock.revoked?.length) {
    parts.push(`${name} is free.`);
  }
  for (const holder of lock.revoked ?? []) {
    const left = Number(holder.remaining_s ?? 0) - passed;
    const limit = left > 0 ? `, for at most ${span(left)}` : "";
    parts.push(`The grant of ${who(holder.labels, holder.owner_id)} was revoked. Successors wait until it has stopped${limit}.`);
  }
  const [next] = waiters;
  if (next) parts.push(`The next waiter is ${who(next.labels, next.owner_id)}, queued for ${ago(next.since_unix_ms)}.`);
  else parts.push("There are no waiters.");
  return parts.join(" ");
}
