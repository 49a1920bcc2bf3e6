//! Questions, by which a transfer learns that a candidate is alive now. The session of a dead one
//! lasts for a TTL, and its rank may be as old.
//!
//! A question is a number in the candidate's key, which its session's report shows until the
//! candidate has returned it. The number is above every revision from before the transfer, so no
//! earlier answer counts.

use futures::future::try_join_all;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::update_candidate_response::Outcome;
use tenure_proto::tenure::v1::{
    Candidate, ElectionHistoryRequest, UpdateCandidateRequest, UpdateCandidateResponse,
};

use super::keys::Keys;
use super::state::{Candidates, State, StoredValue, is_same};
use super::{Attempts, Elections, validate};
use crate::level;
use crate::numbers::{Epoch, HasSession, SessionId};
use crate::primitives::{Failure, Primitives};
use crate::reads::header;
use crate::refusal::Error;
use crate::step::Step;
use crate::tracking;

/// What is known about the leader of a new term.
pub enum Life {
    Shown,
    /// It has lost the term without a sign of life.
    Lost,
    /// It has been asked, and has not answered yet.
    Asked,
    /// It cannot be asked, so only a renewal of this session would tell.
    Renewing(SessionId),
}

/// Returns the request that answers a candidate's open question, if it has one.
pub(crate) fn pending_question(name: &str, candidate: Candidate) -> Option<Box<UpdateCandidateRequest>> {
    let Candidate { id: candidate_id, session_id, question, answered, .. } = candidate;
    let request = || UpdateCandidateRequest {
        name: name.to_owned(),
        session_id,
        candidate_id,
        question,
        ..Default::default()
    };
    (question > answered).then(|| Box::new(request()))
}

/// Returns the latest answer of a candidate after `request`. A question that was never asked does not count.
pub(super) fn answered(candidate: &Candidate, request: &UpdateCandidateRequest) -> i64 {
    if request.question <= candidate.question {
        request.question.max(candidate.answered)
    } else {
        candidate.answered
    }
}

pub(super) fn can_be_asked(candidate: &Candidate, state: &State) -> bool {
    candidate.answers_questions && candidate.acquisition_id != 0 && state.feature_level >= level::MOVES
}

impl<P: Primitives> Elections<P> {
    /// Asks waiting candidates or the leader. One that has changed since `state` is left out.
    pub(super) async fn ask(
        &self,
        keys: &Keys,
        state: &State,
        candidates: &[&StoredValue<Candidate>],
    ) -> Result<(), Failure> {
        let ask_one = |stored: &&StoredValue<Candidate>| {
            let asked = Candidate { question: state.revision + 1, ..stored.value.clone() };
            let mut step = replace(keys, state, stored, asked);
            tracking::notify(&mut step, stored.value.session());
            async { Attempts::default().record(keys, self.commit(step).await) }
        };
        let asking: Vec<_> = candidates.iter().map(ask_one).collect();
        try_join_all(asking).await.map(drop)
    }

    /// Records the answer of a waiting candidate or of the leader, and changes nothing else.
    pub(super) async fn answer(
        &self,
        request: &UpdateCandidateRequest,
    ) -> Result<UpdateCandidateResponse, Error> {
        let (id, session) = (&request.candidate_id, request.session());
        validate::candidate(&request.name, id, session)?;
        let keys = self.keys(&request.name);

        let mut attempts = Attempts::default();
        loop {
            let state = self.read(&keys, Candidates::One(id, session)).await?;
            let holder = state.led_by(id, session).and(state.holder.as_ref());
            let outcome = match holder.or(state.candidates.first()) {
                None => Outcome::NotStanding,
                Some(stored) if answered(&stored.value, request) > stored.value.answered => {
                    let candidate = Candidate { answered: request.question, ..stored.value.clone() };
                    attempts.record(&keys, self.commit(replace(&keys, &state, stored, candidate)).await)?;
                    continue;
                }
                Some(_) => Outcome::Updated,
            };
            return Ok(UpdateCandidateResponse { header: header(state.revision), outcome: outcome.into() });
        }
    }

    /// Returns whether the leader of `epoch` has shown that it is alive, and asks it if necessary. A term
    /// that is no longer on record cannot be judged, and passes.
    pub async fn check_life(&self, name: &str, epoch: Epoch) -> Result<Life, Error> {
        let keys = self.keys(name);
        let state = self.read(&keys, Candidates::None).await?;
        let Some(holder) = state.holder.as_ref().filter(|_| state.has_leader && state.epoch() == epoch)
        else {
            let request =
                ElectionHistoryRequest { name: name.to_owned(), before_epoch: epoch.next().0, limit: 1 };
            let Some(term) = self.history(&request).await?.terms.pop() else { return Ok(Life::Shown) };

            // A leader with little work ends its term before it can answer.
            let has_reported = term.leader.as_ref().is_some_and(|leader| leader.report.is_some());
            let has_left = matches!(term.end(), End::Resigned | End::Transferred | End::Closed);
            return Ok(if has_reported || has_left { Life::Shown } else { Life::Lost });
        };

        let leader = &holder.value;
        if leader.report.is_some() || leader.answered > 0 {
            return Ok(Life::Shown);
        }
        if !can_be_asked(leader, &state) {
            return Ok(Life::Renewing(leader.session()));
        }
        if leader.question == 0 {
            self.ask(&keys, &state, &[holder]).await?;
        }
        Ok(Life::Asked)
    }
}

/// Builds the transaction that replaces the value of a waiting candidate's or the leader's key.
fn replace(keys: &Keys, state: &State, stored: &StoredValue<Candidate>, mut candidate: Candidate) -> Step {
    let key = if state.has_leader && state.last_leader().is_some_and(|leader| is_same(leader, &candidate)) {
        keys.leader(state.epoch())
    } else {
        // Readers derive these fields.
        candidate.since_revision = 0;
        candidate.drained = false;
        keys.candidate(&candidate.id, candidate.session())
    };

    let mut step = Step::default();
    step.require_unchanged(key.clone(), stored.mod_revision);
    step.put(key, &candidate, candidate.session().lease());
    step
}
