//! Counts the final ranks of an election with a quorum.
//!
//! A report promises that its candidate follows no ended term. If each commit is on W of M
//! replicas, and N + W > M, then one of any N reporters has every commit, and the former leader can
//! complete no further one. This is the view change of Viewstamped Replication. No timer may
//! therefore replace a report.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::tenure::v1::{Candidate, FinalRank, RankReport};

use super::eligibility::Eligibility;
use crate::numbers::HasSession;
use crate::planted::{self, Bug};

/// Maximum number of candidates in each list of a description.
const NAMED_MAX: usize = 5;
/// Maximum number of final ranks in the record of a term.
const RECORDED_MAX: usize = 16;

/// The reports for one vacancy.
pub struct Reports<'a> {
    quorum: usize,
    eligibility: &'a Eligibility,
    /// Eligible candidates with a report, in the order in which they were given.
    reported: Vec<&'a Candidate>,
    /// Eligible candidates without one.
    silent: Vec<&'a Candidate>,
    ineligible: Vec<&'a Candidate>,
    last_leader: Option<&'a Candidate>,
    is_list_outdated: bool,
}

impl<'a> Reports<'a> {
    pub fn new(
        vacancy: RankReport,
        last_leader: Option<&'a Candidate>,
        candidates: impl Iterator<Item = &'a Candidate>,
        eligibility: &'a Eligibility,
    ) -> Reports<'a> {
        let (eligible, ineligible): (Vec<_>, Vec<_>) =
            candidates.partition(|candidate| eligibility.reason(candidate).is_none());
        let is_current = |report| report == vacancy || planted::is(Bug::OldReport);
        let (reported, silent) = eligible.into_iter().partition(|one| one.report.is_some_and(is_current));

        let quorum = usize::try_from(eligibility.quorum).unwrap_or(0);
        let is_list_outdated = eligibility.may_be_outdated(last_leader, vacancy.cluster_id);
        Reports { quorum, eligibility, reported, silent, ineligible, last_leader, is_list_outdated }
    }

    /// Returns a candidate that is not in the list of replicas, and has a greater rank than all that have
    /// reported. Looks for one only after a recovery: the restored list may be outdated, and such a
    /// candidate may have joined after the backup and have acknowledged commits that the others lack.
    pub fn unlisted_ahead(&self) -> Option<&'a Candidate> {
        if !self.is_list_outdated {
            return None;
        }
        let greatest = self.reported.iter().map(|one| one.rank).max();
        let is_ahead = |one: &&Candidate| one.live_rank && greatest.is_none_or(|rank| one.rank > rank);
        self.ineligible.iter().copied().filter(is_ahead).find(|one| !self.eligibility.accepts_id(&one.id))
    }

    /// Returns the first candidate with a report, once there are enough reports.
    pub fn winner(&self) -> Option<&'a Candidate> {
        // A restarted replica stands twice until its former session has expired.
        let count =
            if planted::is(Bug::DoubleReport) { self.reported.len() } else { ids(&self.reported).len() };
        self.reported.first().copied().filter(|_| count >= self.quorum && self.unlisted_ahead().is_none())
    }

    pub(super) fn quorum(&self) -> usize {
        self.quorum
    }

    pub fn includes(&self, candidate: &Candidate) -> bool {
        self.reported.iter().any(|one| one.id == candidate.id && one.session() == candidate.session())
    }

    pub fn final_ranks(&self) -> Vec<FinalRank> {
        let recorded = self.reported.iter().take(RECORDED_MAX);
        recorded.map(|one| FinalRank { candidate_id: one.id.clone(), rank: one.rank }).collect()
    }

    /// Returns whether the eligible candidates could form the quorum, with a `leader` that stands again.
    pub fn is_attainable(&self, leader: Option<&'a Candidate>) -> bool {
        let leader = leader.filter(|leader| self.eligibility.accepts_id(&leader.id));
        ids(self.reported.iter().chain(&self.silent).chain(&leader)).len() >= self.quorum
    }

    /// Says who has reported and who has not. The last leader is named if it no longer stands.
    pub fn describe(&self) -> String {
        let last_leader = self.last_leader;
        let reported = ids(&self.reported);
        let standing = self.standing();
        let (live, fixed): (Vec<&Candidate>, Vec<_>) = self.silent.iter().partition(|one| one.live_rank);
        let absent = last_leader.filter(|leader| !standing.contains(leader.id.as_str()));

        let mut text = format!("{} of {} required final ranks reported", reported.len(), self.quorum);
        if !reported.is_empty() {
            text.push_str(&format!(", by {}", list(&reported)));
        }
        if reported.len() < self.reported.len() {
            text.push_str(" (candidates with the same ID count once)");
        }

        text.push_str(&none_from(&ids(&live), "still reading"));
        text.push_str(&self.describe_unable(&fixed, last_leader));
        text.push_str(&none_from(&ids(&absent), "the last leader, not standing"));
        if standing.len() < self.quorum {
            text.push_str("; too few candidates stand");
        }
        if let Some(Candidate { id, .. }) = self.unlisted_ahead() {
            text.push_str(&format!(
                "; {id} is ahead, and the list is from before a recovery, so set it again"
            ));
        }
        text
    }

    /// Says who is missing, if the others could not form the quorum after the loss of `leader`.
    pub fn describe_shortage(&self, leader: &Candidate) -> Option<String> {
        let others = self.reported.iter().chain(&self.silent).filter(|one| one.id != leader.id);
        let (able, fixed): (Vec<&Candidate>, Vec<_>) = others.partition(|one| can_report(one));

        let count = ids(&able).len();
        (count < self.quorum).then(|| {
            let unable = self.describe_unable(&fixed, Some(leader));
            format!(
                "without {}, {count} of {} required final ranks could be reported{unable}",
                leader.id, self.quorum
            )
        })
    }

    /// Lists the candidates with a `fixed` rank, the ineligible ones, and the absent replicas but `leader`.
    fn describe_unable(&self, fixed: &[&Candidate], leader: Option<&Candidate>) -> String {
        let standing = self.standing();
        let is_absent = |id: &&str| !standing.contains(id) && leader.is_none_or(|leader| leader.id != *id);
        let absent = self.eligibility.replicas.iter().map(String::as_str).filter(is_absent).collect();
        let (listed, unlisted): (Vec<&Candidate>, Vec<_>) =
            self.ineligible.iter().partition(|one| self.eligibility.accepts_id(&one.id));

        [
            none_from(&ids(fixed), "no rank function or --rank-command"),
            none_from(&ids(&listed), "ineligible"),
            none_from(&ids(&unlisted), "not in the list of replicas"),
            none_from(&absent, "not standing"),
            self.describe_declines(),
        ]
        .concat()
    }

    /// Lists the reasons that candidates give for declining, each after a semicolon.
    pub fn describe_declines(&self) -> String {
        let mut by_reason: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for candidate in self.ineligible.iter().filter(|one| !one.decline_reason.is_empty()) {
            by_reason.entry(&candidate.decline_reason).or_default().insert(&candidate.id);
        }

        let describe = |(reason, ids): (&&str, &BTreeSet<&str>)| {
            let verb = if ids.len() == 1 { "declines" } else { "decline" };
            format!("; {} {verb}: {reason}", list(ids))
        };
        by_reason.iter().take(NAMED_MAX).map(describe).collect()
    }

    fn standing(&self) -> BTreeSet<&'a str> {
        ids(self.reported.iter().chain(&self.silent).chain(&self.ineligible))
    }
}

/// Returns whether a candidate can report a final rank. The libraries track their candidacies, and report
/// only through a rank function.
pub(super) fn can_report(candidate: &Candidate) -> bool {
    candidate.live_rank || candidate.acquisition_id == 0
}

fn none_from(ids: &BTreeSet<&str>, cause: &str) -> String {
    if ids.is_empty() { String::new() } else { format!("; none from {} ({cause})", list(ids)) }
}

fn ids<'a: 'b, 'b>(candidates: impl IntoIterator<Item = &'b &'a Candidate>) -> BTreeSet<&'a str> {
    candidates.into_iter().map(|candidate| candidate.id.as_str()).collect()
}

pub(super) fn list(ids: &BTreeSet<&str>) -> String {
    let named = ids.iter().copied().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match ids.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
