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
}

impl Eligibility {
    pub fn of(policy: &ElectionPolicy) -> Eligibility {
        let replicas = policy.replicas.iter().flat_map(|replicas| replicas.ids.clone()).collect();
        Eligibility { required_labels: policy.required_labels.clone(), replicas }
    }

    /// Returns why a candidate cannot be elected.
    pub fn reason(&self, candidate: &Candidate) -> Option<String> {
        self.unlisted_reason(candidate).or_else(|| ineligible_reason(candidate, &self.required_labels))
    }

    /// Returns the reason only if it lies in the policy, so that the candidate does not know it.
    pub(super) fn exclusion(&self, candidate: &Candidate) -> Option<String> {
        self.unlisted_reason(candidate).or_else(|| missing_label(candidate, &self.required_labels))
    }

    pub(super) fn accepts_id(&self, id: &str) -> bool {
        let accepts_any = self.replicas.is_empty() || planted::is(Bug::AnyReplica);
        accepts_any || self.replicas.iter().any(|replica| replica == id)
    }

    fn unlisted_reason(&self, candidate: &Candidate) -> Option<String> {
        (!self.accepts_id(&candidate.id)).then(|| "has an ID that is not in the list of replicas".to_owned())
    }
}

/// Returns why a candidate cannot be elected, apart from the list of replicas.
pub fn ineligible_reason<'a>(
    candidate: &Candidate,
    required_labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Option<String> {
    match missing_label(candidate, required_labels) {
        None if !candidate.ineligible => None,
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
