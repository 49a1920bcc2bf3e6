//! Validates requests about elections before anything is sent to the store.

use std::collections::BTreeSet;

use tenure_proto::tenure::v1::{
    CampaignRequest, ElectionPolicy, ElectionProclaimRequest, ElectionResignRequest, TransferRequest,
    UpdateCandidateRequest,
};

use crate::check;
use crate::numbers::{HasSession, HasToken, SessionId, Token};
use crate::refusal::{Reason, Refusal};

/// Maximum number of candidates per election. All of them are read to choose a leader.
pub const CANDIDATES_MAX: usize = 1_000;
/// Maximum length of a published value in bytes. The history keeps the last one of each term.
pub const VALUE_BYTES_MAX: usize = 8 << 10;

const REPLICAS_MAX: usize = 64;
const PAUSE_S_MAX: i64 = 3_600;
const TENURE_S_MAX: i64 = 86_400;
const HISTORY_TERMS_MAX: i64 = 10_000;
const SKIPPED_EPOCH_MAX: i64 = 1_000_000_000_000;

pub(super) fn name(name: &str) -> Result<(), Refusal> {
    check::name("election", name)
}

pub(super) fn new_name(name: &str) -> Result<(), Refusal> {
    check::printable(Reason::NameInvalid, "the election name", name)
}

pub(super) fn candidate(name: &str, id: &str, session: SessionId) -> Result<(), Refusal> {
    check::name("election", name)?;
    check::id("candidate", id)?;
    check::session(session)
}

pub(super) fn campaign(request: &CampaignRequest) -> Result<(), Refusal> {
    candidate(&request.name, &request.candidate_id, request.session())?;
    new_name(&request.name)?;
    check::printable(Reason::IdInvalid, "the candidate id", &request.candidate_id)?;
    check::labels(&request.labels)?;
    check::printable_labels(&request.labels)?;
    check_value(&request.value)
}

pub(super) fn update(request: &UpdateCandidateRequest) -> Result<(), Refusal> {
    candidate(&request.name, &request.candidate_id, request.session())?;
    check::labels(&request.labels)?;
    check::printable_labels(&request.labels)?;
    check_value(request.value())?;
    if request.ended_epoch.is_some() && request.rank.is_none() {
        return Err(Refusal::new(
            Reason::Invalid,
            "ended_epoch needs a rank; set both to report a final rank",
        ));
    }
    check_seq(request.seq)
}

pub(super) fn proclaim(request: &ElectionProclaimRequest) -> Result<(), Refusal> {
    name(&request.name)?;
    token(request.token())?;
    check_value(&request.value)?;
    check_seq(request.seq)
}

pub(super) fn resign(request: &ElectionResignRequest) -> Result<(), Refusal> {
    name(&request.name)?;
    token(request.token())?;
    check::optional_id("successor", &request.successor_id)?;
    check::note(&request.note)
}

pub(super) fn transfer(request: &TransferRequest) -> Result<(), Refusal> {
    name(&request.name)?;
    check::id("transfer", &request.transfer_id)?;
    check::printable(Reason::IdInvalid, "the transfer id", &request.transfer_id)?;
    check::optional_id("candidate", &request.to_candidate_id)?;
    check::hosts(&request.leave_hosts, crate::drained_hosts::NAMES_MAX)?;
    let is_named = !request.to_candidate_id.is_empty();
    if !is_named && (request.accept_loss || request.to_session_id != 0) {
        return Err(Refusal::new(Reason::Invalid, "accept_loss and to_session_id need to_candidate_id"));
    }
    if !request.leave_hosts.is_empty() && (is_named || request.skip_delay) {
        return Err(Refusal::new(
            Reason::Invalid,
            "leave_hosts cannot be combined with a target or skip_delay",
        ));
    }
    check::optional_id("requester", &request.requested_by)?;
    if request.accept_loss && request.epoch.is_none() {
        let text =
            "accept_loss needs the epoch that has ended, so that a late copy cannot end a later vacancy";
        return Err(Refusal::new(Reason::Invalid, text));
    }
    check_range("deadline_s", request.deadline_s, PAUSE_S_MAX)
}

pub(super) fn token(token: Token) -> Result<(), Refusal> {
    if token > Token::NONE {
        return Ok(());
    }
    let text = format!("token must be positive, got {token}; use the token of the leader's term");
    Err(Refusal::new(Reason::Invalid, text))
}

pub(super) fn policy(policy: &ElectionPolicy) -> Result<(), Refusal> {
    check_range("settle_s", policy.settle_s, PAUSE_S_MAX)?;
    check_range("lock_delay_s", policy.lock_delay_s, PAUSE_S_MAX)?;
    check_range("min_tenure_s", policy.min_tenure_s, TENURE_S_MAX)?;
    check_range("preemption_grace_s", policy.preemption_grace_s, PAUSE_S_MAX)?;
    check_range("history_terms", policy.history_terms, HISTORY_TERMS_MAX)?;
    check_range("after_epoch", policy.after_epoch, SKIPPED_EPOCH_MAX)?;
    check_range("quorum", policy.quorum(), CANDIDATES_MAX as i64)?;
    if let Some(replicas) = &policy.replicas {
        check_replicas(&replicas.ids)?;
    }
    check::labels(&policy.required_labels)
}

pub(super) fn quorum_of_replicas(policy: &ElectionPolicy) -> Result<(), Refusal> {
    match policy.replicas.as_ref().map(|replicas| replicas.ids.len() as i64) {
        Some(count) if count < policy.quorum() => {
            let text = format!("the quorum must not exceed the {count} replicas, got {}", policy.quorum());
            Err(Refusal::new(Reason::Invalid, text))
        }
        _ => Ok(()),
    }
}

fn check_replicas(ids: &[String]) -> Result<(), Refusal> {
    if ids.len() > REPLICAS_MAX {
        let text = format!("an election can have at most {REPLICAS_MAX} replicas, got {}", ids.len());
        return Err(Refusal::new(Reason::Invalid, text));
    }

    let mut seen = BTreeSet::new();
    for id in ids {
        check::id("replica", id)?;
        check::printable(Reason::IdInvalid, "the replica id", id)?;
        if !seen.insert(id) {
            return Err(Refusal::new(Reason::Invalid, format!("the replica {id:?} is listed twice")));
        }
    }
    Ok(())
}

fn check_range(field: &str, value: i64, max: i64) -> Result<(), Refusal> {
    if (0..=max).contains(&value) {
        return Ok(());
    }
    Err(Refusal::new(Reason::Invalid, format!("{field} must be between 0 and {max}, got {value}")))
}

fn check_seq(seq: i64) -> Result<(), Refusal> {
    if seq > 0 {
        return Ok(());
    }
    let text =
        format!("seq must be at least 1, got {seq}; increment it for each update so that retries are safe");
    Err(Refusal::new(Reason::Invalid, text))
}

fn check_value(value: &str) -> Result<(), Refusal> {
    if value.len() <= VALUE_BYTES_MAX {
        return Ok(());
    }

    let text = format!(
        "value must be at most {VALUE_BYTES_MAX} bytes, got {}; publish a reference to larger data",
        value.len()
    );
    Err(Refusal::new(Reason::Invalid, text))
}
