/** The list of elections, and one election with its candidates and terms. */

import { REASON } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { below } from "../lib/keys.js";
import { Excerpt, asCommand, facts, link, state, table } from "../lib/parts.js";
import { hex, span, successorWait, word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** The cluster lists at most 50 elections in one answer, and this page at most so many answers. */
const PAGES_MAX = 40;

/**
 * @param {Context} context
 * @returns {Page}
 */
export function elections({ cluster, redraw, changed }) {
  const excerpt = new Excerpt(redraw);
  /** @type {any[]} */
  let known = [];
  let isCut = false;
  return {
    title: "Elections",
    follow: (signal) =>
      reload(cluster, signal, [below("election")], async () => {
        /** @type {any[]} */
        const next = [];
        isCut = true;
        for (let page = 0; page < PAGES_MAX && isCut; page++) {
          const told = await cluster.call("/v1/elections/list", { after: next.at(-1)?.name ?? "" }, signal);
          next.push(...(told.elections ?? []));
          isCut = told.more ?? false;
        }
        known = next;
        changed();
      }),
    view() {
      const rows = excerpt.of(known, (election) => election.name).map((election) => {
        const { term = {}, vacant } = election;
        return h(
          "tr",
          { key: election.name },
          h("th", { scope: "row" }, link("elections", election.name)),
          h("td", {}, vacant ? state("bad", "no leader") : state("good", term.leader?.id ?? "?")),
          h("td", { class: "extra" }, vacant ? "–" : published(term)),
          h("td", { class: "number" }, term.epoch ?? "–"),
          h("td", { class: "number" }, election.candidates ?? 0),
        );
      });
      const none = h("p", {}, "No elections. ", h("code", {}, "tenure elect NAME -- COMMAND"), " starts a campaign.");
      return [
        known.length > 0
          ? [excerpt.search("Find an election"), table("Elections", ["Election", "Leader", "+Value", "Epoch", "Waiting"], rows)]
          : none,
        excerpt.more(),
        isCut && h("p", { class: "quiet" }, `Showing the first ${known.length}. Run "tenure ls elections" to list all.`),
        asCommand(cluster.address, ["ls", "elections"], "/v1/elections/list"),
      ];
    },
  };
}

/**
 * Returns the value that a leader published last, or else the one of its candidacy.
 *
 * @param {any} term
 * @returns {string}
 */
function published(term) {
  return (Number(term.seq ?? 0) > 0 ? term.value : term.leader?.value) ?? "";
}

const PAUSES = {
  LOCK_DELAY: "The previous leader was lost, and the lock delay has not elapsed.",
  REVOCATION: "The last term was revoked, and its leader has not confirmed that it stopped.",
  SETTLE: "Waiting for better candidates until the settling period elapses.",
  NO_CANDIDATE: "No candidate is eligible.",
  NONE: "The next leader is being elected.",
};

/** How terms end, in words. */
const ENDS = {
  RUNNING: "current",
  RESIGNED: "resigned",
  TRANSFERRED: "transferred",
  SESSION_EXPIRED: "session expired",
  DEPOSED: "deposed",
  CLOSED: "closed",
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
  const { cluster, actions, changed } = context;
  /** @type {any} */
  let told = {};
  /** @type {any[]} */
  let terms = [];
  return {
    title: name,
    follow: (signal) =>
      reload(cluster, signal, [below("election", name)], async () => {
        const [now, past] = await Promise.all([
          cluster.call("/v1/elections/leader", { name, detail: true }, signal),
          cluster.call("/v1/elections/history", { name, limit: 50 }, signal),
        ]);
        [told, terms] = [now, past.terms ?? []];
        changed();
      }),
    view() {
      const { term, vacant, handover, candidates = [], policy = {} } = told;
      const leader = vacant ? undefined : term?.leader;
      return [
        h("p", { class: "summary" }, leads(name, told)),
        leader && [
          facts([
            ["Value", published(term)],
            ["Epoch", term.epoch],
            ["Token", term.token],
            ["Session", link("sessions", hex(leader.session_id))],
          ]),
          actions.button("leader", deposing(context, name, term)),
          actions.form("leader"),
        ],
        handover && h("p", { class: "banner" }, `${leader?.id ?? "The leader"} was asked to transfer leadership to ${handover.to_candidate_id}.`),
        h("h2", {}, "Candidates in order of succession"),
        candidates.length > 0 ? candidatesTable(context, name, told) : h("p", {}, "No other candidates."),
        h("h2", {}, "Terms"),
        termsTable(terms),
        facts([
          ["Lock delay", Number(policy.lock_delay_s ?? 0) > 0 ? span(Number(policy.lock_delay_s)) : undefined],
          ["Settle time", Number(policy.settle_s ?? 0) > 0 ? span(Number(policy.settle_s)) : undefined],
        ]),
        asCommand(cluster.address, ["show", name], "/v1/elections/leader", { name, detail: true }),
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
export function leads(name, { term, vacant, pause = "NONE", candidates = [] }) {
  const others = candidates.length === 0 ? "No other candidates." : `The next candidate is ${candidates[0].id}.`;
  if (vacant || !term) return `${name} has no leader. ${said(PAUSES, pause)}`;
  return `${term.leader?.id ?? "?"} is the leader of ${name}. ${others}`;
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} told
 * @returns {Child}
 */
function candidatesTable(context, name, told) {
  const rows = told.candidates.map((/** @type {any} */ candidate, /** @type {number} */ place) => {
    const key = `${candidate.session_id} ${candidate.id}`;
    return [
      h(
        "tr",
        { key },
        h("td", { class: "number" }, place + 1),
        h("th", { scope: "row" }, link("sessions", hex(candidate.session_id), candidate.id)),
        h("td", { class: "number" }, candidate.priority ?? 0),
        h("td", { class: "number" }, candidate.rank ?? 0),
        h("td", { class: "extra" }, candidate.ineligible ? state("idle", "ineligible") : state("good", "eligible")),
        h("td", { class: "extra" }, candidate.value),
        h("td", { class: "actions" }, !candidate.ineligible && context.actions.button(key, transferring(context, name, candidate, told))),
      ),
      context.actions.row(key, 7),
    ];
  });
  return table("Candidates", ["Position", "Candidate", "Priority", "Rank", "+State", "+Value", "Actions"], rows);
}

/**
 * @param {any[]} terms
 * @returns {Child}
 */
function termsTable(terms) {
  const rows = terms.map((term) => {
    const { end = "RUNNING", note } = term;
    const lost = end === "SESSION_EXPIRED" || end === "DEPOSED";
    return h(
      "tr",
      { key: term.epoch },
      h("td", { class: "number" }, term.epoch),
      h("th", { scope: "row" }, term.leader?.id),
      h("td", {}, state(end === "RUNNING" ? "good" : lost ? "bad" : "idle", `${said(ENDS, end)}${note ? `: ${note}` : ""}`)),
      h("td", { class: "extra number" }, term.token),
      h("td", { class: "extra number" }, term.end_revision ?? "–"),
    );
  });
  return table("Terms", ["Epoch", "Leader", "Status", "+From revision", "+To revision"], rows);
}

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} term
 * @returns {Action}
 */
function deposing({ cluster }, name, term) {
  return {
    label: "Depose",
    says: `Removes ${term.leader?.id} as leader of ${name} (epoch ${term.epoch}) without letting it finish its work. For a graceful change, transfer leadership to a candidate below.`,
    fields: [REASON],
    run: async ({ reason }) => {
      const note = [reason, cluster.user && `by ${cluster.user}`].filter(Boolean).join(", ");
      const { outcome, max_wait_s } = await cluster.call("/v1/elections/depose", { name, token: term.token, note });
      return outcome === "DEPOSED" ? `${term.leader?.id} was deposed.${successorWait(max_wait_s)}` : `Epoch ${term.epoch} has already ended. No changes were made.`;
    },
  };
}

const ABORTS = {
  DEADLINE: "The transfer timed out. The leader is unchanged.",
  TARGET_GONE: "The candidate has withdrawn or is ineligible.",
  SUPERSEDED: "Another candidate was elected during the transfer.",
  BUSY: "Another transfer is in progress.",
  NO_LEADER: "The election has no leader.",
  NONE: "The transfer was aborted.",
};

/**
 * @param {Context} context
 * @param {string} name
 * @param {any} candidate
 * @param {any} told
 * @returns {Action}
 */
function transferring({ cluster }, name, candidate, { term, vacant }) {
  const leader = vacant ? "The leader" : term?.leader?.id;
  return {
    label: "Transfer leadership",
    says: `${leader} has 30 s to finish its work. Leadership of ${name} then passes directly to ${candidate.id}. On timeout, the leader is unchanged.`,
    run: async () => {
      const request = {
        name,
        transfer_id: crypto.getRandomValues(new Uint32Array(4)).join("-"),
        to_candidate_id: candidate.id,
        to_session_id: candidate.session_id,
        requested_by: cluster.user || "console",
      };
      for await (const event of cluster.stream("/v1/elections/transfer", [request], AbortSignal.timeout(60_000))) {
        if (event.phase === "COMMITTED" || event.phase === "FORCED") return `${candidate.id} is the leader of ${name}.`;
        if (event.phase === "ABORTED") return said(ABORTS, event.reason ?? "NONE");
      }
      return "";
    },
  };
}
