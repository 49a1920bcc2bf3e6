/** The list of locks, and one lock with its holders, its queue and its job's latest run. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { History } from "../lib/history.js";
import { below } from "../lib/keys.js";
import { loadLocks } from "../lib/lists.js";
import { asCommand, empty, facts, link, section, state } from "../lib/parts.js";
import { Table } from "../lib/table.js";
import { ago, count, hex, now, span, successorWait, who } from "../lib/text.js";
import { jobResult, lastRun, loadJobs, scheduleOf } from "./jobs.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/**
 * @param {Context} context
 * @returns {Page}
 */
export function locks(context) {
  const { cluster, permissions, redraw, changed } = context;
  /** @type {any[]} */
  let known = [];
  let isCut = false;
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Locks",
    key: ({ name }) => name,
    sortBy: "Waiting",
    filter: { label: "Filter by name or holder", text: (one) => `${one.name} ${holderNames(one)}` },
    columns: [
      { title: "Lock", class: "name", cell: ({ name }) => link("locks", name), order: ({ name }) => name },
      { title: "State", class: "bare", cell: lockState, order: holderNames },
      { title: "Waiting", class: "number", cell: ({ waiter_count = 0 }) => Number(waiter_count).toLocaleString("en"), order: ({ waiter_count = 0 }) => Number(waiter_count), isDescending: true },
      { title: "Held for", class: "tight", cell: ({ holders }) => ago(holders?.[0].since_unix_ms), order: ({ holders }) => -Number(holders?.[0].since_unix_ms ?? Number.MAX_SAFE_INTEGER), isDescending: true },
      { title: "Token", class: "number", cell: ({ holders }) => holders?.[0].token ?? "–", order: ({ holders }) => Number(holders?.[0].token ?? 0) },
    ],
  });
  return {
    title: "Locks",
    follow: (signal) =>
      reload(cluster, signal, permissions.scopes("lock").map((scope) => below("lock", scope)), async () => {
        ({ items: known, isCut } = await loadLocks(context, signal));
        changed();
      }),
    view() {
      return [
        known.length > 0 ? table.view(known) : empty("No locks with holders or waiters. ", h("code", {}, "tenure lock NAME -- COMMAND"), " acquires a lock."),
        isCut && h("p", { class: "quiet" }, `Showing the first ${known.length}. Run "tenure ls locks" to list all.`),
        asCommand(cluster.address, ["ls", "locks"], "/v1/locks/list"),
      ];
    },
  };
}

/** @param {any} lock */
export function holderNames({ holders = [] }) {
  return holders.map((/** @type {any} */ { labels, owner_id }) => who(labels, owner_id)).join(" ");
}

/**
 * @param {any} lock
 * @returns {Child}
 */
export function lockState(lock) {
  const first = lock.holders?.[0];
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

/** @type {import("../main.js").Opener} */
export const job = (context, name) => lock(context, name, true);

/**
 * @param {Context} context
 * @param {string} name
 * @param {boolean} [isJob] whether the reader expects a job
 * @returns {Page}
 */
export function lock(context, name, isJob = false) {
  const { cluster, changed } = context;
  /** @type {any} */
  let told = {};
  let since = 0;
  /** @type {any} */
  let job;
  const body = { name, limit: 1_000 };
  const passed = () => Math.max(0, now() - since) / 1_000;
  const holderList = holderTable(context, name, () => told, passed);
  const queue = queueTable(context, name, () => told.waiters);
  const history = new History(context, name, ["LOCK", "JOB"]);
  return {
    title: name,
    follow: (signal) =>
      reload(cluster, signal, [below("lock", { name })], async () => {
        told = await cluster.call("/v1/locks/inspect", body, signal);
        since = now();
        [job] = (await loadJobs(context, signal, name)).items;
        await history.load(signal);
        changed();
      }),
    view() {
      const { lock, holders = [], waiters = [], policy = {} } = told;
      return [
        job && [h("p", { key: "job", class: "summary" }, "Last run: ", jobResult(job)), lastRun(job), scheduleOf(job)],
        isJob && !job && empty(`No run of a job named ${name} is recorded.`),
        (!(job || isJob) || holders.length > 0 || lock?.delay || lock?.revoked) && h("p", { key: "lock", class: "summary" }, why(name, told, passed())),
        holders.length > 0 && section("Held by", holderList.view(holders)),
        waiters.length > 0 && section(`Queue: ${count(lock?.waiter_count, "waiter")}`, queue.view(waiters)),
        facts([
          ["Lock delay", Number(policy.delay_s ?? 0) > 0 ? span(Number(policy.delay_s)) : undefined],
          ["Permits", policy.capacity],
          ["Maximum queue length", policy.queue_max],
        ]),
        history.view(),
        asCommand(cluster.address, ["show"], "/v1/locks/inspect", body, name),
      ];
    },
  };
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {() => any} told
 * @param {() => number} passed seconds since then
 * @returns {Table<any>}
 */
function holderTable(context, name, told, passed) {
  const { actions, redraw } = context;
  const expiry = (/** @type {any} */ { remaining_s = 0 }) => (remaining_s < 0 ? "–" : span(Math.max(0, remaining_s - passed())));
  const buttons = (/** @type {any} */ holder) => {
    const all = [asking, breaking].map((make) => actions.button(ownerOf(holder), make(context, name, holder, told())));
    return all.some(Boolean) && all;
  };
  return new Table(redraw, {
    name: "Holders",
    key: ownerOf,
    hidesEmptyColumns: true,
    below: (holder, columns) => actions.row(ownerOf(holder), columns),
    columns: [
      { title: "Holder", class: "name", cell: ownerLink },
      { title: "Command", class: "preview", cell: commandOf },
      { title: "Token", class: "number", cell: ({ token }) => token },
      { title: "Held for", class: "tight", cell: ({ since_unix_ms }) => ago(since_unix_ms) },
      { title: "Session expires in", class: "tight", cell: expiry },
      { title: "Actions", class: "actions", cell: buttons },
    ],
  });
}

/** @param {any} owner a holder or a waiter */
const ownerOf = ({ session_id, owner_id }) => `${session_id} ${owner_id}`;
/** @param {any} owner */
const ownerLink = ({ session_id, owner_id, labels }) => link("sessions", hex(session_id), who(labels, owner_id));
/** @param {any} owner */
const commandOf = ({ labels }) => labels?.command && h("code", {}, labels.command);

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
    isPermitted: context.permissions.allow("WRITE", below("lock", { name })),
    says: `Asks ${who(holder.labels, holder.owner_id)} to release ${name}. The holder can ignore the request.`,
    fields: [REASON],
    run: async ({ reason }) => {
      const { asked } = await context.cluster.call("/v1/locks/request-release", { ...grant(context, name, holder), reason });
      if (!asked) throw new Error(`Token ${holder.token} is no longer valid. No changes were made.`);
      return "The release request was sent.";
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
function breaking(context, name, holder, { lock, waiters = [], policy = {} }) {
  const holderName = who(holder.labels, holder.owner_id);
  const delay = Number(policy.delay_s ?? 0);
  const others = Number(lock.holder_count) - 1;
  const [next] = waiters;
  // Other holders, or other locks that it requests, can keep the first waiter in the queue.
  const future = others > 0 || next?.locks?.length > 1 ? "is first in the queue" : `acquires it ${delay > 0 ? `after a delay of ${span(delay)}` : "next"}`;
  return {
    label: "Break",
    isPermitted: context.permissions.mayOperate(below("lock", { name })),
    isDestructive: true,
    says: [
      `Revokes ${name} from ${holderName} (token ${holder.token}). `,
      others > 0 && `${count(others, "other holder keeps", "other holders keep")} it. `,
      next ? `${who(next.labels, next.owner_id)} ${future}. ` : "There are no waiters. ",
      "The holder's guarded writes will fail. Make sure that its other work has stopped.",
    ],
    fields: [REASON],
    run: async ({ reason }) => {
      const { broken, max_wait_s } = await context.cluster.call("/v1/locks/break", { ...grant(context, name, holder), reason });
      if (!broken) throw new Error(`Token ${holder.token} is no longer valid. No changes were made.`);
      return `${holderName} no longer holds the lock.${successorWait(max_wait_s)}`;
    },
  };
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {() => any[]} waiters
 * @returns {Table<any>}
 */
function queueTable({ redraw }, name, waiters) {
  const otherLocks = (/** @type {any} */ waiter) => {
    const others = /** @type {any[]} */ (waiter.locks ?? []).filter((other) => other.name !== name);
    return others.length > 0 && others.map((other, at) => [at > 0 && ", ", link("locks", other.name)]);
  };
  return new Table(redraw, {
    name: "Queue",
    key: ownerOf,
    hidesEmptyColumns: true,
    columns: [
      { title: "Waiter", class: "name", cell: ownerLink },
      { title: "Position", class: "number", cell: (waiter) => waiters().indexOf(waiter) + 1 },
      { title: "Wait time", class: "tight", cell: ({ since_unix_ms }) => ago(since_unix_ms) },
      { title: "Command", class: "wide preview", cell: commandOf },
      { title: "Other requested locks", cell: otherLocks },
    ],
  });
}

/**
 * Explains in a paragraph why a lock is not free, as `tenure why` does.
 *
 * @param {string} name
 * @param {any} told
 * @param {number} [passed] seconds since then
 * @returns {string}
 */
function why(name, { lock = {}, holders = [], waiters = [] }, passed = 0) {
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
