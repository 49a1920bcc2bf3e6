//! Counts the final ranks of an election with a quorum.
//!
//! A report promises that its candidate follows no ended term. If each commit is on W of M
//! replicas, and N + W > M, then one of any N reporters has every commit, and the former leader can
//! complete no further one. This is the view change of Viewstamped Replication. No timer may
//! therefore replace a report.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::tenure::v1::{Candidate, RankReport};

use super::state::ineligible_reason;
use crate::planted::{self, Bug};

/// Maximum number of candidates in each list of a description.
const NAMED_MAX: usize = 5;

/// The reports for one vacancy.
pub(crate) struct Reports<'a> {
    quorum: usize,
    /// Eligible candidates with a report, in the order in which they were given.
    reported: Vec<&'a Candidate>,
    /// Eligible candidates without one.
    silent: Vec<&'a Candidate>,
    ineligible: Vec<&'a Candidate>,
}

impl<'a> Reports<'a> {
    pub fn new(
        quorum: i64,
        vacancy: RankReport,
        candidates: impl Iterator<Item = &'a Candidate>,
        required_labels: &BTreeMap<String, String>,
    ) -> Reports<'a> {
        let (eligible, ineligible): (Vec<_>, Vec<_>) =
            candidates.partition(|candidate| ineligible_reason(candidate, required_labels).is_none());
        let is_current = |report| report == vacancy || planted::is(Bug::OldReport);
        let (reported, silent) = eligible.into_iter().partition(|one| one.report.is_some_and(is_current));

        Reports { quorum: usize::try_from(quorum).unwrap_or(0), reported, silent, ineligible }
    }

    /// Returns the first candidate with a report, once there are enough reports.
    pub fn winner(&self) -> Option<&'a Candidate> {
        // A restarted replica stands twice until its former session has expired.
        let count =
            if planted::is(Bug::DoubleReport) { self.reported.len() } else { ids(&self.reported).len() };
        self.reported.first().copied().filter(|_| count >= self.quorum)
    }

    pub fn includes(&self, candidate: &Candidate) -> bool {
        self.reported.iter().any(|one| one.id == candidate.id && one.session_id == candidate.session_id)
    }

    /// Returns whether the eligible candidates could form the quorum, with a `leader` that stands again.
    pub fn is_attainable(&self, leader: Option<&'a Candidate>) -> bool {
        ids(self.reported.iter().chain(&self.silent).chain(&leader)).len() >= self.quorum
    }

    /// Says who has reported and who has not. `last_leader` is named if it no longer stands.
    pub fn describe(&self, last_leader: Option<&Candidate>) -> String {
        let reported = ids(&self.reported);
        let standing = ids(self.reported.iter().chain(&self.silent).chain(&self.ineligible));
        let (live, fixed): (Vec<&Candidate>, Vec<_>) = self.silent.iter().partition(|one| one.live_rank);
        let absent = last_leader.filter(|leader| !standing.contains(leader.id.as_str()));

        let mut text = format!("{} of {} required final ranks reported", reported.len(), self.quorum);
        if !reported.is_empty() {
            text.push_str(&format!(", by {}", list(&reported)));
        }
        if reported.len() < self.reported.len() {
            text.push_str(" (candidates with the same ID count once)");
        }

        let missing = [
            (ids(&live), "still reading, or a client of version 0.5.0"),
            (ids(&fixed), "no rank function or --rank-command"),
            (ids(&self.ineligible), "ineligible"),
            (ids(&absent), "the last leader, not standing"),
        ];
        for (ids, cause) in missing.iter().filter(|(ids, _)| !ids.is_empty()) {
            text.push_str(&format!("; none from {} ({cause})", list(ids)));
        }
        if standing.len() < self.quorum {
            text.push_str("; too few candidates stand");
        }
        text
    }
}

fn ids<'a: 'b, 'b>(candidates: impl IntoIterator<Item = &'b &'a Candidate>) -> BTreeSet<&'a str> {
    candidates.into_iter().map(|candidate| candidate.id.as_str()).collect()
}

fn list(ids: &BTreeSet<&str>) -> String {
    let named = ids.iter().copied().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match ids.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
