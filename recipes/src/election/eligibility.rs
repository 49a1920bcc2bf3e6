//! Decides which candidates can be elected. Each reason is the rest of a sentence that starts with the
//! candidate.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::{Candidate, ElectionPolicy};

use crate::planted::{self, Bug};

/// The part of a policy that excludes candidates.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Eligibility {
    pub(super) required_labels: BTreeMap<String, String>,
    /// Empty if any ID is accepted.
    pub(super) replicas: Vec<String>,
    /// The cluster in which the replicas were set.
    pub(super) replicas_cluster_id: u64,
    /// 0 if there is none.
    pub(super) quorum: i64,
}

impl Eligibility {
    pub fn of(policy: &ElectionPolicy) -> Eligibility {
        let replicas = policy.replicas.iter().flat_map(|replicas| replicas.ids.clone()).collect();
        Eligibility {
            required_labels: policy.required_labels.clone(),
            replicas,
            replicas_cluster_id: policy.replicas_cluster_id,
            quorum: policy.quorum(),
        }
    }

    /// Returns why a candidate cannot be elected.
    pub fn reason(&self, candidate: &Candidate) -> Option<String> {
        self.exclusion(candidate).or_else(|| ineligible_reason(candidate, &self.required_labels))
    }

    /// Returns the reason only if it lies in the policy, so that the candidate does not know it.
    pub(super) fn exclusion(&self, candidate: &Candidate) -> Option<String> {
        if !self.accepts_id(&candidate.id) {
            return Some("has an ID that is not in the list of replicas".to_owned());
        }
        if self.lacks_quorum_for(candidate) {
            let text = "has a final rank function, which needs a quorum; set one with `tenure policy election \
                        NAME --replicas ID,...`";
            return Some(text.to_owned());
        }
        missing_label(candidate, &self.required_labels)
    }

    pub fn lacks_quorum_for(&self, candidate: &Candidate) -> bool {
        candidate.needs_quorum && self.quorum == 0
    }

    /// Returns whether the list stems from a backup, and no term has started by it since.
    pub(super) fn may_be_outdated(&self, last_leader: Option<&Candidate>, cluster_id: u64) -> bool {
        let last_report = last_leader.and_then(|leader| leader.report);
        !self.replicas.is_empty()
            && self.replicas_cluster_id != cluster_id
            && last_report.is_none_or(|report| report.cluster_id != cluster_id)
    }

    pub(super) fn accepts_id(&self, id: &str) -> bool {
        let accepts_any = self.replicas.is_empty() || planted::is(Bug::AnyReplica);
        accepts_any || self.replicas.iter().any(|replica| replica == id)
    }
}

/// Returns why a candidate cannot be elected, apart from the list of replicas.
pub fn ineligible_reason<'a>(
    candidate: &Candidate,
    required_labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Option<String> {
    match missing_label(candidate, required_labels) {
        None if !candidate.ineligible => None,
        None if !candidate.decline_reason.is_empty() => {
            Some(format!("declines: {}", candidate.decline_reason))
        }
        None if candidate.live_rank => {
            Some("has no rank: its application declines, fails or hangs".to_owned())
        }
        None => Some("has declared itself ineligible".to_owned()),
        reason => reason,
    }
}

fn missing_label<'a>(
    candidate: &Candidate,
    required_labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Option<String> {
    let mut required_labels = required_labels.into_iter();
    let (name, value) = required_labels.find(|(name, value)| candidate.labels.get(*name) != Some(*value))?;
    Some(format!("lacks the required label {name}={value}"))
}
