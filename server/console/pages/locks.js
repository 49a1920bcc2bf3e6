/** The list of locks, and one lock with its holders, its queue and its job. */

import { REASON, requireUnchanged } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { History } from "../lib/history.js";
import { below } from "../lib/keys.js";
import { loadAll } from "../lib/lists.js";
import { Loaded, optional } from "../lib/loaded.js";
import { asCommand, facts, link, section, sessionLink } from "../lib/parts.js";
import { conditionState, withProblem } from "../lib/problems.js";
import { Table } from "../lib/table.js";
import { ago, count, now, span, successorWait, who } from "../lib/text.js";
import { jobView, loadJobs } from "./jobs.js";

/**
 * @param {Context} context
 * @returns {Page<Loaded<any>>}
 */
export function locks(context) {
  const { cluster, permissions, redraw } = context;
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Locks",
    key: ({ name }) => name,
    sortBy: "Waiting",
    none: ["No locks with holders or waiters. ", h("code", {}, "tenure lock NAME -- COMMAND"), " acquires a lock."],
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
    watches: permissions.ranges("lock"),
    load: (signal) => loadAll(context, signal, "lock"),
    view: (loaded) => [table.view(loaded), asCommand(cluster.address, ["ls", "locks"], "/v1/locks/list")],
  };
}

/** @param {any} lock */
export function holderNames({ holders = [] }) {
  return holders.map((/** @type {any} */ { labels, owner_id }) => who(labels, owner_id)).join(" ");
}

/** @param {any} lock */
export function lockState(lock) {
  return conditionState(withProblem("lock", lock.name, ownCondition(lock)));
}

/**
 * @param {any} lock
 * @returns {Condition}
 */
function ownCondition({ delay, holders: [first] = [], revoked: [revoked] = [], holder_count, mode, permits_used = 0, capacity }) {
  if (delay) return { kind: "doubtful", text: delayText(delay) };
  if (revoked && !first) return { kind: "doubtful", text: `revoked, waiting for ${who(revoked.labels, revoked.owner_id)} to stop` };
  if (!first) return { kind: "idle", text: "grant pending" };

  const more = Number(holder_count) - 1;
  const others = more > 0 ? ` and ${more.toLocaleString("en")} more` : "";
  const permits = capacity ? ` (${permits_used} of ${capacity} permits)` : "";
  return { kind: "good", text: `${mode === "LOCK_MODE_SHARED" ? "shared by" : "held by"} ${who(first.labels, first.owner_id)}${others}${permits}` };
}

/**
 * Describes a lock delay. One that follows a recovery, or that an older member has started, names no holder.
 *
 * @param {any} delay
 * @param {number} [passed] seconds since it was loaded
 */
function delayText({ remaining_s = 0, lost_owner_id: owner, how }, passed = 0) {
  const rest = remaining_s < 0 ? "" : ` for another ${span(Math.max(0, remaining_s - passed))}`;
  return `lock delay${rest}${owner ? `, because holder ${owner} was ${how === "BROKEN" ? "revoked" : "lost"}` : ""}`;
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {boolean} [isJob] whether the reader expects a job
 * @returns {Page<any>}
 */
export function lock(context, name, isJob = false) {
  const { cluster } = context;
  const body = { name, limit: 1_000 };
  const holderList = holderTable(context, name);
  const queue = queueTable(context, name);
  const history = new History(context, name, ["LOCK", "JOB"]);
  return {
    title: name,
    watches: [below("lock", { name })],
    async load(signal) {
      const [jobs] = await Promise.all([optional("The job", loadJobs(context, signal, name)), history.load(signal)]);
      const told = { ...(await cluster.call("/v1/locks/inspect", body, signal)), loadedAt: now() };
      const rows = (/** @type {any[]} */ owners = []) =>
        new Loaded(owners.map((owner, index) => ({ ...owner, told, position: index + 1 })), owners.length === body.limit && `Only the first ${body.limit} are loaded.`);
      return { told, jobs, holders: rows(told.holders), waiters: rows(told.waiters) };
    },
    view({ told, jobs, holders, waiters }) {
      const { lock = {}, policy = {} } = told;
      const hasJob = isJob || jobs.items.length > 0;
      return [
        hasJob && jobView(context, name, jobs),
        (!hasJob || told.holders || lock.delay || lock.revoked) && h("p", { key: "lock", class: "summary" }, why(name, told)),
        told.holders && section("Held by", holderList.view(holders)),
        told.waiters && section(`Queue: ${count(lock.waiter_count, "waiter")}`, queue.view(waiters)),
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
 * @returns {Table<any>}
 */
function holderTable(context, name) {
  const { actions, redraw } = context;
  const expiry = (/** @type {any} */ { remaining_s = 0, told }) => (remaining_s < 0 ? "–" : span(Math.max(0, remaining_s - ageOf(told))));
  return new Table(redraw, {
    name: "Holders",
    key: ownerOf,
    hidesEmptyColumns: true,
    below: (holder) => actions.form(ownerOf(holder)),
    columns: [
      { title: "Holder", class: "name", cell: (holder) => ownerLink(context, holder) },
      { title: "Command", class: "preview", cell: commandOf },
      { title: "Token", class: "number", cell: ({ token }) => token },
      { title: "Held for", class: "tight", cell: ({ since_unix_ms }) => ago(since_unix_ms) },
      { title: "Session expires in", class: "tight", cell: expiry },
      { title: "Actions", class: "actions", cell: (holder) => actions.buttons(ownerOf(holder), asking(context, name, holder), breaking(context, name, holder)) },
    ],
  });
}

/** @param {any} owner a holder or a waiter */
const ownerOf = ({ session_id, owner_id }) => `${session_id} ${owner_id}`;
/** @type {(context: Context, owner: any) => Child} */
const ownerLink = ({ permissions }, { session_id, owner_id, labels }) => sessionLink(permissions, session_id, who(labels, owner_id));
/** @param {any} told the seconds since it was loaded are returned */
const ageOf = ({ loadedAt }) => Math.max(0, now() - loadedAt) / 1_000;
/** @param {any} owner */
const commandOf = ({ labels }) => labels?.command && h("code", {}, labels.command);

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} holder
 * @returns {Action}
 */
function asking({ permissions }, name, { token, session_id, owner_id, labels }) {
  return {
    label: "Request release",
    isPermitted: permissions.allow("WRITE", below("lock", { name })),
    seen: token,
    says: `Asks ${who(labels, owner_id)} to release ${name}. The holder can ignore the request.`,
    fields: [REASON],
    run: async ({ call, by, reason }) => {
      requireUnchanged((await call("/v1/locks/request-release", { name, token, session_id, owner_id, by, reason })).asked);
      return "The release request was sent.";
    },
  };
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} holder
 * @returns {Action}
 */
function breaking({ permissions }, name, { token, session_id, owner_id, labels, told: { lock = {}, waiters = [], policy = {} } }) {
  const holderName = who(labels, owner_id);
  const delay = Number(policy.delay_s ?? 0);
  const others = Number(lock.holder_count) - 1;
  const [next] = waiters;
  // Other holders, or other locks that it requests, can keep the first waiter in the queue.
  const future = others > 0 || next?.locks?.length > 1 ? "is first in the queue" : `acquires it ${delay > 0 ? `after a delay of ${span(delay)}` : "next"}`;
  return {
    label: "Break",
    isPermitted: permissions.mayOperate(below("lock", { name })),
    isDestructive: true,
    seen: token,
    says: [
      `Revokes ${name} from ${holderName} (token ${token}). `,
      others > 0 && `${count(others, "other holder keeps", "other holders keep")} it. `,
      next ? `${who(next.labels, next.owner_id)} ${future}. ` : "There are no waiters. ",
      "The holder's guarded writes will fail. Make sure that its other work has stopped.",
    ],
    fields: [REASON],
    run: async ({ call, by, reason }) => {
      const { broken, max_wait_s } = await call("/v1/locks/break", { name, token, session_id, owner_id, by, reason });
      requireUnchanged(broken);
      return `${holderName} no longer holds the lock.${successorWait(max_wait_s)}`;
    },
  };
}

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Table<any>}
 */
function queueTable(context, name) {
  const otherLocks = (/** @type {any} */ waiter) => {
    const others = /** @type {any[]} */ (waiter.locks ?? []).filter((other) => other.name !== name);
    return others.length > 0 && others.map((other, at) => [at > 0 && ", ", link("locks", other.name)]);
  };
  return new Table(context.redraw, {
    name: "Queue",
    key: ownerOf,
    hidesEmptyColumns: true,
    columns: [
      { title: "Waiter", class: "name", cell: (waiter) => ownerLink(context, waiter) },
      { title: "Position", class: "number", cell: ({ position }) => position },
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
 * @returns {string}
 */
function why(name, told) {
  const { lock = {}, holders = [], waiters = [] } = told;
  const passed = ageOf(told);
  const parts = [];
  const [first] = holders;
  if (first) {
    const more = Number(lock.holder_count ?? holders.length) - 1;
    const others = more > 0 ? ` and ${count(more, "other")}` : "";
    parts.push(`${name} has been held by ${who(first.labels, first.owner_id)}${others} for ${ago(first.since_unix_ms)}.`);
    const left = Number(first.remaining_s ?? 0);
    if (left >= 0) parts.push(`Unless renewed, the holder's session expires in ${span(Math.max(0, left - passed))}.`);
    const { release_requested: asked } = holders.find((/** @type {any} */ holder) => holder.release_requested) ?? {};
    if (asked) parts.push(`${asked.by ?? "An operator"} requested its release${asked.reason ? `: ${asked.reason}` : ""}.`);
  } else if (!lock.revoked?.length) {
    parts.push(`${name} is ${lock.delay ? "not held" : "free"}.`);
  }
  if (lock.delay) parts.push(`New grants wait for a ${delayText(lock.delay, passed)}.`);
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
