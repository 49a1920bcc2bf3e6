//! Operations on a term by its token: the leader publishes a value or resigns, an operator deposes.
//! They have no effect if the term has ended, and say so.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::depose_response::Outcome as DeposeOutcome;
use tenure_proto::tenure::v1::election_proclaim_response::Outcome as ProclaimOutcome;
use tenure_proto::tenure::v1::election_resign_response::Outcome as ResignOutcome;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::update_candidate_response::Outcome as UpdateOutcome;
use tenure_proto::tenure::v1::{
    Candidate, DeposeRequest, DeposeResponse, ElectionProclaimRequest, ElectionProclaimResponse,
    ElectionResignRequest, ElectionResignResponse, ElectionTerm, Ended, UpdateCandidateResponse,
};

use super::keys::{Keys, Timer};
use super::rules::{self, Departure};
use super::state::{Candidates, State};
use super::validate;
use super::{Attempts, Decision, Elections, state};
use crate::attempt::Attempt;
use crate::check;
use crate::numbers::{HasEpoch, HasSession, HasToken, Token};
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{header, range_request, read_keys};
use crate::refusal::Error;
use crate::step::Step;
use crate::tracking::revocation;

impl<P: Primitives> Elections<P> {
    /// Publishes a new value for the current term, unless a value with an equal or greater sequence
    /// number has been published.
    pub async fn proclaim(
        &self,
        request: &ElectionProclaimRequest,
    ) -> Result<ElectionProclaimResponse, Error> {
        validate::proclaim(request)?;
        let keys = self.keys(&request.name);

        let mut attempts = Attempts::default();
        loop {
            let state = self.read(&keys, Candidates::None).await?;
            let respond = |outcome: ProclaimOutcome, revision| {
                Ok(ElectionProclaimResponse { header: header(revision), outcome: outcome.into() })
            };

            let Some(term) = state.current(request.token()) else {
                return respond(ProclaimOutcome::NotCurrent, state.revision);
            };
            if term.seq >= request.seq {
                // After a lost response, this call probably wrote the sequence number itself.
                let outcome = if attempts.maybe_committed() {
                    ProclaimOutcome::Proclaimed
                } else {
                    ProclaimOutcome::Superseded
                };
                return respond(outcome, state.revision);
            }

            let updated = ElectionTerm { value: request.value.clone(), seq: request.seq, ..term.clone() };
            let result = self.commit(update_term(&keys, &state, &updated)).await;
            if let Attempt::Done(revision) = attempts.record(&keys, result)? {
                return respond(ProclaimOutcome::Proclaimed, revision);
            }
        }
    }

    /// Records when the leader with this token was first asked to stop.
    pub(super) async fn mark_stopping(
        &self,
        name: &str,
        token: Token,
    ) -> Result<UpdateCandidateResponse, Error> {
        validate::name(name)?;
        let keys = self.keys(name);

        let mut attempts = Attempts::default();
        loop {
            let state = self.read(&keys, Candidates::None).await?;
            let outcome = match state.current(token) {
                None => UpdateOutcome::NotStanding,
                Some(term) if term.stopping => UpdateOutcome::Leading,
                Some(term) => {
                    let updated =
                        ElectionTerm { stopping: true, stopping_unix_ms: state.unix_ms, ..term.clone() };
                    attempts.record(&keys, self.commit(update_term(&keys, &state, &updated)).await)?;
                    continue;
                }
            };
            return Ok(UpdateCandidateResponse { header: header(state.revision), outcome: outcome.into() });
        }
    }

    /// Ends a term at the leader's request. If there is an eligible candidate, the next term starts
    /// in the same revision.
    pub async fn resign(&self, request: &ElectionResignRequest) -> Result<ElectionResignResponse, Error> {
        validate::resign(request)?;
        let keys = self.keys(&request.name);
        let rule = |state: &state::State| rules::resign(state, request);
        let Decision { outcome: departure, revision, committed, next } = self.decide(&keys, rule).await?;

        let (outcome, revision) = match departure {
            Departure::NoSuchSuccessor => (ResignOutcome::NoSuchSuccessor, revision),
            Departure::Ended if committed => (ResignOutcome::Resigned, revision),
            Departure::Ended | Departure::NotCurrent => {
                // The term had already ended, possibly by an earlier attempt of this request.
                let (ended, read_revision) = self.find_ended_term(&keys, request.token()).await?;
                if let Some(leader) = ended.as_ref().and_then(|term| term.leader.as_ref()) {
                    self.acknowledge(&keys, leader, request.token()).await?;
                }
                let was_voluntary = ended
                    .is_some_and(|term| matches!(term.end(), End::Resigned | End::Transferred | End::Closed));
                let outcome = if was_voluntary { ResignOutcome::Resigned } else { ResignOutcome::NotCurrent };
                (outcome, read_revision)
            }
        };

        Ok(ElectionResignResponse { header: header(revision), outcome: outcome.into(), next })
    }

    /// Acknowledges the revocation of an ended term, if its leader has no acquisition id.
    async fn acknowledge(&self, keys: &Keys, leader: &Candidate, token: Token) -> Result<(), Failure> {
        let (session, owner) = (leader.session(), None);
        if leader.acquisition_id == 0
            && revocation::acknowledge(&self.primitives, session, keys.name(), owner, token).await?
        {
            self.run_due_transitions(keys).await?;
        }
        Ok(())
    }

    /// Ends a term by force, at an operator's request.
    pub async fn depose(&self, request: &DeposeRequest) -> Result<DeposeResponse, Error> {
        validate::name(&request.name)?;
        let keys = self.keys(&request.name);
        if request.token == 0 && request.skip_delay {
            let Decision { revision, committed, .. } = self.decide(&keys, rules::skip_delay).await?;
            let outcome = if committed { DeposeOutcome::DelaySkipped } else { DeposeOutcome::NotCurrent };
            return Ok(DeposeResponse {
                header: header(revision),
                outcome: outcome.into(),
                ..Default::default()
            });
        }
        validate::token(request.token())?;
        check::note(&request.note)?;

        let rule =
            |state: &state::State| rules::depose(state, request.token(), &request.note, request.skip_delay);
        let Decision { revision, committed, next, .. } = self.decide(&keys, rule).await?;

        // The leader may still block its successor. The response says for how long.
        let (_, [barrier]) = read_keys(&self.primitives, [&keys.timer(Timer::Revocation)]).await?;
        let max_wait_s = revocation::max_wait_s(&self.primitives, barrier.as_slice()).await?;
        if committed {
            let outcome = DeposeOutcome::Deposed.into();
            return Ok(DeposeResponse { header: header(revision), outcome, next, max_wait_s });
        }

        // The term had already ended, possibly by an earlier attempt of this request.
        let (ended, revision) = self.find_ended_term(&keys, request.token()).await?;
        let was_deposed = ended.is_some_and(|term| term.end() == End::Deposed);
        let outcome = if was_deposed { DeposeOutcome::Deposed } else { DeposeOutcome::NotCurrent };
        Ok(DeposeResponse { header: header(revision), outcome: outcome.into(), next, max_wait_s })
    }

    /// Revokes the term of a leader whose session is being killed.
    pub(crate) async fn revoke_killed(&self, name: &str, token: Token, ended: &Ended) -> Result<(), Error> {
        self.decide(&self.keys(name), |state| rules::kill(state, token, ended)).await.map(|_| ())
    }

    /// Returns the recorded term with this token, if it has ended, and the revision of the read.
    async fn find_ended_term(
        &self,
        keys: &Keys,
        token: Token,
    ) -> Result<(Option<ElectionTerm>, i64), Failure> {
        // Terms do not overlap, so the wanted term is the first one that ended after revision
        // `token`.
        let all = range_request(keys.past_terms());
        let range = RangeRequest { min_mod_revision: token.revision().saturating_add(1), limit: 1, ..all };
        let response = self.primitives.range(range).await?;

        let revision = response.header.map_or(0, |header| header.revision);
        let found = response.kvs.first().map(state::decode_past_term).transpose()?;
        Ok((found.filter(|term| term.token() == token), revision))
    }
}

/// Builds the transaction that replaces the record of the running term of `state`.
fn update_term(keys: &Keys, state: &State, term: &ElectionTerm) -> Step {
    let term_revision = state.last.as_ref().map_or(0, |last| last.mod_revision);
    let mut step = Step::default();
    step.require_unchanged(keys.latest_term(), term_revision);
    step.require_created(keys.leader(term.epoch()), term.token().revision());
    step.put(keys.latest_term(), term, NO_LEASE);
    step
}
