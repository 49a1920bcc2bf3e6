/** The members of the cluster. */

import { downloadBackup } from "../lib/backup.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { healthOf, memberState, quotaBar } from "../lib/health.js";
import { asCommand, section } from "../lib/parts.js";
import { Table } from "../lib/table.js";
import { count, hex, messageOf, size, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../lib/health.js").Health} Health */
/** @typedef {import("../lib/health.js").Member} Member */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Time that another member has to tell its state, in milliseconds. */
const PATIENCE = 2_000;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function members(context) {
  const { cluster, actions, permissions, redraw, changed } = context;
  /** @type {Health[]} what the other members that this browser reaches say about themselves */
  let others = [];
  let backup = { text: "", isBusy: false };

  const tell = (/** @type {string} */ text, isBusy = true) => {
    backup = { text, isBusy };
    redraw();
  };
  const save = async (/** @type {MouseEvent} */ event) => {
    if (backup.isBusy || event.detail > 1) return;
    tell("Waiting for the member…");
    tell(await downloadBackup(cluster, tell).catch((error) => `The backup was not saved: ${messageOf(error)}.`), false);
  };

  const ownHealth = (/** @type {Member} */ { id }) => [context.health(), ...others].find((health) => health?.asked?.id === id);
  const offered = (/** @type {Member} */ member) => {
    const all = buttons(context, member, context.health()?.members.find(({ isLeader }) => isLeader)).map((action) => actions.button(member.id, action));
    return all.some(Boolean) && all;
  };
  /** @type {Table<Member>} */
  const table = new Table(redraw, {
    name: "Members",
    key: ({ id }) => id,
    hidesEmptyColumns: true,
    below: ({ id }, columns) => actions.row(id, columns),
    columns: [
      { title: "Member", class: "name", cell: ({ name, id }) => [name, h("small", {}, hex(id))] },
      { title: "State", class: "bare", cell: memberState },
      { title: "Client URLs", class: "bare", cell: ({ addresses }) => addresses.map((url) => h("div", {}, h("code", {}, url))) },
      { title: "Version", cell: (member) => ownHealth(member)?.version ?? h("span", { class: "quiet" }, "unknown") },
      { title: "Data size", class: "bare health", cell: (member) => usage(ownHealth(member)) },
      { title: "Actions", class: "actions", cell: offered },
    ],
  });

  return {
    title: "Members",
    worksWithoutLeader: true,
    follow: (signal) =>
      reload(cluster, signal, [], async () => {
        changed();
        const limit = AbortSignal.any([signal, AbortSignal.timeout(PATIENCE)]);
        const answers = await Promise.all(cluster.others.map((address) => cluster.document("status", limit, address).catch(() => undefined)));
        others = answers.filter(Boolean).map(healthOf);
      }, 2_000),
    view() {
      const health = context.health();
      if (!health) return undefined;

      const { voters, reachable, needed } = health.quorum;
      const margin = reachable >= needed ? ` The cluster can lose ${reachable > needed ? reachable - needed : "no"} more.` : "";
      const alarms = health.alarms.map(({ member, id, alarm }) => [
        h("p", { class: "banner bad" }, `${member} has raised the alarm ${word(alarm)}. `, actions.button(`alarm ${id} ${alarm}`, disarming(context, id, alarm))),
        actions.form(`alarm ${id} ${alarm}`),
      ]);
      return [
        h("p", { class: "summary" }, `${reachable} of ${count(voters, "voting member")} up, as seen from ${health.asked?.name}. A quorum needs ${needed}.${margin}`),
        alarms,
        table.view(health.members),
        permissions.isRoot &&
          section(
            "Backup",
            h("p", {}, "A point-in-time snapshot of all keys, leases, locks and users. ", h("code", {}, "tenure snapshot restore"), " creates a new cluster from it."),
            h("p", {}, h("button", { type: "button", "aria-disabled": String(backup.isBusy), onclick: save }, "Download a backup"), " ", h("span", { role: "status" }, backup.text)),
          ),
        asCommand(cluster.address, ["endpoint", "status", "--cluster"], "/v3/maintenance/status"),
      ];
    },
  };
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
 * @param {Member} member
 * @param {Member | undefined} leader
 * @returns {Action[]}
 */
function buttons({ cluster, permissions, health }, member, leader) {
  // Every change of the members needs a leader.
  if (!leader) return [];
  const isPermitted = permissions.isRoot;
  // Only the leader itself can hand over. Behind a proxy, the browser cannot choose the member.
  const leaderAddress = health()?.asked === leader ? cluster.address : leader.addresses.map((url) => new URL(url).origin).find((url) => cluster.others.includes(url));

  /** @type {Action[]} */
  const actions = [];
  if (!member.isLeader && !member.isLearner && member.isReachable && leaderAddress) {
    actions.push({
      label: "Make leader",
      isPermitted,
      says: `Transfers leadership from ${leader.name} to ${member.name}. Writes pause briefly.`,
      run: async () => {
        await cluster.call("/v3/maintenance/transfer-leadership", { targetID: member.id }, undefined, leaderAddress);
        return `${member.name} is now the leader.`;
      },
    });
  }
  if (member.isLearner) {
    actions.push({
      label: "Promote",
      isPermitted,
      says: `Promotes ${member.name} to a voting member if it has caught up.`,
      run: async () => {
        await cluster.call("/v3/cluster/member/promote", { ID: member.id });
        return `${member.name} is now a voting member.`;
      },
    });
  }
  actions.push({
    label: "Remove",
    isPermitted,
    isDestructive: true,
    says: `Permanently removes ${member.name} from the cluster and stops it. Its ID cannot be reused. The cluster refuses this as unhealthy if the reachable members would not remain a quorum.`,
    fields: [{ name: "name", label: `Type ${member.name} to confirm`, must: member.name }],
    run: async () => {
      await cluster.call("/v3/cluster/member/remove", { ID: member.id });
      return `${member.name} was removed.`;
    },
  });
  return actions;
}

/**
 * @param {Context} context
 * @param {string} id
 * @param {string} alarm
 * @returns {Action}
 */
function disarming({ cluster, permissions }, id, alarm) {
  return {
    label: "Disarm",
    isPermitted: permissions.isRoot,
    says: "The alarm is raised again if its cause persists. Fix the cause first.",
    run: async () => {
      await cluster.call("/v3/maintenance/alarm", { action: "DEACTIVATE", memberID: id, alarm });
      return `The alarm of member ${hex(id)} was cleared.`;
    },
  };
}
