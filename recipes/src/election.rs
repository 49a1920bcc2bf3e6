//! Elections: at every revision there is at most one leader, and it has a live session. Each term
//! has an epoch (1, 2, 3, ... never reused), a token (the revision that created its holder key),
//! and one recorded start and end.
//!
//! - `state` holds the decoded keys at one revision.
//! - `rules` decides what is due, or how to respond to a request. The result is a `Transition`.
//! - `poll` decides whether a transfer may stop the leader, from the answers to `questions`.
//! - `transition` turns it into one transaction that compares everything the decision was based on.
//!   If it fails, the call reads again.
//!
//! Everything that lasts for a time is a key on a lease. It does not matter which process acts:
//! [`reconcile`] completes what is due for any caller, and does nothing if nothing is due.
//!
//! Requests and responses are the messages of `tenure.v1`. Only the revision of a response's header
//! is set.

mod campaign;
mod candidacy;
mod delete;
mod eligibility;
pub(crate) mod keys;
mod lookup;
mod observe;
pub mod placement;
mod policy;
mod poll;
mod questions;
pub mod quorum;
mod rules;
pub mod stability;
mod state;
mod term;
mod timer;
mod transfer;
mod transition;
mod validate;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::ended::How;
use tenure_proto::tenure::v1::{ElectionPolicy, ElectionResignRequest, ElectionTerm};

use crate::attempt::Attempt;
use crate::key::ROOT;
use crate::layout::InternalKey;
use crate::level;
use crate::numbers::{Epoch, HasEpoch, HasSession};
use crate::pager::Pager;
use crate::primitives::{Failure, Primitives, has_space};
use crate::reads::{decode, range_request};
use crate::refusal::Error;
use crate::session;
use crate::step::Step;
use crate::tracking::revocation;
use keys::{KeyRole, Keys};
use rules::Verdict;
use state::{Candidates, SessionEnd, State};
use transition::{HandoverChange, Transition};

pub use campaign::Campaign;
pub use eligibility::{Eligibility, ineligible_reason};
pub use observe::Observation;
pub use poll::Poll;
pub use questions::Life;
pub(crate) use questions::pending_question;
pub use stability::is_starting;
pub(crate) use timer::recovery_delay;
pub use transfer::TransferProgress;
pub use validate::{CANDIDATES_MAX, VALUE_BYTES_MAX};

/// Maximum number of attempts of one call. Each failed attempt means that another client's
/// succeeded.
const ATTEMPTS_MAX: usize = 64;
/// After this many attempts, the elected candidate need not be the best one at the very last
/// revision, because candidates change too fast.
const STRICT_ORDER_ATTEMPTS: usize = 8;
/// Maximum number of lost responses per call.
const UNKNOWN_MAX: usize = 3;
const POLICIES_PER_READ: i64 = 256;

/// The elections of one store.
#[derive(Clone, Debug)]
pub struct Elections<P> {
    primitives: P,
}

/// Completes due transitions: fills a vacancy, ends expired periods. Safe to call at any time by
/// any process.
pub async fn reconcile<P: Primitives>(primitives: &P, name: &str) -> Result<(), Failure> {
    let elections = Elections::new(primitives.clone());
    elections.run_due_transitions(&elections.keys(name)).await
}

/// Does [`reconcile`] for each election that preempts, which a drain of a host may have kept from that.
pub async fn reconcile_preemptions<P: Primitives>(primitives: &P) -> Result<(), Failure> {
    let policies = range_request(ROOT.below(&["elections"]));
    let mut pager = Pager::latest(RangeRequest { limit: POLICIES_PER_READ, ..policies });
    while let Some(page) = pager.next(primitives).await? {
        let preempts = |kv: &&KeyValue| {
            decode(kv).is_ok_and(|policy: ElectionPolicy| policy.preemption() == Preemption::Graceful)
        };
        let names: Vec<String> =
            page.iter().filter(preempts).filter_map(|kv| ROOT.segments(&kv.key)?.pop()).collect();
        for name in names {
            reconcile(primitives, &name).await?;
        }
    }
    Ok(())
}

/// Resigns the term whose leader key is `key`. Does nothing if `key` is not a current leader's key.
///
/// Called for each key of a closing session, so that a successor is elected immediately.
pub async fn leave<P: Primitives>(primitives: &P, key: &[u8]) -> Result<(), Error> {
    let Some(InternalKey::Election(name, KeyRole::Leader(epoch))) = InternalKey::parse(key) else {
        return Ok(());
    };

    let elections = Elections::new(primitives.clone());
    let keys = elections.keys(&name);
    let state = elections.read(&keys, Candidates::None).await?;
    let Some(term) = state.leading().filter(|term| term.epoch() == epoch) else { return Ok(()) };

    let token = term.token;
    let request = ElectionResignRequest { name, token, closing: true, ..ElectionResignRequest::default() };
    elections.resign(&request).await.map(|_| ())
}

/// Returns the key of an election's switchover in progress.
pub(crate) fn handover_key(name: &str) -> Vec<u8> {
    Keys::new(name).handover()
}

/// Returns the epoch if `key` is a leader key of the election `name`.
pub(crate) fn epoch_of(name: &str, key: &[u8]) -> Option<Epoch> {
    match Keys::new(name).parse_role(key)? {
        KeyRole::Leader(epoch) => Some(epoch),
        _ => None,
    }
}

/// Result of a decision.
struct Decision<T> {
    outcome: T,
    /// Revision of the transition, or of the state that the outcome is based on.
    revision: i64,
    /// A transition was made.
    committed: bool,
    /// The successor's term, if one started.
    next: Option<ElectionTerm>,
}

impl<P: Primitives> Elections<P> {
    pub fn new(primitives: P) -> Elections<P> {
        Elections { primitives }
    }

    fn keys(&self, name: &str) -> Keys {
        Keys::new(name)
    }

    /// Reads the election's state. Linearizable. Also reads the clock and, for a lost leader, how
    /// its session ended.
    async fn read(&self, keys: &Keys, candidates: Candidates<'_>) -> Result<State, Failure> {
        let with_drains = self.primitives.feature_level() >= level::MOVES;
        let response = self.primitives.txn(State::read_txn(keys, candidates, with_drains)).await?;
        let mut state = State::from_results(keys, response.into())?;
        state.unix_ms = self.primitives.term_unix_ms();
        state.cluster_id = self.primitives.cluster_id();
        state.feature_level = self.primitives.feature_level();

        // The way a lost leader's session ended decides whether the lock delay applies.
        if let Some(leader) = state.lost_term().and_then(|term| term.leader.as_ref()) {
            let ended = session::ended(&self.primitives, leader.session()).await?;
            state.session_end = ended.map_or_else(SessionEnd::default, |ended| SessionEnd {
                waives_delay: session::waives_delay(&ended),
                is_closed: ended.how() == How::Closed,
                note: ended.reason,
            });
        }
        Ok(state)
    }

    /// Completes due transitions until there are none.
    async fn run_due_transitions(&self, keys: &Keys) -> Result<(), Failure> {
        let all_candidates = false;
        self.read_after_due_transitions(keys, all_candidates).await.map(|_| ())
    }

    /// Completes due transitions until there are none, and returns the resulting state. Without
    /// `all_candidates`, reads the candidates only if a transition can depend on them.
    async fn read_after_due_transitions(
        &self,
        keys: &Keys,
        mut all_candidates: bool,
    ) -> Result<State, Failure> {
        let mut attempts = Attempts::default();
        loop {
            let candidates = if all_candidates { Candidates::All } else { Candidates::IfVacant };
            let state = self.read(keys, candidates).await?;
            // During a term, only a switchover and preemption depend on the candidates.
            if !all_candidates && state.has_leader && (state.handover.is_some() || state.policy.preempts) {
                all_candidates = true;
                continue;
            }

            let Some(transition) = rules::due_transition(&state) else { return Ok(state) };
            let is_preemption = matches!(transition.handover, Some(HandoverChange::Start(_)));
            if is_preemption && state.quorum_needs_leader() && !has_space(&self.primitives).await? {
                return Ok(state);
            }

            let result = self.try_transition(keys, &state, &transition, &attempts).await;
            attempts.record(keys, result)?;
        }
    }

    /// Evaluates `rule` on the election's current state and commits the resulting transition, if
    /// any, then the transitions that this makes due. Reads the state again and retries after a
    /// conflict.
    async fn decide<T>(
        &self,
        keys: &Keys,
        rule: impl Fn(&State) -> Verdict<T>,
    ) -> Result<Decision<T>, Error> {
        let mut attempts = Attempts::default();
        loop {
            let state = self.read(keys, Candidates::All).await?;
            let (transition, outcome) = match rule(&state) {
                Verdict::Respond(outcome) => {
                    return Ok(Decision { outcome, revision: state.revision, committed: false, next: None });
                }
                Verdict::Apply(transition, outcome) => (transition, outcome),
            };

            let result = self.try_transition(keys, &state, &transition, &attempts).await;
            if let Attempt::Done(revision) = attempts.record(keys, result)? {
                // A vacancy or a preempting policy can make another transition due at once.
                if transition.start.is_none() || state.policy.preempts {
                    // The request itself has been carried out. If this fails, any other process can
                    // complete the rest.
                    let _ = self.run_due_transitions(keys).await;
                }
                // A term's token is the revision that started it.
                let next = transition.next_term(&state).map(|next| ElectionTerm { token: revision, ..next });
                return Ok(Decision { outcome, revision, committed: true, next });
            }
        }
    }

    /// Grants the leases for a transition's timers, then tries to commit the transition. Returns
    /// the commit revision on success. If the transition revokes a term, also starts the
    /// revocation timers of its session.
    async fn try_transition(
        &self,
        keys: &Keys,
        state: &State,
        transition: &Transition,
        attempts: &Attempts,
    ) -> Result<Attempt<i64>, Failure> {
        let mut leases = Vec::with_capacity(transition.timers.len());
        for (timer, ttl_s) in &transition.timers {
            let purpose = transition.timer_purpose(state);
            leases.push(timer::obtain_lease(&self.primitives, keys, *timer, &purpose, *ttl_s).await?);
        }

        let strict_order = attempts.conflicts < STRICT_ORDER_ATTEMPTS;
        let attempt = self.commit(transition.step(keys, state, &leases, strict_order)).await?;

        if matches!(attempt, Attempt::Done(_))
            && transition.revocation.is_some()
            && let Some(leader) = state.last_leader()
        {
            // The transition has been made. If this fails, the server's reconciler starts the timer.
            let ids = [leader.acquisition_id].into();
            let _ = revocation::start_timers_of(&self.primitives, leader.session(), Some(&ids)).await;
        }
        Ok(attempt)
    }

    /// Runs a transaction, and returns its revision if its conditions held.
    async fn commit(&self, step: Step) -> Result<Attempt<i64>, Failure> {
        Ok(step.commit(&self.primitives).await?.map_or(Attempt::Retry, Attempt::Done))
    }
}

/// Counts the failed attempts of a call.
#[derive(Default)]
struct Attempts {
    /// Attempts that certainly had no effect.
    conflicts: usize,
    /// Attempts whose response was lost.
    unknown: usize,
}

impl Attempts {
    /// Returns whether an earlier attempt may have been committed although its response was lost.
    fn maybe_committed(&self) -> bool {
        self.unknown > 0
    }

    /// Records the result of an attempt and decides whether to retry. Returns an error if the
    /// failure is not retryable or the retry limit is reached.
    fn record(
        &mut self,
        keys: &Keys,
        result: Result<Attempt<i64>, Failure>,
    ) -> Result<Attempt<i64>, Failure> {
        match result {
            Ok(Attempt::Done(revision)) => return Ok(Attempt::Done(revision)),
            // The state changed, or a lease expired between its grant and the transaction.
            Ok(Attempt::Retry) | Err(Failure::LeaseUnknown) => self.conflicts += 1,
            // The next read shows whether the transaction was committed.
            Err(Failure::Unknown(_)) if self.unknown < UNKNOWN_MAX => self.unknown += 1,
            Err(failure) => return Err(failure),
        }

        if self.conflicts < ATTEMPTS_MAX {
            return Ok(Attempt::Retry);
        }
        let text = format!("too many concurrent changes to election {:?}; retry", keys.name());
        Err(Failure::contended(text))
    }
}
