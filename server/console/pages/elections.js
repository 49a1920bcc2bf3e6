/** The list of elections, and one election with its candidates and terms. */

import { REASON } from "../lib/actions.js";
import { timeline } from "../lib/charts.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { below } from "../lib/keys.js";
import { loadElections } from "../lib/lists.js";
import { URGENCY, asCommand, chips, empty, facts, labelTexts, link, section, state, time } from "../lib/parts.js";
import { conditionOf, conditionState, problemsOf } from "../lib/problems.js";
import { Table } from "../lib/table.js";
import { ago, clock, count, hex, now, span, successorWait, word } from "../lib/text.js";
import { transfer, transferRequest } from "../lib/transfers.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../lib/parts.js").Kind} Kind */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Terms in the table, and the latest of them that are in the timeline. */
const TERMS = 100;
const TIMELINE_TERMS = 12;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function elections(context) {
  const { cluster, permissions, redraw, changed } = context;
  /** @type {any[]} */
  let known = [];
  let isCut = false;
  const since = (/** @type {any} */ { term, vacant }) => Number((vacant ? term?.end_unix_ms : term?.start_unix_ms) ?? 0);
  /** @type {Table<any>} */
  const table = new Table(redraw, {
    name: "Elections",
    key: ({ name }) => name,
    sortBy: "Leader",
    filter: { label: "Filter by name, leader or value", text: ({ name, term, vacant }) => `${name} ${vacant ? "vacant" : `${term.leader?.id} ${published(term)}`}` },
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
    follow: (signal) =>
      reload(cluster, signal, permissions.scopes("election").map((scope) => below("election", scope)), async () => {
        ({ items: known, isCut } = await loadElections(context, signal));
        changed();
      }),
    view() {
      return [
        known.length > 0 ? table.view(known) : empty("No elections. ", h("code", {}, "tenure elect NAME -- COMMAND"), " starts a campaign."),
        isCut && h("p", { class: "quiet" }, `Showing the first ${known.length}. Run "tenure ls elections" to list all.`),
        asCommand(cluster.address, ["ls", "elections"], "/v1/elections/list"),
      ];
    },
  };
}

/**
 * @param {any} election
 * @returns {import("../lib/problems.js").Condition}
 */
export function electionCondition({ name, term, vacant }) {
  const problems = problemsOf("election", name);
  if (vacant) return { kind: problems.length > 0 ? "bad" : "idle", text: "vacant" };
  if (isStarting(term)) return { kind: "doubtful", text: "starting" };

  // The list of problems can be older than the term.
  const problem = problems.find(({ code }) => code !== "election-vacant");
  return problem ? conditionOf(problem) : { kind: "good", text: "elected" };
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
  return state(kind, election.vacant ? text : `${election.term?.leader?.id ?? "?"}${kind === "good" ? "" : ` (${text})`}`);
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
export function endOf(term) {
  const { end, failed, note } = term;
  if (!end) return isStarting(term) ? "starting" : "current";
  return `${failed ? "failed" : word(end)}${note ? ` (${note})` : ""}`;
}

/**
 * Returns the value that a leader published last, or else the one of its candidacy.
 *
 * @param {any} term
 * @returns {string}
 */
export function published(term) {
  return (Number(term.seq ?? 0) > 0 ? term.value : term.leader?.value) ?? "";
}

const PAUSES = {
  LOCK_DELAY: "The previous leader was lost, and the lock delay has not elapsed.",
  REVOCATION: "The last term was revoked, and its leader has not confirmed that it stopped.",
  SETTLE: "Waiting for better candidates until the settling period elapses.",
  NO_CANDIDATE: "No candidate is eligible.",
  NONE: "The next leader is being elected.",
};

/**
 * Returns the text for an enum's value. The API leaves out the first value.
 *
 * @param {Record<string, string>} texts
 * @param {string} name
 * @returns {string}
 */
function said(texts, name) {
  return texts[name] ?? word(name);
}

/**
 * @param {Context} context
 * @param {string} name
 * @returns {Page}
 */
export function election(context, name) {
  const { cluster, actions, redraw, changed } = context;
  /** @type {any} */
  let told = {};
  /** @type {any[]} the latest first, each with the start of its successor */
  let terms = [];
  const candidateList = candidateTable(context, name, () => told);
  const termList = termTable(redraw);
  return {
    title: name,
    follow: (signal) =>
      reload(cluster, signal, [below("election", { name })], async () => {
        const [latest, { terms: past = [] }] = await Promise.all([
          cluster.call("/v1/elections/leader", { name, detail: true }, signal),
          cluster.call("/v1/elections/history", { name, limit: TERMS }, signal),
        ]);
        told = latest;
        terms = past.map((/** @type {any} */ term, /** @type {number} */ index) => ({ ...term, next: past[index - 1] }));
        changed();
      }),
    view() {
      const { term, vacant, handover, candidates = [], policy = {} } = told;
      const leader = vacant ? undefined : term?.leader;
      return [
        h("p", { class: "summary" }, conditionState(electionCondition({ name, term, vacant })), " ", leads(name, told)),
        facts([
          ["Leader", leader && link("sessions", hex(leader.session_id), leader.id)],
          ["Leader since", leader && term.start_unix_ms && [time(term.start_unix_ms), ` (${ago(term.start_unix_ms)})`]],
          ["Vacant since", vacant && term?.end_unix_ms && [time(term.end_unix_ms), ` (${ago(term.end_unix_ms)})`]],
          ["Value", leader && published(term) && h("code", {}, published(term))],
          ["Epoch", term?.epoch],
          ["Token", leader && term.token],
          ["Quorum", Number(policy.quorum ?? 0) > 0 && count(Number(policy.quorum), "final rank")],
          ["Replicas", policy.replicas?.ids?.join(", ")],
          ["Final ranks", leader && term.final_ranks?.map((/** @type {any} */ one) => `${one.rank ?? 0} from ${one.candidate_id}`).join(", ")],
          ["Lock delay", policy.lock_delay_s && span(Number(policy.lock_delay_s))],
          ["Settle time", policy.settle_s && span(Number(policy.settle_s))],
          ["Labels", chips(labelTexts(leader?.labels))],
        ]),
        leader && actions.button("leader", deposing(context, name, term)),
        actions.form("leader"),
        handover && h("p", { class: "banner" }, `${leader?.id ?? "The leader"} was asked to transfer leadership to ${handover.to_candidate_id}.`),
        section("Candidates in order of succession", candidates.length > 0 ? candidateList.view(candidates) : empty("No other candidates.")),
        terms.length > 0 && section("Terms", failovers(terms), termList.view(terms)),
        asCommand(cluster.address, ["history"], "/v1/elections/history", { name }, name),
      ];
    },
  };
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

  if (pause === "QUORUM") return `${name} has no leader: ${reports}.`;
  if (vacant || !term) return `${name} has no leader. ${said(PAUSES, pause)}`;
  return `${term.leader?.id ?? "?"} is the leader of ${name}${isStarting(term) ? ", but is not ready yet" : ""}. ${next ? successor : none}`;
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {() => any} told
 * @returns {Table<any>}
 */
function candidateTable(context, name, told) {
  const { actions, redraw } = context;
  const key = (/** @type {any} */ { session_id, id }) => `${session_id} ${id}`;
  return new Table(redraw, {
    name: "Candidates",
    key,
    hidesEmptyColumns: true,
    below: (one, columns) => actions.row(key(one), columns),
    columns: [
      { title: "Candidate", class: "name", cell: ({ session_id, id }) => link("sessions", hex(session_id), id) },
      { title: "State", class: "bare", cell: candidateState },
      { title: "Reason", cell: (one) => one.ineligible_reason || (one.report_missing && "has not reported its final rank") },
      { title: "Priority", class: "number", cell: ({ priority = 0 }) => String(priority) },
      { title: "Rank", class: "number", cell: ({ rank = "0" }) => rank },
      { title: "Value", class: "preview", cell: ({ value }) => value && h("code", {}, value) },
      { title: "Labels", class: "bare", cell: ({ labels }) => chips(labelTexts(labels), 3) },
      { title: "Actions", class: "actions", cell: (one) => !one.ineligible_reason && !told().vacant && actions.button(key(one), transferring(context, name, one, told())) },
    ],
  });
}

/**
 * @param {any} candidate
 * @returns {Child}
 */
function candidateState({ ineligible_reason, report_missing, drained }) {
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
      { title: "Leader", class: "name", cell: ({ leader }) => leader?.id },
      { title: "Epoch", class: "number", cell: ({ epoch }) => epoch },
      { title: "Started", cell: ({ start_unix_ms, token }) => time(start_unix_ms, `revision ${token}`) },
      { title: "Ended", cell: ({ end, end_unix_ms, end_revision }) => end && time(end_unix_ms, `revision ${end_revision}`) },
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
    return { track: term.leader?.id ?? "?", kind: termKind(term), from: start || from, to: end, title };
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
 * @param {any} term
 * @returns {Action}
 */
function deposing({ cluster, permissions }, name, term) {
  return {
    label: "Depose",
    isPermitted: permissions.mayOperate(below("election", { name })),
    isDestructive: true,
    says: [`Removes ${term.leader?.id} as leader of ${name} (epoch ${term.epoch}) without letting it finish its work. For a graceful change, transfer leadership to a candidate below.`, warning(name)],
    fields: [REASON],
    run: async ({ reason }) => {
      const note = [reason, cluster.user && `by ${cluster.user}`].filter(Boolean).join(", ");
      const { outcome, next, max_wait_s } = await cluster.call("/v1/elections/depose", { name, token: term.token, note });
      if (outcome !== "DEPOSED") throw new Error(`Epoch ${term.epoch} has already ended. No changes were made.`);
      return `${term.leader?.id} was deposed. ${next ? `${next.leader.id} is the leader` : `${name} has no leader yet`}.${successorWait(max_wait_s)}`;
    },
  };
}

/**
 * Returns the server's warning that the end of a term may leave the election without a leader.
 *
 * @param {string} name
 * @returns {Child}
 */
function warning(name) {
  const problem = problemsOf("election", name).find(({ code }) => code === "election-degraded");
  return problem && h("strong", {}, ` The ${problem.message}.`);
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} candidate
 * @param {any} told
 * @returns {Action}
 */
function transferring({ cluster, permissions }, name, candidate, { term, policy = {} }) {
  const asked = Number(policy.quorum ?? 0) > 0 ? `${candidate.id} and a quorum have` : `${candidate.id} has`;
  const outcome =
    Number(policy.quorum ?? 0) > 0
      ? `to ${candidate.id} once a quorum has reported final ranks, unless another candidate's is greater.`
      : `directly to ${candidate.id}. On timeout, the leader keeps its term.`;
  const request = transferRequest(cluster, { name, epoch: term.epoch, to_candidate_id: candidate.id, to_session_id: candidate.session_id });
  return {
    label: "Transfer leadership",
    isPermitted: permissions.allow("WRITE", below("election", { name })),
    says: [`Once ${asked} answered, ${term.leader?.id} has up to 30 s to finish its work. Leadership of ${name} then passes ${outcome}`, warning(name)],
    run: async () => {
      await transfer(cluster, request);
      return `${candidate.id} is the leader of ${name}.`;
    },
  };
}
