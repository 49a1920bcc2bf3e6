/** The state of the members as the asked member sees it. It is available without a quorum and without a login. */

import { h } from "./dom.js";
import { state, time } from "./parts.js";
import { conditionOf, problemsOf } from "./problems.js";
import { byName, hex } from "./text.js";

/**
 * @typedef {object} Member
 * @property {string} id
 * @property {string} name
 * @property {string[]} addresses for clients
 * @property {boolean} isLeader
 * @property {boolean} isLearner
 * @property {boolean} isReachable whether it responds to the asked member
 * @property {boolean} hasStarted
 */

/**
 * @typedef {object} Health
 * @property {Member[]} members
 * @property {Member} [asked]
 * @property {{member: string, id: string, alarm: string}[]} alarms
 * @property {{voters: number, reachable: number, needed: number, missing: string[]}} quorum
 * @property {boolean} isLed whether the asked member has a leader, and serves clients
 * @property {string} [waiting] why the asked member does not serve clients yet
 * @property {number} unixMs the asked member's clock
 * @property {number} leaderlessSince 0 if it has a leader
 * @property {string} impairment why clients should use another member, other than a missing leader
 * @property {string} cluster the cluster's id
 * @property {string} version
 * @property {number} dataBytes
 * @property {number} quotaBytes 0 if there is no limit
 */

/**
 * For the rolling upgrade from 0.8.0, this also reads that release's `applied`, `member` and `problem`.
 *
 * @param {any} status the document `status`, a `tenure.v1.MemberStatus`
 * @returns {Health}
 */
export function healthOf(status) {
  /** @type {Member[]} */
  const members = (status.members ?? []).map((/** @type {any} */ { id, name, client_urls = [], learner = false, connected, applied }) => ({
    id,
    name: name || hex(id),
    addresses: client_urls,
    isLeader: id === status.leader,
    isLearner: learner,
    isReachable: connected ?? Number.isInteger(applied),
    hasStarted: Boolean(name),
  }));
  members.sort((one, other) => byName(one.name, other.name));

  const { voters = 0, needed = 0, missing = [] } = status.quorum ?? {};
  return {
    members,
    asked: members.find(({ id }) => id === status.member),
    alarms: (status.alarms ?? []).map((/** @type {any} */ { member = "0", memberID: id = member, alarm }) => ({ member: nameOf(members, id), id, alarm })),
    quorum: { voters, needed, missing, reachable: voters - missing.length },
    isLed: Boolean(status.leader) && status.waiting === undefined,
    waiting: status.waiting,
    unixMs: Number(status.unix_ms ?? Date.now()),
    leaderlessSince: Number(status.leaderless_since_unix_ms ?? 0),
    impairment: status.impairment ?? status.problem ?? "",
    cluster: status.cluster,
    version: status.version ?? "unknown",
    dataBytes: Number(status.data_bytes ?? 0),
    quotaBytes: Number(status.quota_bytes ?? 0),
  };
}

/**
 * Returns a member's name, or its id if it has been removed.
 *
 * @param {Member[]} members
 * @param {string} id
 * @returns {string}
 */
export function nameOf(members, id) {
  return members.find((member) => member.id === id)?.name ?? hex(id);
}

/**
 * @param {Member} member
 * @returns {Kind}
 */
export function memberKind({ name, isReachable }) {
  const [problem] = problemsOf("member", name);
  return problem ? conditionOf(problem).kind : isReachable ? "good" : "bad";
}

/**
 * @param {Member} member
 * @returns {Child}
 */
export function memberState(member) {
  const { name, isLeader, isLearner, isReachable, hasStarted } = member;
  const role = isLeader ? "leader" : isLearner ? "learner" : "follower";
  const problems = new Set(problemsOf("member", name).map((problem) => conditionOf(problem).text));
  return state(memberKind(member), isReachable ? [role, ...problems].join(", ") : hasStarted ? "unreachable" : "unstarted");
}

/**
 * Returns a bar that shows how much of the quota is used.
 *
 * @param {number} share
 * @returns {Child}
 */
export function quotaBar(share) {
  const problem = problemsOf("cluster", "").find(({ code }) => code === "no-space" || code === "low-space");
  const kind = problem ? conditionOf(problem).kind : "good";
  const fill = h("span", { class: kind, style: `width: ${Math.min(100, share * 100).toFixed(1)}%` });
  return h("span", { class: "bar", role: "img", "aria-label": `${Math.round(share * 100)}% of the quota` }, fill);
}

/** @param {Health} health */
export function lacksQuorum({ quorum }) {
  return quorum.reachable < quorum.needed;
}

/**
 * Explains why the asked member has no leader, what that means, and what to do.
 *
 * @param {Health} health
 * @returns {Child}
 */
export function outage(health) {
  const { voters, missing, reachable, needed } = health.quorum;
  const { leaderlessSince: since, impairment, waiting } = health;
  const asked = health.asked?.name ?? "This member";

  const cause = lacksQuorum(health)
    ? [
        `Only ${reachable} of ${voters} voting members can be reached from ${asked}; a quorum needs ${needed}. Unreachable: ${missing.map((id) => nameOf(health.members, id)).sort(byName).join(", ")}. `,
        `Start or reconnect ${needed - reachable} of the unreachable members. If they still run together, they may have a leader of their own.`,
      ]
    : [
        `${reachable} of ${voters} voting members respond to ${asked}, which is a quorum. ${impairment ? `However, ${impairment}.` : "An election should end within seconds."} `,
        "If this lasts, check the members' logs, disks and network.",
      ];
  return h(
    "div",
    { key: "outage", role: "alert", class: "banner bad" },
    h("p", {}, h("strong", {}, lacksQuorum(health) && "No quorum: ", since ? [`${asked} has had no leader since `, time(since)] : `${asked} has no leader`, ".")),
    h("p", {}, cause),
    waiting === undefined
      ? h("p", {}, "Writes, locks, elections, session renewals and logins fail here. Services and keys are shown as this member last knew them.")
      : h("p", {}, `${asked} has not served clients since its start, so it shows only the members: ${waiting}.`),
  );
}
