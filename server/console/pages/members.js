/** The members of the cluster. */

import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { loadHealth } from "../lib/health.js";
import { bytes } from "../lib/keys.js";
import { asCommand, state, table } from "../lib/parts.js";
import { count, hex, size, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../lib/health.js").Member} Member */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Time that a browser has to write a download to the disk, in milliseconds. */
const DOWNLOAD_MAX = 600_000;
/** Entries that a member may lack without being called behind. */
export const BEHIND = 10_000;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function members(context) {
  const { cluster, actions, redraw, changed } = context;
  /** @type {import("../lib/health.js").Health | undefined} */
  let health;
  let backup = "";
  return {
    title: "Members",
    follow: (signal) =>
      reload(cluster, signal, [], async () => {
        health = await loadHealth(cluster, signal);
        changed();
      }, 2_000),
    view() {
      if (!health) return undefined;
      const leader = health.members.find((member) => member.isLeader);
      const rows = health.members.map((member) => [
        h(
          "tr",
          { key: member.id },
          h("th", { scope: "row" }, member.name),
          h("td", {}, condition(member)),
          h("td", { class: "extra" }, member.addresses.join(", ")),
          h("td", { class: "extra" }, member.status?.version),
          h("td", { class: "number" }, member.status && size(member.status.dbSize)),
          h("td", { class: "actions" }, buttons(context, member, leader).map((action) => actions.button(member.id, action))),
        ),
        actions.row(member.id, 6),
      ]);
      const alarms = health.alarms.map(({ member, id, alarm }) => [
        h("p", { class: "banner" }, `${member} has raised the alarm ${word(alarm)}. `, actions.button(`alarm ${id}`, disarming(context, id, alarm))),
        actions.form(`alarm ${id}`),
      ]);
      const save = async () => {
        await saveBackup(cluster, (text) => {
          backup = text;
          redraw();
        });
      };
      return [
        alarms,
        table("Members", ["Member", "State", "+Client URLs", "+etcd API version", "DB size", "Actions"], rows),
        h("h2", {}, "Backup"),
        h("p", {}, "A point-in-time snapshot of all keys, leases, locks and users. ", h("code", {}, "tenure snapshot restore"), " creates a new cluster from it."),
        h("button", { type: "button", onclick: save }, "Download a backup"),
        h("p", { role: "status" }, backup),
        asCommand(cluster.address, ["endpoint", "status", "--cluster"], "/v3/maintenance/status"),
      ];
    },
  };
}

/**
 * @param {Member} member
 * @returns {Child}
 */
export function condition({ isLeader, isLearner, isConnected, status, behind }) {
  if (!isConnected && !status) return state("bad", "unreachable");
  const role = isLeader ? "leader" : isLearner ? "learner" : "follower";
  if (!status) return state("idle", `${role}; unreachable from this browser`);
  if (behind > BEHIND) return state("doubtful", `${role}, ${count(behind, "entry", "entries")} behind`);
  return state("good", role);
}

/**
 * @param {Context} context
 * @param {Member} member
 * @param {Member | undefined} leader
 * @returns {Action[]}
 */
function buttons({ cluster }, member, leader) {
  /** @type {Action[]} */
  const actions = [];
  if (!member.isLeader && !member.isLearner && leader) {
    actions.push({
      label: "Make leader",
      says: `Transfers leadership from ${leader.name} to ${member.name}. Writes pause briefly.`,
      run: async () => {
        const address = leader.addresses[0] ?? cluster.address;
        await cluster.call("/v3/maintenance/transfer-leadership", { targetID: member.id }, undefined, new URL(address).origin);
        return `${member.name} is now the leader.`;
      },
    });
  }
  if (member.isLearner) {
    actions.push({
      label: "Promote",
      says: `Promotes ${member.name} to a voting member if it has caught up.`,
      run: async () => {
        await cluster.call("/v3/cluster/member/promote", { ID: member.id });
        return `${member.name} is now a voting member.`;
      },
    });
  }
  actions.push({
    label: "Remove",
    says: `Permanently removes ${member.name} from the cluster and stops it. Its ID cannot be reused.`,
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
function disarming({ cluster }, id, alarm) {
  return {
    label: "Disarm",
    says: "The alarm is raised again if its cause persists. Fix the cause first.",
    run: async () => {
      await cluster.call("/v3/maintenance/alarm", { action: "DEACTIVATE", memberID: id, alarm });
      return `The alarm of member ${hex(id)} was cleared.`;
    },
  };
}

/**
 * Downloads a backup, and tells how far it is.
 *
 * @param {import("../lib/cluster.js").Cluster} cluster
 * @param {(text: string) => void} tell
 */
async function saveBackup(cluster, tell) {
  /** @type {Blob[]} */
  const pieces = [];
  let length = 0;
  let rest = "";
  const ending = new AbortController();
  try {
    for await (const { blob, remaining_bytes = "0" } of cluster.stream("/v3/maintenance/snapshot", [{}], ending.signal)) {
      const piece = new Blob([/** @type {Uint8Array<ArrayBuffer>} */ (bytes(blob))]);
      length += piece.size;
      pieces.push(piece);
      rest = remaining_bytes;
      tell(`${size(length)} downloaded, ${size(rest)} remaining`);
    }
    if (rest !== "0") throw new Failure("the backup is incomplete; retry the download", "away");
  } catch (error) {
    tell(error instanceof Error ? error.message : String(error));
    return;
  }
  const file = document.createElement("a");
  file.href = URL.createObjectURL(new Blob(pieces));
  file.download = `tenure-${new Date().toISOString().slice(0, 19).replaceAll(":", "-")}.db`;
  file.click();
  setTimeout(() => URL.revokeObjectURL(file.href), DOWNLOAD_MAX);
  tell(`${size(length)} saved as ${file.download}`);
}
