/** The members of the cluster. */

import { downloadBackup } from "../lib/backup.js";
import { h } from "../lib/dom.js";
import { healthOf, memberState, quotaBar } from "../lib/health.js";
import { Loaded } from "../lib/loaded.js";
import { asCommand, section } from "../lib/parts.js";
import { Table } from "../lib/table.js";
import { Task } from "../lib/task.js";
import { count, hex, messageOf, size, word } from "../lib/text.js";

/** @typedef {import("../lib/health.js").Member & {health: Health, own?: Health}} Row `own`: what it says about itself, if this browser reaches it */

/** Time that another member has to tell its state, in milliseconds. */
const PATIENCE = 2_000;

/**
 * @param {Context} context
 * @returns {Page<{health: Health, rows: Loaded<Row>}>}
 */
export function members(context) {
  const { cluster, actions, permissions, redraw } = context;
  const backup = backupPart(context);
  /** @type {Table<Row>} */
  const table = new Table(redraw, {
    name: "Members",
    key: ({ id }) => id,
    hidesEmptyColumns: true,
    below: ({ id }) => actions.form(id),
    columns: [
      { title: "Member", class: "name", cell: ({ name, id }) => [name, h("small", {}, hex(id))] },
      { title: "State", class: "bare", cell: (row) => memberState(row) },
      { title: "Client URLs", class: "bare", cell: ({ addresses }) => addresses.map((url) => h("div", {}, h("code", {}, url))) },
      { title: "Version", cell: ({ own }) => own?.version ?? h("span", { class: "quiet" }, "unknown") },
      { title: "Data size", class: "bare health", cell: ({ own }) => usage(own) },
      { title: "Actions", class: "actions", cell: (row) => actions.buttons(row.id, ...memberActions(context, row)) },
    ],
  });

  return {
    title: "Members",
    worksWithoutLeader: true,
    every: 2_000,
    async load(signal) {
      const limit = AbortSignal.any([signal, AbortSignal.timeout(PATIENCE)]);
      const others = await Promise.all(cluster.others.map((address) => cluster.document("status", limit, address).catch(() => undefined)));
      const health = healthOf(await cluster.document("status", signal));
      const all = [health, ...others.filter(Boolean).map(healthOf)];
      const rows = health.members.map((member) => ({ ...member, health, own: all.find(({ asked }) => asked?.id === member.id) }));

      const isCutOff = rows.some(({ isReachable, own }) => isReachable && !own);
      const advice = 'run "tenure endpoint status --cluster" for their versions, and "tenure move-leader" if no member can be made the leader here';
      return { health, rows: new Loaded(rows, isCutOff && `This browser does not reach all members, as behind a proxy or a tunnel; ${advice}.`) };
    },
    view({ health, rows }) {
      const { voters, reachable, needed } = health.quorum;
      const margin = reachable >= needed ? ` The cluster can lose ${reachable > needed ? reachable - needed : "no"} more.` : "";
      const alarms = health.alarms.map(({ member, id, alarm }) => [
        h("p", { class: "banner bad" }, `${member} has raised the alarm ${word(alarm)}. `, actions.buttons(`alarm ${id} ${alarm}`, disarming(context, id, alarm))),
        actions.form(`alarm ${id} ${alarm}`),
      ]);
      return [
        h("p", { class: "summary" }, `${reachable} of ${count(voters, "voting member")} up, as seen from ${health.asked?.name ?? "this member"}. A quorum needs ${needed}.${margin}`),
        alarms,
        table.view(rows),
        permissions.isRoot && section("Backup", backup()),
        asCommand(cluster.address, ["endpoint", "status", "--cluster"], "/v3/maintenance/status"),
      ];
    },
  };
}

/**
 * @param {Context} context
 * @returns {() => Child}
 */
function backupPart(context) {
  const task = new Task(context);
  let outcome = "";
  /** @param {Requests} requests */
  const save = async (requests) => {
    outcome = "";
    outcome = await downloadBackup(requests);
  };
  const onclick = () => void task.run(save, (error) => `The backup was not saved: ${messageOf(error)}.`);

  return () => [
    h("p", {}, "A point-in-time snapshot of all keys, leases, locks and users. ", h("code", {}, "tenure snapshot restore"), " creates a new cluster from it."),
    context.cluster.isWaiting
      ? h("p", {}, "This member sends none before it serves clients. Stop it, and run ", h("code", {}, "tenure snapshot save FILE --data-dir DIR"), ".")
      : h("div", {}, task.view("Download a backup", { type: "button", onclick }, h("span", { role: "status" }, ` ${outcome}`))),
  ];
}

/**
 * @param {Health | undefined} health undefined if this browser does not reach the member
 * @returns {Child}
 */
function usage(health) {
  if (!health) return h("span", { class: "quiet" }, "unknown");
  const { dataBytes: used, quotaBytes: quota } = health;
  return quota ? [quotaBar(used / quota), h("small", {}, `${size(used)} of ${size(quota)}`)] : size(used);
}

/**
 * @param {Context} context
 * @param {Row} member
 * @returns {Action[]}
 */
function memberActions({ cluster, permissions: { isRoot } }, { id, name, isLeader, isLearner, isReachable, health }) {
  // Every change of the members needs a leader.
  const leader = health.members.find((one) => one.isLeader);
  if (!leader) return [];
  // Only the leader itself can hand over. Behind a proxy, the browser cannot choose the member.
  const leaderAddress = health.asked === leader ? cluster.address : leader.addresses.map((url) => new URL(url).origin).find((url) => cluster.others.includes(url));

  return [
    {
      label: "Make leader",
      isPermitted: isRoot && !isLeader && !isLearner && isReachable && Boolean(leaderAddress),
      seen: id,
      says: `Transfers leadership from ${leader.name} to ${name}. Writes pause briefly.`,
      run: async ({ call }) => {
        await call("/v3/maintenance/transfer-leadership", { targetID: id }, leaderAddress);
        return `${name} is now the leader.`;
      },
    },
    {
      label: "Promote",
      isPermitted: isRoot && isLearner,
      seen: id,
      says: `Promotes ${name} to a voting member if it has caught up.`,
      run: async ({ call }) => {
        await call("/v3/cluster/member/promote", { ID: id });
        return `${name} is now a voting member.`;
      },
    },
    {
      label: "Remove",
      isPermitted: isRoot,
      isDestructive: true,
      seen: [name, isLearner, isReachable],
      says: `Permanently removes ${name} from the cluster and stops it. Its ID cannot be reused. The cluster refuses this as unhealthy if the reachable members would not remain a quorum.`,
      fields: [{ name: "name", label: `Type ${name} to confirm`, must: name }],
      run: async ({ call }) => {
        await call("/v3/cluster/member/remove", { ID: id });
        return `${name} was removed.`;
      },
    },
  ];
}

/**
 * @param {Context} context
 * @param {string} id
 * @param {string} alarm
 * @returns {Action}
 */
function disarming({ permissions }, id, alarm) {
  return {
    label: "Disarm",
    isPermitted: permissions.isRoot,
    seen: [id, alarm],
    says: "The alarm is raised again if its cause persists. Fix the cause first.",
    run: async ({ call }) => {
      await call("/v3/maintenance/alarm", { action: "DEACTIVATE", memberID: id, alarm });
      return `The alarm of member ${hex(id)} was cleared.`;
    },
  };
}
