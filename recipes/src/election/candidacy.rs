//! The calls of a candidate: entering the election, updating its data and withdrawing.

use prost::Message;
use tenure_proto::tenure::v1::stand_response::Outcome as StandOutcome;
use tenure_proto::tenure::v1::update_candidate_response::Outcome as UpdateOutcome;
use tenure_proto::tenure::v1::withdraw_response::Outcome as WithdrawOutcome;
use tenure_proto::tenure::v1::{
    CampaignRequest, Candidate, ElectionResignRequest, ElectionTerm, StandResponse, UpdateCandidateRequest,
    UpdateCandidateResponse, WithdrawRequest, WithdrawResponse,
};

use super::keys::Keys;
use super::state::{Candidates, State};
use super::validate::{self, CANDIDATES_MAX};
use super::{Attempts, Elections, questions};
use crate::attempt::Attempt;
use crate::guard;
use crate::numbers::{Epoch, HasEpoch, HasSession, HasToken, SessionId, Token};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads, decode, header};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;
use crate::tracking::{self, slot::Slot};

/// Maximum length of the stored reason for which a candidate declines.
const DECLINE_BYTES_MAX: usize = 256;

/// Treatment of an untracked candidate that has not been notified that it was deposed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfDeposed {
    /// Start a new candidacy.
    Rejoin,
    /// Return the ended term instead, because the call may be a reconnect.
    Report,
}

/// Result of entering an election.
pub(super) struct Enqueued {
    pub state: State,
    /// Set if no candidacy was started because of [`IfDeposed::Report`].
    pub deposed_term: Option<ElectionTerm>,
}

impl<P: Primitives> Elections<P> {
    /// Enters the candidate into the election, unless it has entered already, and returns whether
    /// it leads or waits.
    pub async fn stand(&self, request: &CampaignRequest) -> Result<StandResponse, Error> {
        let keys = self.keys(&request.name);
        let state = self.enqueue(&keys, request, IfDeposed::Rejoin).await?.state;
        stand_response(&keys, &state, &request.candidate_id, request.session())
            .ok_or_else(|| Refusal::session_gone(request.session()).into())
    }

    /// Creates the candidate's key, unless the candidate already waits or leads. Returns the
    /// election's state after running all due transitions. With [`IfDeposed::Report`], an untracked
    /// leader that was deposed receives its ended term instead, and is not entered again.
    pub(super) async fn enqueue(
        &self,
        keys: &Keys,
        request: &CampaignRequest,
        if_deposed: IfDeposed,
    ) -> Result<Enqueued, Error> {
        validate::campaign(request)?;
        let id = &request.candidate_id;
        let session = request.session();
        // The id 0 marks an untracked acquisition, which matches any existing candidacy.
        let tracked = request.acquisition_id != 0;
        let is_same_acquisition =
            |candidate: &Candidate| !tracked || candidate.acquisition_id == request.acquisition_id;

        let mut attempts = Attempts::default();
        loop {
            // Read the slot before the election. If the acquisition id is then used but the
            // candidate is missing, the acquisition has certainly ended.
            let slot = Slot::read(&self.primitives, session, request.acquisition_id, Freshness::Linearizable)
                .await?;
            let state = self.read(keys, Candidates::All).await?;
            let has_entered = state.candidate(id, session).is_some_and(is_same_acquisition);
            if has_entered {
                break;
            }

            slot.check_unused()?;
            let mut step = Step::default();
            slot.consume(&mut step);

            // A request without an id may be a deposed leader's retry.
            if !tracked
                && if_deposed == IfDeposed::Report
                && let Some(term) = self.deposed_term(keys, id, session, &state).await?
            {
                return Ok(Enqueued { state, deposed_term: Some(term) });
            }

            check_may_enter(keys, &state, request)?;
            self.primitives.check_space(request.encoded_len()).await?;

            create_candidate(&mut step, keys, &state, request);
            let result = self.commit(step).await;
            // The missing lease is the candidate's session, so a retry cannot succeed.
            if matches!(result, Err(Failure::LeaseUnknown)) {
                return Err(Refusal::session_gone(session).into());
            }
            if let Attempt::Done(_) = attempts.record(keys, result)? {
                break;
            }
        }

        // A concurrent call may have ended the acquisition after the candidate was created.
        let all_candidates = true;
        let state = self.read_after_due_transitions(keys, all_candidates).await?;
        if tracked && !state.candidate(id, session).is_some_and(is_same_acquisition) {
            return Err(Refusal::acquisition_ended().into());
        }
        Ok(Enqueued { state, deposed_term: None })
    }

    /// Returns the term of an untracked leader that has not been notified that it was deposed.
    async fn deposed_term(
        &self,
        keys: &Keys,
        id: &str,
        session: SessionId,
        state: &State,
    ) -> Result<Option<ElectionTerm>, Failure> {
        let reads = Reads::default().key(keys.deposed(id, session));
        let mut found = reads.run(&self.primitives, Freshness::AtLeast(state.revision)).await?;
        found.take_one().as_ref().map(decode).transpose()
    }

    /// Deletes the marker of a deposed, untracked leader, so that the leader can campaign again.
    pub(super) async fn clear_deposed(
        &self,
        keys: &Keys,
        id: &str,
        session: SessionId,
    ) -> Result<(), Failure> {
        let mut step = Step::default();
        step.delete(keys.deposed(id, session));
        step.run(&self.primitives).await.map(|_| ())
    }

    /// Updates a waiting candidate's data. Changes nothing if the candidate leads, is missing, or
    /// already has an equal or greater sequence number.
    pub async fn update_candidate(
        &self,
        request: &UpdateCandidateRequest,
    ) -> Result<UpdateCandidateResponse, Error> {
        if request.stopping_token != 0 {
            return self.mark_stopping(&request.name, Token(request.stopping_token)).await;
        }

        if request.question != 0 && request.seq == 0 {
            return self.answer(request).await;
        }

        validate::update(request)?;
        let keys = self.keys(&request.name);
        let id = &request.candidate_id;
        let session = request.session();

        let mut attempts = Attempts::default();
        loop {
            let state = self.read(&keys, Candidates::One(id, session)).await?;
            let respond = |outcome: UpdateOutcome, revision| {
                Ok(UpdateCandidateResponse { header: header(revision), outcome: outcome.into() })
            };

            if state.led_by(id, session).is_some() {
                return respond(UpdateOutcome::Leading, state.revision);
            }
            let Some(index) = state.position(id, session) else {
                return respond(UpdateOutcome::NotStanding, state.revision);
            };

            let current = &state.candidates[index];
            if current.value.seq >= request.seq {
                // If this is a retry of an update whose response was lost, transitions that follow
                // from it may still be due.
                self.run_due_transitions(&keys).await?;
                let outcome = if attempts.maybe_committed() {
                    UpdateOutcome::Updated
                } else {
                    UpdateOutcome::Superseded
                };
                return respond(outcome, state.revision);
            }

            let key = keys.candidate(id, session);
            let candidate = apply_update(&current.value, request, &state);
            let mut step = Step::default();
            step.require_unchanged(key.clone(), current.mod_revision);
            step.put(key, &candidate, session.lease());
            let result = self.commit(step).await;
            if let Attempt::Done(revision) = attempts.record(&keys, result)? {
                self.run_due_transitions(&keys).await?;
                return respond(UpdateOutcome::Updated, revision);
            }
        }
    }

    /// Ends a candidacy in any state. A leader resigns, and a waiting candidate leaves the queue.
    pub async fn withdraw(&self, request: &WithdrawRequest) -> Result<WithdrawResponse, Error> {
        validate::candidate(&request.name, &request.candidate_id, request.session())?;
        let keys = self.keys(&request.name);
        let id = &request.candidate_id;
        let session = request.session();

        let mut attempts = Attempts::default();
        loop {
            let state = self.read(&keys, Candidates::One(id, session)).await?;
            let respond = |outcome: WithdrawOutcome, revision| {
                Ok(WithdrawResponse { header: header(revision), outcome: outcome.into() })
            };

            if let Some(term) = state.led_by(id, session) {
                let token = term.token();
                let resignation = ElectionResignRequest {
                    name: request.name.clone(),
                    token: token.0,
                    ..Default::default()
                };
                // If a switchover's target is gone, this only aborts the switchover. The term is
                // then still current, and the next round resigns.
                self.resign(&resignation).await?;
                let state_after = self.read(&keys, Candidates::None).await?;
                if state_after.current(token).is_none() {
                    return respond(WithdrawOutcome::Resigned, state_after.revision);
                }
                // Count this round towards the retry limit.
                attempts.record(&keys, Ok(Attempt::Retry))?;
                continue;
            }

            let Some(index) = state.position(id, session) else {
                // Withdrawing also discards a deposition that has not been reported.
                if self.deposed_term(&keys, id, session, &state).await?.is_some() {
                    self.clear_deposed(&keys, id, session).await?;
                }
                let outcome = if attempts.maybe_committed() {
                    WithdrawOutcome::Withdrawn
                } else {
                    WithdrawOutcome::NotStanding
                };
                return respond(outcome, state.revision);
            };

            let result = self.commit(self.delete_candidate(&keys, &state.candidates[index].value)).await;
            if let Attempt::Done(revision) = attempts.record(&keys, result)? {
                self.run_due_transitions(&keys).await?;
                return respond(WithdrawOutcome::Withdrawn, revision);
            }
        }
    }

    /// Builds the transaction that deletes a waiting candidate's key, unless the key has been
    /// deleted or recreated since it was read. Notifies the session of a tracked candidate.
    fn delete_candidate(&self, keys: &Keys, candidate: &Candidate) -> Step {
        let key = keys.candidate(&candidate.id, candidate.session());
        let mut step = Step::default();
        step.require_created(key.clone(), candidate.since_revision);
        step.delete(key);

        let is_tracked = candidate.acquisition_id != 0;
        if is_tracked {
            tracking::notify(&mut step, candidate.session());
        }
        step
    }
}

/// Builds the response for a leading or waiting candidate. Returns `None` if the candidate is not
/// in the election.
pub(super) fn stand_response(
    keys: &Keys,
    state: &State,
    id: &str,
    session: SessionId,
) -> Option<StandResponse> {
    let response = StandResponse { header: header(state.revision), ..StandResponse::default() };
    if let Some(term) = state.led_by(id, session) {
        return Some(StandResponse {
            outcome: StandOutcome::Leading.into(),
            guard: Some(guard::of(&keys.leader(term.epoch()), term.token())),
            term: Some(term.clone()),
            handover: state.handover.as_ref().map(|handover| handover.value.clone()),
            ..response
        });
    }

    let position = state.position(id, session)?;
    let exclusion = state.policy.eligibility.exclusion(&state.candidates[position].value);
    Some(StandResponse {
        outcome: StandOutcome::Queued.into(),
        ahead: position.try_into().ok()?,
        term: state.leading().cloned(),
        ineligible_reason: exclusion.unwrap_or_default(),
        ..response
    })
}

/// Fails if the session already has a candidate with the requested id, or the election is full.
fn check_may_enter(keys: &Keys, state: &State, request: &CampaignRequest) -> Result<(), Refusal> {
    let id = &request.candidate_id;
    if state.candidate(id, request.session()).is_some() {
        let text = format!(
            "candidate {id:?} of this session is already in election {:?}; use another id",
            keys.name()
        );
        return Err(Refusal::new(Reason::IdentityConflict, text));
    }

    if state.candidates.len() >= CANDIDATES_MAX {
        let text = format!("election {:?} has reached the limit of {CANDIDATES_MAX} candidates", keys.name());
        return Err(Refusal::new(Reason::QueueFull, text));
    }
    Ok(())
}

/// Makes `step` create the candidate's key, provided that the candidate is neither
/// waiting nor leading. Also stores the default policy if there is none, because elections are
/// listed by their policy keys. Deletes the record of this candidate's earlier deposition.
fn create_candidate(step: &mut Step, keys: &Keys, state: &State, request: &CampaignRequest) {
    debug_assert!(state.candidate(&request.candidate_id, request.session()).is_none());
    let candidate = Candidate {
        id: request.candidate_id.clone(),
        session_id: request.session_id,
        priority: request.priority,
        rank: request.rank,
        ineligible: request.ineligible,
        labels: request.labels.clone(),
        value: request.value.clone(),
        acquisition_id: request.acquisition_id,
        live_rank: request.live_rank,
        proclaims_when_ready: request.proclaims_when_ready,
        needs_quorum: request.needs_quorum,
        stands_again: request.stands_again,
        answers_questions: request.answers_questions,
        decline_reason: decline_reason(request.ineligible, &request.decline_reason),
        since_unix_ms: state.unix_ms,
        ..Candidate::default()
    };

    let key = keys.candidate(&candidate.id, candidate.session());
    let term_revision = state.last.as_ref().map_or(0, |last| last.mod_revision);
    step.require_absent(key.clone());
    step.require_unchanged(keys.latest_term(), term_revision);
    step.put(key, &candidate, candidate.session().lease());
    step.delete(keys.deposed(&candidate.id, candidate.session()));

    // Each candidate enters in a revision of its own, so concurrent ones cannot have filled the
    // election unless one of them has entered this late.
    let room = CANDIDATES_MAX.saturating_sub(state.candidates.len()) as i64;
    step.require_created_before(keys.candidates(), state.revision + room);

    // The policy's key lists the election, which may have been deleted since the read.
    if state.policy.is_stored() {
        step.require_present(keys.policy());
    } else {
        step.require_absent(keys.policy());
        step.put(keys.policy(), &state.policy.to_message(), NO_LEASE);
    }
}

/// Returns the candidate with the fields that the request sets.
fn apply_update(candidate: &Candidate, request: &UpdateCandidateRequest, state: &State) -> Candidate {
    // An ended term stays ended, so the transaction need not compare it.
    let is_final = !state.has_leader && request.ended_epoch.map(Epoch) == Some(state.epoch());
    let report = match request.rank {
        _ if request.ineligible() => None,
        Some(_) => is_final.then(|| state.vacancy()),
        None => candidate.report,
    };

    let labels = if request.replace_labels { &request.labels } else { &candidate.labels };
    Candidate {
        priority: request.priority.unwrap_or(candidate.priority),
        rank: request.rank.unwrap_or(candidate.rank),
        ineligible: request.ineligible.unwrap_or(candidate.ineligible),
        labels: labels.clone(),
        value: request.value.clone().unwrap_or_else(|| candidate.value.clone()),
        seq: request.seq,
        // Not stored: readers take it from the key's creation revision.
        since_revision: 0,
        report,
        answered: questions::answered(candidate, request),
        decline_reason: match request.ineligible {
            Some(declines) => decline_reason(declines, &request.decline_reason),
            None => candidate.decline_reason.clone(),
        },
        ..candidate.clone()
    }
}

/// Returns the start of `text` on one line. Refusing a long text would leave the candidate eligible.
fn decline_reason(declines: bool, text: &str) -> String {
    let length = if declines { text.floor_char_boundary(DECLINE_BYTES_MAX) } else { 0 };
    text[..length].replace(char::is_control, " ").trim().to_owned()
}
