//! Checkers: pure functions that compare a recording with the final history, and return what is
//! wrong. Each checker's tests pass it a correct history and the same history with one error, which
//! it must report.

mod header;
mod lease;
mod linear;
mod maximum;
mod model;
#[cfg(test)]
mod scenario;
mod search;
mod watch;
mod writes;

use std::fmt;

pub use lease::LeaseReport;
pub use linear::LeaseHeaders;
pub use watch::first_missed;

use super::{FinalHistory, Recording};
use maximum::Maximum;

/// Guarantees that are checked. A violation of one often violates later ones too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// No request is applied twice.
    AtMostOnce,
    /// Responses match a single copy that executes one operation at a time, each between its
    /// request and its response.
    Linearizability,
    /// Linearizability, checked by a search that does not rely on the order of revisions.
    Search,
    /// Watches deliver every event once, in order, and whole revisions at a time.
    Watch,
    /// A lease lives at least as long as its holder was promised, and its keys are removed together
    /// with it.
    Lease,
    /// A member's revision and term never go back.
    Header,
    /// All members report the same history. Only the owner of the cluster can check this.
    Agreement,
    /// Every member serves again after the faults have ended. Only the owner of the cluster can
    /// check this.
    Recovery,
}

impl Guarantee {
    pub fn finding(self, message: String) -> Finding {
        Finding { guarantee: self, message }
    }
}

/// A violation of a guarantee.
#[derive(Clone, Debug)]
pub struct Finding {
    pub guarantee: Guarantee,
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.guarantee, self.message)
    }
}

/// Findings and statistics of all checks.
#[derive(Debug, Default)]
pub struct Verdict {
    pub findings: Vec<Finding>,
    /// Number of writes that happened although their outcome was unknown.
    pub unknown_applied: usize,
    /// Revisions that deleted the keys of leases without a request.
    pub expiries: Vec<i64>,
    /// Number of keys that the search could not decide.
    pub undecided: usize,
    pub leases: LeaseReport,
}

impl Verdict {
    pub fn violates(&self, guarantee: Guarantee) -> bool {
        self.findings.iter().any(|finding| finding.guarantee == guarantee)
    }
}

/// Runs all checks that apply to any recording. The findings are ordered by guarantee.
pub fn all(recording: &Recording, history: &FinalHistory, lease_headers: LeaseHeaders) -> Verdict {
    let operations = &recording.operations;
    let observed = observed_revisions(recording);
    let mut findings = Vec::new();

    let writes = writes::attribute(operations, history, &observed, &mut findings);
    linear::check_responses(operations, history, &mut findings);
    linear::check_order(operations, &writes, &observed, lease_headers, &mut findings);

    // The search is slowest on a wrong history, so it is skipped if that is known already.
    let mut undecided = 0;
    if findings.is_empty() {
        undecided = search::check(operations, history, &mut findings);
    }

    findings.extend(recording.watches.iter().filter_map(|watch| watch::check(watch, history)));
    let leases = lease::check(operations, history, &writes, &observed, &mut findings);
    header::check(operations, &mut findings);
    findings.sort_by_key(|finding| finding.guarantee);

    let applied = writes.revisions.keys().map(|index| &operations[*index]);
    let unknown_applied = applied.filter(|operation| operation.response().is_none()).count();
    Verdict { findings, unknown_applied, expiries: writes.expiries, undecided, leases }
}

/// Reports what should have ended but did not: watches that never received the last events, and
/// abandoned leases that still have keys. Valid only once all faults are over and the cluster had
/// time to finish.
pub fn unfinished(recording: &Recording, history: &FinalHistory) -> Vec<Finding> {
    let last = history.last_revision();
    let lagging_watches = recording.watches.iter().filter_map(|watch| {
        let missed = first_missed(watch, history)?;
        let key = &watch.key;
        let message =
            format!("a watch of {key:?} never received revision {missed}; the history ends at {last}");
        Some(Guarantee::Watch.finding(message))
    });

    let leases = lease::with_remaining_keys(history).into_iter().map(|lease| {
        Guarantee::Lease.finding(format!("lease {lease:x} still has keys long after its last renewal"))
    });
    lagging_watches.chain(leases).collect()
}

/// Returns the highest revision that any client had seen in a header, over time.
fn observed_revisions(recording: &Recording) -> Maximum<i64> {
    let operations = recording.operations.iter();
    let responses =
        operations.filter_map(|operation| Some((operation.completed_at?, operation.header()?.revision)));

    let deliveries = recording.watches.iter().flat_map(|watch| watch.deliveries());
    let deliveries = deliveries.map(|delivery| (delivery.at, delivery.header.revision));
    Maximum::new(responses.chain(deliveries))
}
