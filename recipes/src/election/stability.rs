//! The facts that each term passes on to the next, so that the latest term alone shows whether an
//! election keeps losing its leaders.

use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{ElectionPolicy, ElectionTerm};

use crate::registry::{FAILURES_KEPT, NAME_RETENTION_S};

/// Length below which a term is brief. So is one whose leader never becomes ready.
pub const BRIEF_MS: i64 = 5_000;
/// Length of a vacancy, beyond the policy's pauses, that ends a series of brief terms. Tasks that a
/// scheduler starts are further apart.
const BREAK_MS: i64 = 10_000;

/// Adds the end of `term` to its failures, unless its leader or an operator has chosen that end.
pub(super) fn record_end(term: &mut ElectionTerm) {
    if has_failed(term) && term.end_unix_ms > 0 {
        let times = &mut term.failures_unix_ms;
        times.push(term.end_unix_ms);
        times.drain(..times.len().saturating_sub(FAILURES_KEPT));
    }
}

/// Returns the start of the series of brief terms to which `term` belongs so far, unless that series
/// has ended.
pub fn brief_since(term: &ElectionTerm, policy: &ElectionPolicy, now_unix_ms: i64) -> Option<i64> {
    let is_running = term.end() == End::Running;
    let end_unix_ms = if is_running { now_unix_ms } else { term.end_unix_ms };
    let pauses_ms = policy.settle_s.saturating_add(policy.lock_delay_s).saturating_mul(1_000);

    // Work that returns at once, or fails under an earlier library, resigns without a reason.
    let is_unexplained = term.end() == End::Resigned && term.note.is_empty();
    let continues = (is_running || is_unexplained || has_failed(term))
        && (is_starting(term) || end_unix_ms.saturating_sub(term.start_unix_ms) < BRIEF_MS)
        && now_unix_ms.saturating_sub(end_unix_ms) < BREAK_MS.saturating_add(pauses_ms);
    [term.brief_since_unix_ms, term.start_unix_ms].into_iter().find(|unix_ms| continues && *unix_ms > 0)
}

/// Returns whether the term's leader has yet to announce that its work has started.
pub fn is_starting(term: &ElectionTerm) -> bool {
    term.seq == 0 && term.leader.as_ref().is_some_and(|leader| leader.proclaims_when_ready)
}

fn has_failed(term: &ElectionTerm) -> bool {
    term.failed || term.end() == End::SessionExpired
}

/// Returns whether an election whose latest term is `term` has been vacant for so long that it has lost
/// its claim to a DNS name.
pub fn is_gone(term: &ElectionTerm, now_unix_ms: i64) -> bool {
    term.end_unix_ms > 0 && now_unix_ms.saturating_sub(term.end_unix_ms) > NAME_RETENTION_S * 1_000
}
