//! Checkers: pure functions that compare the recorded requests and responses with the final
//! history, and return what is wrong. Each checker's tests pass it a correct history and the same
//! history with one error, which it must report.

mod header;
mod lease;
mod linear;
#[cfg(test)]
mod scenario;
mod search;
mod watch;

use std::fmt;

pub use lease::LeaseReport;

use crate::final_history::FinalHistory;
use crate::history::Recording;

/// Guarantees that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Responses match a single copy that executes one operation at a time, each between its
    /// request and its response.
    Linearizability,
    /// Linearizability, checked by a search that ignores revisions.
    Search,
    /// Watches deliver every event once, in order, and whole revisions at a time.
    Watch,
    /// A lease lives at least as long as its holder was promised, and its keys are removed together
    /// with it.
    Lease,
    /// A member's revision and term never go back.
    Header,
    /// All members report the same history.
    Agreement,
    /// Every member serves again after the faults have ended.
    Recovery,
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
    /// Number of keys that the search could not decide.
    pub undecided: usize,
    pub leases: LeaseReport,
}

impl Verdict {
    pub fn violates(&self, guarantee: Guarantee) -> bool {
        self.findings.iter().any(|finding| finding.guarantee == guarantee)
    }
}

/// Runs all checks that apply to any recording.
pub fn all(recording: &Recording, history: &FinalHistory) -> Verdict {
    let mut verdict = Verdict::default();

    let (findings, unknown_applied) = linear::check(recording, history);
    verdict.findings.extend(findings);
    verdict.unknown_applied = unknown_applied;

    let (findings, undecided) = search::check(&recording.operations);
    verdict.findings.extend(findings);
    verdict.undecided = undecided;

    verdict.findings.extend(watch::check(recording, history));

    let (findings, leases) = lease::check(recording, history);
    verdict.findings.extend(findings);
    verdict.leases = leases;

    verdict.findings.extend(header::check(recording));
    verdict
}

/// Reports what should have ended but did not: watches that never received the last events, and
/// abandoned leases that still have keys. Valid only once all faults are over and the cluster had
/// time to finish.
pub fn unfinished(recording: &Recording, history: &FinalHistory) -> Vec<Finding> {
    let lagging_watches = recording.watches.iter().filter_map(|watch| {
        let missed = watch::first_missed(watch, history)?;
        let message = format!(
            "{} never received revision {missed}; the history ends at {}",
            watch.name,
            history.last_revision()
        );
        Some(Finding { guarantee: Guarantee::Watch, message })
    });

    let leases = lease::with_remaining_keys(recording, history).into_iter().map(|lease| {
        let message = format!("lease {lease:x} still has keys long after its last renewal");
        Finding { guarantee: Guarantee::Lease, message }
    });
    lagging_watches.chain(leases).collect()
}
