//! Operations on a term by its token: the leader publishes a value or resigns, an operator deposes.
//! They have no effect if the term has ended, and say so.

use tenure_proto::etcdserverpb::{RangeRequest, TxnRequest};
use tenure_proto::tenure::v1::depose_response::Outcome as Deposed;
use tenure_proto::tenure::v1::election_proclaim_response::Outcome as Proclaimed;
use tenure_proto::tenure::v1::election_resign_response::Outcome as Resigned;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{
    DeposeRequest, DeposeResponse, ElectionProclaimRequest, ElectionProclaimResponse, ElectionResignRequest,
    ElectionResignResponse, ElectionTerm, Ended,
};

use super::keys::{Keys, Timer};
use super::rules::{self, Departure};
use super::wellformed;
use super::{Decided, Elections, Tries, asked, header, state};
use crate::check;
use crate::primitives::{Failure, Primitives};
use crate::refusal::Error;
use crate::tracking::revocation;

impl<P: Primitives> Elections<P> {
    /// Changes the published value.
    pub async fn proclaim(
        &self,
        request: &ElectionProclaimRequest,
    ) -> Result<ElectionProclaimResponse, Error> {
        wellformed::proclaim(request)?;
        let keys = self.keys(&request.name);
        let mut tries = Tries::default();
        loop {
            let state = self.read(&keys).await?;
            let answer = |outcome: Proclaimed, revision| {
                Ok(ElectionProclaimResponse { header: header(revision), outcome: outcome.into() })
            };
            let (Some(term), Some(last)) = (state.current(request.token), &state.last) else {
                return answer(Proclaimed::NotCurrent, state.revision);
            };
            if term.seq >= request.seq {
                let outcome = if tries.unknown > 0 { Proclaimed::Proclaimed } else { Proclaimed::Superseded };
                return answer(outcome, state.revision);
            }
            let said = ElectionTerm { value: request.value.clone(), seq: request.seq, ..term.clone() };
            let txn = TxnRequest {
                compare: vec![
                    asked::changed(keys.now(), last.changed),
                    asked::created(keys.leader(term.epoch), term.token),
                ],
                success: vec![asked::put(keys.now(), &said, 0)],
                failure: Vec::new(),
            };
            let tried = self.primitives.txn(txn).await;
            let tried = tried.map(|response| response.succeeded.then(|| asked::revision(&response)));
            if let Some(revision) = tries.count(&keys, tried)? {
                return answer(Proclaimed::Proclaimed, revision);
            }
        }
    }

    /// Ends the term for its leader. If a candidate is eligible, its term starts in the same
    /// revision.
    pub async fn resign(&self, request: &ElectionResignRequest) -> Result<ElectionResignResponse, Error> {
        wellformed::resign(request)?;
        let keys = self.keys(&request.name);
        let rule = |state: &state::State| rules::resign(state, request);
        let Decided { answer, revision, done, next } = self.decide(&keys, rule).await?;
        let (outcome, revision) = match answer {
            Departure::NoSuchSuccessor => (Resigned::NoSuchSuccessor, revision),
            Departure::Gone if done => (Resigned::Resigned, revision),
            Departure::Gone | Departure::NotCurrent => {
                let (ended, revision) = self.ended(&keys, request.token).await?;
                let own_word = [End::Resigned, End::Transferred, End::Closed];
                match ended.filter(|term| own_word.contains(&term.end())) {
                    Some(_) => (Resigned::Resigned, revision),
                    None => (Resigned::NotCurrent, revision),
                }
            }
        };
        Ok(ElectionResignResponse { header: header(revision), outcome: outcome.into(), next })
    }

    /// Ends the term for an operator.
    pub async fn depose(&self, request: &DeposeRequest) -> Result<DeposeResponse, Error> {
        wellformed::name(&request.name)?;
        wellformed::token(request.token)?;
        check::note(&request.note)?;
        let keys = self.keys(&request.name);
        let rule =
            |state: &state::State| rules::depose(state, request.token, &request.note, request.skip_delay);
        let Decided { revision, done, next, .. } = self.decide(&keys, rule).await?;

        let barrier = self.primitives.range(asked::key(keys.timer(Timer::Revocation))).await?.kvs;
        let max_wait_s = revocation::max_wait_s(&self.primitives, &barrier).await?;
        if done {
            let outcome = Deposed::Deposed.into();
            return Ok(DeposeResponse { header: header(revision), outcome, next, max_wait_s });
        }
        let (ended, revision) = self.ended(&keys, request.token).await?;
        let outcome = match ended.filter(|term| term.end() == End::Deposed) {
            Some(_) => Deposed::Deposed,
            None => Deposed::NotCurrent,
        };
        Ok(DeposeResponse { header: header(revision), outcome: outcome.into(), next, max_wait_s })
    }

    /// Revokes the term of a leader whose session is being killed.
    pub(crate) async fn revoke_killed(&self, name: &str, token: i64, ended: &Ended) -> Result<(), Error> {
        self.decide(&self.keys(name), |state| rules::kill(state, token, ended)).await.map(|_| ())
    }

    /// Returns the recorded term with this token, if it has ended.
    async fn ended(&self, keys: &Keys, token: i64) -> Result<(Option<ElectionTerm>, i64), Failure> {
        // All earlier terms had ended when this one started, so it is the first recorded one that
        // ended after the token's revision.
        let (from, to) = keys.pasts();
        let range = RangeRequest {
            key: from.into(),
            range_end: to.into(),
            min_mod_revision: token + 1,
            limit: 1,
            ..RangeRequest::default()
        };
        let response = self.primitives.range(range).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        let found = response.kvs.first().map(state::past).transpose()?;
        Ok((found.filter(|term| term.token == token), revision))
    }
}
