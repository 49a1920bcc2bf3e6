//! Reads and replaces an election's policy.

use std::collections::BTreeSet;

use prost::Message;
use tenure_proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{ElectionPolicy, ElectionPolicyRequest, ElectionPolicyResponse, ElectionTerm};

use super::keys::Keys;
use super::state::{Candidates, State};
use super::{Attempts, Elections, validate};
use crate::attempt::Attempt;
use crate::numbers::Epoch;
use crate::primitives::{NO_LEASE, Primitives};
use crate::reads::header;
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

impl<P: Primitives> Elections<P> {
    /// Returns the effective policy, after replacing it if the request has a new one.
    pub async fn policy(&self, request: &ElectionPolicyRequest) -> Result<ElectionPolicyResponse, Error> {
        validate::name(&request.name)?;
        let keys = self.keys(&request.name);

        if let Some(policy) = &request.set {
            validate::policy(policy)?;
            self.replace_policy(&request.name, &keys, policy).await?;
            self.run_due_transitions(&keys).await?;
        }

        let state = self.read(&keys, Candidates::None).await?;
        Ok(ElectionPolicyResponse { header: header(state.revision), policy: Some(state.policy.to_message()) })
    }

    /// Refuses a policy that makes a quorum unsafe. A stored one keeps working, and can be changed otherwise.
    pub async fn check_quorum(&self, name: &str, policy: &ElectionPolicy) -> Result<(), Error> {
        validate::name(name)?;
        let state = self.read(&self.keys(name), Candidates::None).await?;
        check_list_change(policy, &state)?;
        let policy = completed(policy, &state)?;
        let current = state.policy;

        let lacked_list = current.has_quorum() && current.eligibility.replicas.is_empty();
        let text = match policy.preemption() {
            _ if policy.quorum() == 0 => return Ok(()),
            _ if policy.replicas.is_none() && !lacked_list => {
                "a quorum needs the list of its replicas, or one replica can count twice under two IDs; set \
                 the replicas, or a quorum of 0"
            }
            // Only final ranks show whether a candidate can win, and they exist only after the term has ended.
            Preemption::Graceful if !(current.preempts && current.has_quorum()) => {
                "a quorum cannot be combined with preemption, because a lagging replica would end terms that \
                 it cannot win; set the preemption to never, and use a transfer instead"
            }
            Preemption::Graceful | Preemption::Never => return Ok(()),
        };
        Err(Refusal::new(Reason::Invalid, text).into())
    }

    async fn replace_policy(&self, name: &str, keys: &Keys, policy: &ElectionPolicy) -> Result<(), Error> {
        let mut attempts = Attempts::default();
        loop {
            let state = self.read(keys, Candidates::None).await?;
            if !state.policy.is_stored() {
                validate::new_name(name)?;
                self.primitives.check_space(policy.encoded_len()).await?;
            }

            let stored = completed(policy, &state)?;
            validate::quorum_of_replicas(&stored)?;
            let mut step = Step::default();
            step.require_unchanged(keys.policy(), state.policy.mod_revision);
            step.put(keys.policy(), &stored, NO_LEASE);
            let after_epoch = Epoch(policy.after_epoch);
            if after_epoch > state.epoch() {
                skip_epochs(keys, &state, after_epoch, &mut step)?;
            }

            if let Attempt::Done(_) = attempts.record(keys, self.commit(step).await)? {
                return Ok(());
            }
        }
    }
}

/// Refuses a list whose quorum could miss commits. Only a leader can copy them to the next list, and only
/// the majorities of lists that differ by one replica overlap.
fn check_list_change(policy: &ElectionPolicy, state: &State) -> Result<(), Refusal> {
    let current = &state.policy.eligibility;
    let before: BTreeSet<&String> = current.replicas.iter().collect();
    let after: BTreeSet<&String> = policy.replicas.iter().flat_map(|replicas| &replicas.ids).collect();

    // A list from before a recovery says nothing about where the commits are.
    let may_have_commits = state.policy.has_quorum()
        && state.last_leader().is_some()
        && !current.may_be_outdated(state.last_leader(), state.cluster_id);
    if policy.confirmed || !may_have_commits || before.is_empty() || after.is_empty() {
        return Ok(());
    }

    let remedy = match before.symmetric_difference(&after).count() {
        0 => return Ok(()),
        1 if state.has_leader => return Ok(()),
        1 => "wait for a leader",
        _ => "add or remove one replica at a time, while a leader works",
    };
    let text = format!(
        "a quorum of the new list could miss acknowledged commits; {remedy}, or accept that with \
         `confirmed` (--yes)"
    );
    Err(Refusal::new(Reason::Invalid, text))
}

/// Makes `step` replace the latest term with an ended one that has `epoch` and no leader. The history lacks
/// it, so observers see a gap.
fn skip_epochs(keys: &Keys, state: &State, epoch: Epoch, step: &mut Step) -> Result<(), Refusal> {
    if !state.is_free() {
        let text = format!(
            "cannot skip to epoch {epoch} while the leader of epoch {} may work; stop it first",
            state.epoch()
        );
        return Err(Refusal::new(Reason::Invalid, text));
    }

    let term = ElectionTerm {
        epoch: epoch.0,
        end: End::Resigned.into(),
        note: "epochs were skipped".to_owned(),
        start_unix_ms: state.unix_ms,
        end_unix_ms: state.unix_ms,
        ..ElectionTerm::default()
    };
    let term_revision = state.last.as_ref().map_or(0, |last| last.mod_revision);
    step.require_unchanged(keys.latest_term(), term_revision);
    step.put(keys.latest_term(), &term, NO_LEASE);
    Ok(())
}

/// Returns the policy to store. What a request omits of the quorum and the replicas is kept, so that a
/// client that does not know them cannot remove them.
fn completed(requested: &ElectionPolicy, state: &State) -> Result<ElectionPolicy, Refusal> {
    let current = &state.policy.eligibility;
    let current_ids = &current.replicas;
    let ids = requested.replicas.as_ref().map_or(current_ids, |replicas| &replicas.ids).clone();
    let majority = |ids: &[String]| tenure_proto::majority(ids.len()) as i64;

    // Version 0.7.0 does not store the choice.
    let was_majority = !current_ids.is_empty() && current.quorum == majority(current_ids);
    let was_chosen = state.policy.has_quorum() && (state.policy.is_quorum_chosen || !was_majority);
    let is_listed = requested.replicas.is_some() && !ids.is_empty();

    let quorum = match requested.quorum {
        Some(quorum) => quorum,
        None if is_listed && !was_chosen => majority(&ids),
        None if is_listed && ids.len() != current_ids.len() && current.quorum < majority(&ids) => {
            let text = format!(
                "the chosen quorum of {} is no majority of {} replicas; name the quorum with the list",
                current.quorum,
                ids.len()
            );
            return Err(Refusal::new(Reason::Invalid, text));
        }
        None => current.quorum,
    };

    // A client that sends back what it has read chooses nothing.
    let is_named = requested.quorum.is_some() && (requested.quorum_chosen || quorum != current.quorum);
    let is_set_again = is_listed && (requested.replicas_cluster_id == 0 || ids != *current_ids);
    Ok(ElectionPolicy {
        replicas_cluster_id: if is_set_again { state.cluster_id } else { current.replicas_cluster_id },
        after_epoch: 0,
        confirmed: false,
        quorum: Some(quorum).filter(|quorum| *quorum > 0),
        quorum_chosen: quorum > 0 && (was_chosen || is_named),
        replicas: (!ids.is_empty()).then_some(Replicas { ids }),
        ..requested.clone()
    })
}
