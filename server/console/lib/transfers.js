/** Requests and follows transfers of leadership, for one election or for the drain of a host. */

import { Failure } from "./cluster.js";

/** @type {Record<string, string>} */
const ABORTS = {
  DEADLINE: "The leader did not hand over in time. It keeps its term, but may have stopped serving.",
  TARGET_GONE: "The candidate has withdrawn or is ineligible.",
  SUPERSEDED: "The state that the form showed has changed: another term has started.",
  BUSY: "Another transfer is in progress.",
  NO_LEADER: "The election has no leader.",
  TARGET_BEHIND: "Another candidate reported a greater final rank, and was elected instead.",
  TARGET_SILENT: "The candidate did not report its final rank before the deadline.",
  TOO_FEW_REPORTS: "Too few candidates stand or have reported a final rank for the quorum.",
  TARGET_UNHEARD: "The candidate has not answered, and may be dead.",
  WOULD_BE_PREEMPTED: "A candidate with a greater priority would preempt it. No changes were made. To transfer anyway, run tenure transfer with --yes.",
  QUORUM_NEEDS_LEADER: "The quorum needs the leader, which may not stand again. No changes were made. To transfer anyway, run tenure transfer with --yes.",
};

/**
 * Runs a transfer. Returns the ID of the new leader, or nothing if the leader could stay. Throws the reason of a failure.
 * A retry has the same ID, and so follows the same transfer.
 *
 * @param {Attempt} attempt
 * @param {object} request
 * @returns {Promise<string | undefined>}
 */
export async function transfer({ stream, id, by }, request) {
  let effect = "";
  for await (const { phase, reason, detail, handover } of stream("/v1/elections/transfer", { ...request, transfer_id: id, requested_by: by })) {
    if (phase === "VACANT") effect = " The leader's term has ended nevertheless.";
    if (phase === "COMMITTED" || phase === "FORCED") return handover?.to_candidate_id;
    if (phase !== "ABORTED") continue;

    if (detail && reason !== "QUORUM_NEEDS_LEADER") throw new Error(`The leader was not asked to stop: ${detail}.`);
    throw new Error((ABORTS[reason] ?? "The transfer was aborted.") + effect);
  }
  throw new Failure("the connection ended during the transfer", "away");
}
