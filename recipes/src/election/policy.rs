//! Reads and replaces an election's policy.

use prost::Message;
use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_proto::tenure::v1::{ElectionPolicy, ElectionPolicyRequest, ElectionPolicyResponse};

use super::keys::Keys;
use super::state::{Candidates, Policy};
use super::{Attempts, Elections, header, ops, validate};
use crate::attempt::Attempt;
use crate::primitives::{NO_LEASE, Primitives};
use crate::refusal::{Error, Reason, Refusal};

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

    /// Refuses a policy that newly combines a quorum with preemption. Only final ranks show whether a
    /// candidate can win, and they exist only after the term has ended.
    pub async fn check_preemption(&self, name: &str, policy: &ElectionPolicy) -> Result<(), Error> {
        if policy.preemption() != Preemption::Graceful {
            return Ok(());
        }

        validate::name(name)?;
        let current = self.read(&self.keys(name), Candidates::None).await?.policy;
        if completed(policy, &current).quorum() == 0 || (current.preempts && current.has_quorum()) {
            return Ok(());
        }
        let text = "a quorum cannot be combined with preemption, because a lagging replica would end terms \
                    that it cannot win; set the preemption to never, and use a transfer instead";
        Err(Refusal::new(Reason::Invalid, text).into())
    }

    async fn replace_policy(&self, name: &str, keys: &Keys, policy: &ElectionPolicy) -> Result<(), Error> {
        let mut attempts = Attempts::default();
        loop {
            let current = self.read(keys, Candidates::None).await?.policy;
            if !current.is_stored() {
                validate::new_name(name)?;
                self.primitives.check_space(policy.encoded_len()).await?;
            }

            let policy = completed(policy, &current);
            validate::quorum_of_replicas(&policy)?;
            let txn = TxnRequest {
                compare: vec![ops::modified_at(keys.policy(), current.mod_revision)],
                success: vec![ops::put(keys.policy(), &policy, NO_LEASE)],
                failure: Vec::new(),
            };
            if let Attempt::Done(_) = attempts.record(keys, self.commit(txn).await)? {
                return Ok(());
            }
        }
    }
}

/// Returns the policy to store. What a request omits of the quorum and the replicas is kept, so that a
/// client that does not know them cannot remove them.
fn completed(requested: &ElectionPolicy, current: &Policy) -> ElectionPolicy {
    let current_ids = &current.eligibility.replicas;
    let majority = |ids: &[String]| ids.len() as i64 / 2 + 1;

    let default_quorum = match &requested.replicas {
        Some(Replicas { ids }) if !ids.is_empty() => {
            // Lowering a quorum that an operator has chosen could lose commits.
            let was_majority = !current_ids.is_empty() && current.quorum == majority(current_ids);
            let chosen = if was_majority { 0 } else { current.quorum.min(ids.len() as i64) };
            majority(ids).max(chosen)
        }
        _ => current.quorum,
    };

    let ids = requested.replicas.as_ref().map_or(current_ids, |replicas| &replicas.ids).clone();
    ElectionPolicy {
        quorum: Some(requested.quorum.unwrap_or(default_quorum)).filter(|quorum| *quorum > 0),
        replicas: (!ids.is_empty()).then_some(Replicas { ids }),
        ..requested.clone()
    }
}
