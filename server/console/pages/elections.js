/** The list of elections, and one election with its candidates and terms. */

import { REASON, requireUnchanged } from "../lib/actions.js";
import { timeline } from "../lib/charts.js";
import { h } from "../lib/dom.js";
import { below } from "../lib/keys.js";
import { loadAll } from "../lib/lists.js";
import { Loaded } from "../lib/loaded.js";
import { URGENCY, asCommand, chips, facts, labelTexts, link, section, sessionLink, state, time } from "../lib/parts.js";
import { condition, conditionState, problemsOf } from "../lib/problems.js";
import { Table } from "../lib/table.js";
import { ago, clock, count, now, span, successorWait, word } from "../lib/text.js";
import { transfer } from "../lib/transfers.js";

/** Terms in the table, and the latest of them that are in the timeline. */
const TERMS = 100;
const TIMELINE_TERMS = 12;

/**
 * @param {Context} context
 * @returns {Page<Loaded<any>>}
 */
export function elections(context) {
  const { cluster, permissions, redraw } = context;
  const since = (/** @type {any} */ { term, vacant }) => Number((vacant ? term?.end_unix_ms : term?.start_unix_ms) ?? 0);
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Elections",
    key: ({ name }) => name,
    sortBy: "Leader",
    none: ["No elections. ", h("code", {}, "tenure elect NAME -- COMMAND"), " starts a campaign."],
    filter: { label: "Filter by name, leader or value", text: ({ name, term, vacant }) => `${name} ${vacant ? "vacant" : `${leaderOf(term)} ${published(term)}`}` },
    columns: [
      { title: "Election", class: "name", cell: ({ name }) => link("elections", name), order: ({ name }) => name },
      { title: "Leader", class: "bare", cell: leaderState, order: (one) => URGENCY[electionCondition(one).kind] },
      { title: "Since", class: "tight", cell: (one) => time(since(one)), order: since },
      { title: "Value", class: "preview", cell: ({ term, vacant }) => !vacant && published(term) && h("code", {}, published(term)) },
      { title: "Epoch", class: "number", cell: ({ term }) => term?.epoch ?? "–", order: ({ term }) => Number(term?.epoch ?? 0) },
      { title: "Candidates", class: "number", cell: ({ candidates = 0 }) => candidates, order: ({ candidates = 0 }) => Number(candidates) },
    ],
  });
  return {
    title: "Elections",
    watches: permissions.ranges("election"),
    load: (signal) => loadAll(context, signal, "election"),
    view: (loaded) => [table.view(loaded), asCommand(cluster.address, ["ls", "elections"], "/v1/elections/list")],
  };
}

/**
 * @param {any} election
 * @returns {Condition}
 */
export function electionCondition({ name, term, vacant }) {
  if (vacant) return { kind: problemsOf("election", name).length > 0 ? "bad" : "idle", text: "vacant" };
  const { kind, text } = condition("election", name, { kind: "good", text: "elected" });
  if (isStarting(term) && kind !== "bad") return { kind: "doubtful", text: "starting" };
  return { kind, text: text === "vacant" ? "no working leader" : text };
}

/** @param {any} term */
export function leaderOf(term) {
  return term?.leader?.id ?? "an unknown leader";
}

/**
 * Returns whether a leader has yet to say that its work has started.
 *
 * @param {any} term
 * @returns {boolean}
 */
function isStarting(term) {
  return Boolean(term?.leader?.proclaims_when_ready) && Number(term.seq ?? 0) === 0;
}

/**
 * @param {any} election
 * @returns {Child}
 */
export function leaderState(election) {
  const { kind, text } = electionCondition(election);
  return state(kind, election.vacant ? text : `${leaderOf(election.term)}${kind === "good" ? "" : ` (${text})`}`);
}

/** @param {any} term */
function isLost({ end }) {
  return end === "SESSION_EXPIRED" || end === "DEPOSED";
}

/**
 * Returns how a term ended, in words.
 *
 * @param {any} term
 * @returns {string}
 */
function endOf(term) {
  const { end, failed, note } = term;
  if (!end) return isStarting(term) ? "starting" : "current";
  return `${failed ? "failed" : end === "SESSION_EXPIRED" ? "session expired or killed" : word(end)}${note ? ` (${note})` : ""}`;
}

/**
 * Returns the value that a leader published last, or else the one of its candidacy.
 *
 * @param {any} term
 * @returns {string}
 */
export function published(term) {
  return (Number(term?.seq ?? 0) > 0 ? term.value : term?.leader?.value) ?? "";
}

/** @type {Record<string, string>} */
const PAUSES = {
  LOCK_DELAY: "The previous leader was lost, and the lock delay has not elapsed.",
  REVOCATION: "The last term was revoked, and its leader has not confirmed that it stopped.",
  SETTLE: "Waiting for better candidates until the settling period elapses.",
  NO_CANDIDATE: "No candidate is eligible.",
  NONE: "The next leader is being elected.",
};

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page<any>}
 */
export function election(context, name) {
  const { cluster, actions, permissions, redraw } = context;
  const candidateList = candidateTable(context, name);
  const termList = termTable(redraw);
  return {
    title: name,
    watches: [below("election", { name })],
    async load(signal) {
      const [told, { terms: past = [], more }] = await Promise.all([
        cluster.call("/v1/elections/leader", { name, detail: true }, signal),
        cluster.call("/v1/elections/history", { name, limit: TERMS }, signal),
      ]);
      // Each term gets its successor, which precedes it in the list.
      const terms = past.map((/** @type {any} */ term, /** @type {number} */ index) => ({ ...term, next: past[index - 1] }));
      return { told, standbys: new Loaded(standbysOf(told)), terms: new Loaded(terms, more && `Only the latest ${TERMS} terms are loaded.`) };
    },
    view({ told, standbys, terms }) {
      const { term, vacant, handover, policy = {} } = told;
      const leader = vacant ? undefined : term?.leader;
      return [
        h("p", { class: "summary" }, conditionState(electionCondition({ name, term, vacant })), " ", leads(name, told)),
        facts([
          ["Leader", leader && sessionLink(permissions, leader.session_id, leaderOf(term))],
          ["Leader since", leader && term.start_unix_ms && [time(term.start_unix_ms), ` (${ago(term.start_unix_ms)})`]],
          ["Vacant since", vacant && term?.end_unix_ms && [time(term.end_unix_ms), ` (${ago(term.end_unix_ms)})`]],
          ["Value", leader && published(term) && h("code", {}, published(term))],
          ["Epoch", term?.epoch],
          ["Token", leader && term.token],
          ["Quorum", Number(policy.quorum ?? 0) > 0 && count(Number(policy.quorum), "final rank")],
          ["Replicas", policy.replicas?.ids?.join(", ")],
          ["Final ranks", leader && term.final_ranks?.map((/** @type {any} */ one) => `${one.rank ?? 0} from ${one.candidate_id ?? "?"}`).join(", ")],
          ["Lock delay", policy.lock_delay_s && span(Number(policy.lock_delay_s))],
          ["Settle time", policy.settle_s && span(Number(policy.settle_s))],
          ["Labels", chips(labelTexts(leader?.labels))],
        ]),
        leader && actions.buttons("leader", deposing(context, name, told)),
        actions.form("leader"),
        handover && h("p", { class: "banner" }, `${leader?.id ?? "The leader"} was asked to transfer leadership to ${handover.to_candidate_id ?? "a candidate"}.`),
        section("Candidates in order of succession", candidateList.view(standbys)),
        terms.items.length > 0 && section("Terms", failovers(terms.items), termList.view(terms)),
        asCommand(cluster.address, ["history"], "/v1/elections/history", { name }, name),
      ];
    },
  };
}

/**
 * Returns the eligible candidates, the others, and then the listed replicas that do not stand.
 *
 * @param {any} told becomes a field of each
 */
function standbysOf(told) {
  const { term, vacant, candidates = [], policy } = told;
  const standing = new Set([...candidates, !vacant && term?.leader].map((one) => one?.id));
  const absent = (policy?.replicas?.ids ?? []).filter((/** @type {string} */ id) => !standing.has(id));
  const all = [...candidates, ...absent.map((/** @type {string} */ id) => ({ id, isAbsent: true, ineligible_reason: "is a listed replica, but no candidate" }))];
  return all.map((one) => ({ ...one, told })).sort((one, other) => Number(Boolean(one.ineligible_reason)) - Number(Boolean(other.ineligible_reason)));
}

/**
 * Says who leads, as `tenure why` does.
 *
 * @param {string} name
 * @param {any} told
 * @returns {string}
 */
function leads(name, { term, vacant, pause = "NONE", reports, candidates = [], policy = {} }) {
  const next = candidates.find((/** @type {any} */ one) => !one.ineligible_reason);
  const none = candidates.length === 0 ? "No other candidates." : "No other candidate can be elected.";
  const successor = Number(policy.quorum ?? 0) > 0 ? "Final ranks will decide its successor." : `The next candidate is ${next?.id}.`;

  if (pause === "QUORUM") return `${name} has no leader: ${reports ?? "final ranks are missing"}.`;
  if (vacant || !term) return `${name} has no leader. ${PAUSES[pause] ?? word(pause)}`;
  return `${leaderOf(term)} is the leader of ${name}${isStarting(term) ? ", but is not ready yet" : ""}. ${next ? successor : none}`;
}

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Table<any>}
 */
function candidateTable(context, name) {
  const { actions, permissions, redraw } = context;
  const key = (/** @type {any} */ { session_id, id }) => `${session_id} ${id}`;
  return new Table(redraw, {
    name: "Candidates",
    none: "No other candidates.",
    key,
    hidesEmptyColumns: true,
    below: (one) => actions.form(key(one)),
    columns: [
      { title: "Candidate", class: "name", cell: ({ session_id, id }) => (session_id ? sessionLink(permissions, session_id, id) : id) },
      { title: "State", class: "bare", cell: candidateState },
      { title: "Reason", cell: (one) => one.ineligible_reason || (one.report_missing && "has not reported its final rank") },
      { title: "Priority", class: "number", cell: ({ priority = 0, isAbsent }) => !isAbsent && String(priority) },
      { title: "Rank", class: "number", cell: ({ rank = "0", isAbsent }) => !isAbsent && rank },
      { title: "Value", class: "preview", cell: ({ value }) => value && h("code", {}, value) },
      { title: "Labels", class: "bare", cell: ({ labels }) => chips(labelTexts(labels), 3) },
      { title: "Actions", class: "actions", cell: (one) => !one.ineligible_reason && !one.told.vacant && actions.buttons(key(one), transferring(context, name, one)) },
    ],
  });
}

/**
 * @param {any} candidate
 * @returns {Child}
 */
function candidateState({ ineligible_reason, report_missing, drained, isAbsent }) {
  if (isAbsent) return state("doubtful", "not running");
  if (ineligible_reason) return state("idle", "ineligible");
  if (drained && !report_missing) return state("idle", "host drained");
  return report_missing ? state("doubtful", "report missing") : state("good", "eligible");
}

/**
 * @param {any} term
 * @returns {Kind}
 */
function termKind(term) {
  if (!term.end) return isStarting(term) ? "doubtful" : "good";
  return term.failed ? "doubtful" : "idle";
}

/**
 * Returns a term and the vacancy after it in Unix milliseconds. A time that was not recorded is NaN.
 *
 * @param {any} term
 */
function timesOf({ start_unix_ms, end, end_unix_ms, next }) {
  return { start: Number(start_unix_ms), end: end ? Number(end_unix_ms) : now(), nextStart: next ? Number(next.start_unix_ms) : now() };
}

/**
 * @param {() => void} redraw
 * @returns {Table<any>}
 */
function termTable(redraw) {
  // The two times may come from the clocks of different members.
  const length = (/** @type {number} */ ms) => (Number.isNaN(ms) ? "–" : span(Math.max(0, ms) / 1_000));
  const vacancy = (/** @type {any} */ term) => {
    const { end, nextStart } = timesOf(term);
    return term.end && nextStart > end && `${nextStart - end < 1_000 ? "under 1s" : length(nextStart - end)}${term.next ? "" : " so far"}`;
  };
  return new Table(redraw, {
    name: "Terms",
    key: ({ epoch }) => epoch,
    columns: [
      { title: "Leader", class: "name", cell: leaderOf },
      { title: "Epoch", class: "number", cell: ({ epoch }) => epoch },
      { title: "Started", cell: ({ start_unix_ms, token }) => time(start_unix_ms, token && `revision ${token}`) },
      { title: "Ended", cell: ({ end, end_unix_ms, end_revision }) => end && time(end_unix_ms, end_revision && `revision ${end_revision}`) },
      { title: "Duration", class: "tight", cell: (term) => length(timesOf(term).end - timesOf(term).start) },
      { title: "Status", class: "bare condition", cell: (term) => state(isLost(term) ? "bad" : termKind(term), endOf(term)) },
      { title: "Then vacant for", class: "tight", cell: vacancy },
      { title: "Token", class: "number", cell: ({ token }) => token },
    ],
  });
}

/**
 * Returns the timeline of the latest terms and of the vacancies between them.
 *
 * @param {any[]} terms the latest first
 * @returns {Child}
 */
function failovers(terms) {
  const timed = terms.slice(0, TIMELINE_TERMS).filter((term) => timesOf(term).end);
  const oldest = timed.at(-1);
  if (!oldest || (!oldest.end && !oldest.start_unix_ms)) return undefined;

  // A long first term would squeeze the changes into a corner, so only its end is shown.
  const firstChange = timesOf(oldest).end;
  const earliest = oldest.end ? firstChange - (now() - firstChange) / 3 : 0;
  const from = Math.max(timesOf(oldest).start || 0, earliest);

  /** @type {Parameters<typeof timeline>[0]} */
  const led = timed.map((term) => {
    const { start, end } = timesOf(term);
    const title = `Epoch ${term.epoch}${start ? ` from ${clock(start)}` : ""}: ${endOf(term)}`;
    return { track: leaderOf(term), kind: termKind(term), from: start || from, to: end, title };
  });
  /** @type {Parameters<typeof timeline>[0]} */
  const vacant = timed.flatMap((term) => {
    const { end, nextStart } = timesOf(term);
    const isShown = term.end && (nextStart > end || isLost(term));
    return isShown ? [{ track: "no leader", kind: "bad", from: end, to: nextStart || end, title: `${clock(end)}: ${endOf(term)}` }] : [];
  });
  return timeline([...led, ...vacant], from, now());
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} told
 * @returns {Action}
 */
function deposing({ cluster, permissions }, name, { term, candidates, failover_obstacle: obstacle }) {
  return {
    label: "Depose",
    isPermitted: permissions.mayOperate(below("election", { name })),
    isDestructive: true,
    seen: [term.token, obstacle],
    says: [
      `Removes ${leaderOf(term)} as leader of ${name} without letting it finish its work.`,
      obstacle ? vacancyWarning(name, obstacle) : candidates && " For a graceful change, transfer leadership to a candidate below.",
    ],
    fields: [REASON],
    run: async ({ call, reason }) => {
      const note = [reason, cluster.user && `by ${cluster.user}`].filter(Boolean).join(", ");
      const { outcome, next, max_wait_s } = await call("/v1/elections/depose", { name, token: term.token, note });
      requireUnchanged(outcome === "DEPOSED");
      return `${leaderOf(term)} was deposed. ${next ? `${leaderOf(next)} is the leader` : `${name} has no leader yet`}.${successorWait(max_wait_s)}`;
    },
  };
}

/**
 * Returns the server's warning that the end of a term leaves the election without a leader.
 *
 * @param {string} name
 * @param {string | undefined} obstacle the election's `failover_obstacle`
 * @returns {Child}
 */
export function vacancyWarning(name, obstacle) {
  return obstacle && h("strong", {}, ` Nobody will lead ${name}, which cannot fail over: ${obstacle}.`);
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} candidate
 * @returns {Action}
 */
function transferring({ permissions }, name, { id, session_id, told: { term, failover_obstacle: obstacle, policy = {} } }) {
  const hasQuorum = Number(policy.quorum ?? 0) > 0;
  const outcome = hasQuorum ? `to ${id} once a quorum has reported final ranks, unless another candidate's is greater.` : `directly to ${id}. On timeout, the leader keeps its term.`;
  return {
    label: "Transfer leadership",
    isPermitted: permissions.allow("WRITE", below("election", { name })),
    seen: [term?.epoch, obstacle],
    says: [
      `Once ${id} ${hasQuorum ? "and a quorum have" : "has"} answered, ${leaderOf(term)} has up to 30 s to finish its work. Leadership of ${name} then passes ${outcome}`,
      obstacle && h("strong", {}, ` The election cannot fail over: ${obstacle}.`),
    ],
    run: async (attempt) => {
      await transfer(attempt, { name, epoch: term.epoch, to_candidate_id: id, to_session_id: session_id });
      return `${id} is the leader of ${name}.`;
    },
  };
}
