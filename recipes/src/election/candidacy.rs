//! The calls of a candidate: entering the election, updating its data and withdrawing.

use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::tenure::v1::stand_response::Outcome as Stood;
use tenure_proto::tenure::v1::update_candidate_response::Outcome as Updated;
use tenure_proto::tenure::v1::withdraw_response::Outcome as Withdrew;
use tenure_proto::tenure::v1::{
    CampaignRequest, Candidate, ElectionResignRequest, ElectionTerm, StandResponse, UpdateCandidateRequest,
    UpdateCandidateResponse, WithdrawRequest, WithdrawResponse,
};

use super::keys::Keys;
use super::state::State;
use super::wellformed::{self, CANDIDATES_MAX};
use super::{Elections, Tries, asked, header};
use crate::guard;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Fresh, Reads, decode};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;
use crate::tracking::{self, slot::Slot};

impl<P: Primitives> Elections<P> {
    /// Becomes a candidate, unless it already is one, and returns its state.
    pub async fn stand(&self, request: &CampaignRequest) -> Result<StandResponse, Error> {
        let keys = self.keys(&request.name);
        let (state, _) = self.enqueue(&keys, request, false).await?;
        stands(&keys, &state, &request.candidate_id, request.session_id)
            .ok_or_else(|| Refusal::session_gone(request.session_id).into())
    }

    /// Becomes a candidate, unless it already is one. Returns the state after all due transitions.
    ///
    /// With `may_reconnect`, an untracked candidate that has not been told that it was deposed does
    /// not stand again. Its term is returned instead.
    pub(super) async fn enqueue(
        &self,
        keys: &Keys,
        request: &CampaignRequest,
        may_reconnect: bool,
    ) -> Result<(State, Option<ElectionTerm>), Error> {
        wellformed::campaign(request)?;
        let id = &request.candidate_id;
        let session = request.session_id;
        let tracked = request.acquisition_id != 0;
        let is_own = |candidate: &Candidate| !tracked || candidate.acquisition_id == request.acquisition_id;

        let mut tries = Tries::default();
        loop {
            // In this order, a used id whose candidate is missing has certainly ended.
            let slot =
                Slot::read(&self.primitives, &self.root, session, request.acquisition_id, Fresh::Now).await?;
            let state = self.read(keys).await?;
            let standing = state.standing(id, session);
            if standing.is_some_and(is_own) {
                break;
            }

            let mut step = Step::default();
            if let Some(slot) = slot {
                slot.check_unused()?;
                slot.consume(&mut step, &self.root);
            } else if may_reconnect && let Some(term) = self.deposed_term(keys, id, session, &state).await? {
                return Ok((state, Some(term)));
            }
            if standing.is_some() {
                let text = format!(
                    "candidate {id:?} of this session already stands in election {:?}; use another id",
                    keys.name()
                );
                return Err(Refusal::new(Reason::IdentityConflict, text).into());
            }
            if state.candidates.len() >= CANDIDATES_MAX {
                let text =
                    format!("election {:?} has {CANDIDATES_MAX} candidates and takes no more", keys.name());
                return Err(Refusal::new(Reason::QueueFull, text).into());
            }

            let mut txn = enter_candidate(keys, &state, request);
            step.append_to(&mut txn);
            let tried = match self.primitives.txn(txn).await {
                Err(Failure::LeaseUnknown) => return Err(Refusal::session_gone(session).into()),
                answer => answer.map(|response| response.succeeded.then(|| asked::revision(&response))),
            };
            if tries.count(keys, tried)?.is_some() {
                break;
            }
        }

        let state = self.help(keys).await?;
        if tracked && !state.standing(id, session).is_some_and(is_own) {
            return Err(Refusal::acquisition_ended().into());
        }
        Ok((state, None))
    }

    /// Returns the term of an untracked leader that has not been told that it was deposed.
    async fn deposed_term(
        &self,
        keys: &Keys,
        id: &str,
        session: i64,
        state: &State,
    ) -> Result<Option<ElectionTerm>, Failure> {
        let reads = Reads::default().key(keys.deposed(id, session));
        let mut found = reads.run(&self.primitives, Fresh::Since(state.revision)).await?;
        found.take_one().as_ref().map(decode).transpose()
    }

    /// Lets the next campaign of a deposed, untracked leader start a new candidacy.
    pub(super) async fn forget_deposed(&self, keys: &Keys, id: &str, session: i64) -> Result<(), Failure> {
        let mut step = Step::default();
        step.delete(keys.deposed(id, session));
        step.run(&self.primitives).await.map(|_| ())
    }

    /// Updates a waiting candidate's data.
    pub async fn update_candidate(
        &self,
        request: &UpdateCandidateRequest,
    ) -> Result<UpdateCandidateResponse, Error> {
        wellformed::update(request)?;
        let keys = self.keys(&request.name);
        let id = &request.candidate_id;
        let session = request.session_id;
        let mut tries = Tries::default();
        loop {
            let state = self.read(&keys).await?;
            let answer = |outcome: Updated, revision| {
                Ok(UpdateCandidateResponse { header: header(revision), outcome: outcome.into() })
            };
            if state.led_by(id, session).is_some() {
                return answer(Updated::Leading, state.revision);
            }
            let Some(at) = state.position(id, session) else {
                return answer(Updated::NotStanding, state.revision);
            };
            let found = &state.candidates[at];
            if found.value.seq >= request.seq {
                // If this is a retry of an update whose response was lost, transitions that follow
                // from it may still be due.
                self.help(&keys).await?;
                let outcome = if tries.unknown > 0 { Updated::Updated } else { Updated::Superseded };
                return answer(outcome, state.revision);
            }
            let key = keys.candidate(id, session);
            let candidate = updated(&found.value, request);
            let txn = TxnRequest {
                compare: vec![asked::changed(key.clone(), found.changed)],
                success: vec![asked::put(key, &candidate, session)],
                failure: Vec::new(),
            };
            let tried = self.primitives.txn(txn).await;
            let tried = tried.map(|response| response.succeeded.then(|| asked::revision(&response)));
            if let Some(revision) = tries.count(&keys, tried)? {
                self.help(&keys).await?;
                return answer(Updated::Updated, revision);
            }
        }
    }

    /// Ends a candidacy in any state.
    pub async fn withdraw(&self, request: &WithdrawRequest) -> Result<WithdrawResponse, Error> {
        wellformed::candidate(&request.name, &request.candidate_id, request.session_id)?;
        let keys = self.keys(&request.name);
        let id = &request.candidate_id;
        let session = request.session_id;
        let mut tries = Tries::default();
        loop {
            let state = self.read(&keys).await?;
            let answer = |outcome: Withdrew, revision| {
                Ok(WithdrawResponse { header: header(revision), outcome: outcome.into() })
            };
            if let Some(term) = state.led_by(id, session) {
                let name = request.name.clone();
                let token = term.token;
                // A switchover to a candidate that is gone must not keep the leader from leaving.
                self.resign(&ElectionResignRequest { name: name.clone(), token, ..Default::default() })
                    .await?;
                let resigned = self.read(&keys).await?;
                if resigned.current(token).is_none() {
                    return answer(Withdrew::Resigned, resigned.revision);
                }
                tries.count(&keys, Ok(None))?;
                continue;
            }
            let Some(at) = state.position(id, session) else {
                if self.deposed_term(&keys, id, session, &state).await?.is_some() {
                    self.forget_deposed(&keys, id, session).await?;
                }
                let outcome = if tries.unknown > 0 { Withdrew::Withdrawn } else { Withdrew::NotStanding };
                return answer(outcome, state.revision);
            };
            let key = keys.candidate(id, session);
            let candidate = &state.candidates[at].value;
            let mut step = Step::default();
            step.created(key.clone(), candidate.since_revision);
            step.delete(key);
            if candidate.acquisition_id != 0 {
                tracking::notify(&mut step, &self.root, session);
            }

            let tried = self.primitives.txn(step.txn()).await;
            let tried = tried.map(|response| response.succeeded.then(|| asked::revision(&response)));
            if let Some(revision) = tries.count(&keys, tried)? {
                self.help(&keys).await?;
                return answer(Withdrew::Withdrawn, revision);
            }
        }
    }
}

/// Returns a candidate's state, or `None` if it is not one.
pub(super) fn stands(keys: &Keys, state: &State, id: &str, session: i64) -> Option<StandResponse> {
    let response = StandResponse { header: header(state.revision), ..StandResponse::default() };
    if let Some(term) = state.led_by(id, session) {
        return Some(StandResponse {
            outcome: Stood::Leading.into(),
            guard: Some(guard::of(&keys.leader(term.epoch), term.token)),
            term: Some(term.clone()),
            handover: state.handover.as_ref().map(|handover| handover.value.clone()),
            ..response
        });
    }
    let ahead = state.position(id, session)?.try_into().ok()?;
    Some(StandResponse { outcome: Stood::Queued.into(), ahead, term: state.leading().cloned(), ..response })
}

/// Builds the transaction that creates the candidate's key, provided that it neither waits nor
/// leads. The first candidate also writes the election's policy, so that the election is listed.
fn enter_candidate(keys: &Keys, state: &State, request: &CampaignRequest) -> TxnRequest {
    let candidate = Candidate {
        id: request.candidate_id.clone(),
        session_id: request.session_id,
        priority: request.priority,
        rank: request.rank,
        ineligible: request.ineligible,
        labels: request.labels.clone(),
        value: request.value.clone(),
        acquisition_id: request.acquisition_id,
        ..Candidate::default()
    };
    let key = keys.candidate(&candidate.id, candidate.session_id);
    let last = state.last.as_ref().map_or(0, |last| last.changed);
    let mut txn = TxnRequest {
        compare: vec![asked::created(key.clone(), 0), asked::changed(keys.now(), last)],
        success: vec![
            asked::put(key, &candidate, candidate.session_id),
            asked::delete(keys.deposed(&candidate.id, candidate.session_id)),
        ],
        failure: Vec::new(),
    };
    if !state.policy.kept {
        txn.compare.push(asked::created(keys.policy(), 0));
        txn.success.push(asked::put(keys.policy(), &state.policy.to_message(), 0));
    }
    txn
}

fn updated(candidate: &Candidate, request: &UpdateCandidateRequest) -> Candidate {
    let labels = if request.replace_labels { &request.labels } else { &candidate.labels };
    Candidate {
        id: candidate.id.clone(),
        session_id: candidate.session_id,
        priority: request.priority.unwrap_or(candidate.priority),
        rank: request.rank.unwrap_or(candidate.rank),
        ineligible: request.ineligible.unwrap_or(candidate.ineligible),
        labels: labels.clone(),
        value: request.value.clone().unwrap_or_else(|| candidate.value.clone()),
        seq: request.seq,
        since_revision: 0,
        acquisition_id: candidate.acquisition_id,
    }
}
