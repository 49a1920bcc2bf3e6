//! Planned switchovers, and their progress for the operator. The request, the deadline and the
//! outcome are keys, so a call with the same id can continue after the stream broke.

use std::collections::VecDeque;
use std::time::Duration;

use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{ElectionTerm, EndedTransfer, Handover, TransferEvent, TransferRequest};

use super::campaign::changed_keys;
use super::keys::{KeyRole, Keys};
use super::poll::{Next, Poll};
use super::rules::{self, TransferStatus, Verdict};
use super::state;
use super::validate;
use super::{Attempts, Elections};
use crate::attempt::Attempt;
use crate::level;
use crate::numbers::Token;
use crate::primitives::{Change, Changes, Failure, Primitives};
use crate::reads::{header, read_keys};
use crate::refusal::{self, Error, Refusal};

/// A switchover being followed. Dropping it does not end the switchover.
#[derive(Debug)]
pub struct TransferProgress<P: Primitives> {
    elections: Elections<P>,
    keys: Keys,
    request: TransferRequest,
    /// `None`: the watch must be started, or started again.
    changes: Option<P::Changes>,
    ready: VecDeque<TransferEvent>,
    /// The vacancy has been reported.
    vacant: bool,
    finished: bool,
    revision: i64,
}

impl<P: Primitives> Elections<P> {
    /// Begins the questions that precede a switchover. Continue with [`Elections::advance`].
    pub async fn poll(&self, request: &TransferRequest) -> Result<Poll, Error> {
        self.check_transfer(request)?;
        let state = self.read(&self.keys(&request.name), state::Candidates::None).await?;
        Ok(Poll::new(request, &state))
    }

    /// Starts or rejects a switchover if the answers after `waited` allow that. Otherwise asks the
    /// questions that are due, and returns `None`. `waited` is zero in the first call.
    pub async fn advance(
        &self,
        poll: &mut Poll,
        waited: Duration,
    ) -> Result<Option<TransferProgress<P>>, Error> {
        let keys = self.keys(&poll.request.name);
        let state = self.read(&keys, state::Candidates::All).await?;

        let next = poll.next(&state, waited);
        if !matches!(next, Next::Decide(Verdict::Respond(_))) && poll.request.leave_hosts.is_empty() {
            self.check_space_to_return(&state).await?;
        }
        let (status, revision) = match next {
            Next::Ask(candidates) => {
                self.ask(&keys, &state, &candidates).await?;
                return Ok(None);
            }
            Next::Decide(Verdict::Respond(status)) => (status, state.revision),
            Next::Decide(Verdict::Apply(transition, status)) => {
                let mut attempts = Attempts::default();
                let result = self.try_transition(&keys, &state, &transition, &attempts).await;
                let Attempt::Done(revision) = attempts.record(&keys, result)? else { return Ok(None) };
                (status, revision)
            }
        };
        self.follow_transfer(&poll.request, status, revision).await.map(Some)
    }

    /// Starts a switchover without asking any candidate, or follows the one with the same id.
    pub async fn transfer(&self, request: &TransferRequest) -> Result<TransferProgress<P>, Error> {
        self.check_transfer(request)?;
        let keys = self.keys(&request.name);
        let state = self.read(&keys, state::Candidates::All).await?;
        if !request.accept_loss && matches!(rules::switch_over(&state, request), Verdict::Apply(..)) {
            self.check_space_to_return(&state).await?;
        }

        let rule = if request.accept_loss { rules::accept_loss } else { rules::switch_over };
        let decision = self.decide(&keys, |state| rule(state, request)).await?;
        self.follow_transfer(request, decision.outcome, decision.revision).await
    }

    fn check_transfer(&self, request: &TransferRequest) -> Result<(), Refusal> {
        validate::transfer(request)?;
        let current = self.primitives.feature_level();
        if request.to_candidate_id.is_empty() && current < level::MOVES {
            let text = format!(
                "a transfer without a target needs feature level {}, and the cluster has {current}; name the target",
                level::MOVES
            );
            return Err(Refusal::new(refusal::Reason::Invalid, text));
        }
        Ok(())
    }

    /// Fails if the quorum needs the leader, and a full store would keep it from standing again.
    async fn check_space_to_return(&self, state: &state::State) -> Result<(), Failure> {
        if state.quorum_needs_leader() { self.primitives.check_space(0).await } else { Ok(()) }
    }

    async fn follow_transfer(
        &self,
        request: &TransferRequest,
        status: TransferStatus,
        revision: i64,
    ) -> Result<TransferProgress<P>, Error> {
        let mut progress = TransferProgress {
            elections: self.clone(),
            keys: self.keys(&request.name),
            request: request.clone(),
            changes: None,
            ready: VecDeque::new(),
            vacant: false,
            finished: false,
            revision: 0,
        };
        progress.begin(status, revision).await?;
        Ok(progress)
    }
}

impl<P: Primitives> TransferProgress<P> {
    /// Returns the revision up to which no event was missed.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next event, or `None` after the outcome. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<TransferEvent>, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(Some(event));
            }
            if self.finished {
                return Ok(None);
            }

            let Some(changes) = &mut self.changes else {
                self.resync().await?;
                continue;
            };
            match changes.next().await {
                Ok(change) => self.apply(&change)?,
                Err(Failure::Compacted { .. }) => self.changes = None,
                Err(failure) => return Err(failure.into()),
            }
        }
    }

    /// Queues the first event, and starts the watch if the switchover is still in progress.
    async fn begin(&mut self, status: TransferStatus, revision: i64) -> Result<(), Error> {
        self.revision = revision;
        let base = TransferEvent { header: header(revision), ..TransferEvent::default() };

        let event = match status {
            TransferStatus::InProgress(handover) => {
                self.watch(revision).await?;
                TransferEvent { phase: Phase::Requested.into(), handover: Some(handover), ..base }
            }
            TransferStatus::Finished(ended) => {
                self.finished = true;
                self.read_outcome(ended).await?
            }
            TransferStatus::AlreadyLeader(term) => {
                self.finished = true;
                let ElectionTerm { epoch, token, .. } = *term;
                TransferEvent { phase: Phase::Committed.into(), epoch, token, ..base }
            }
            TransferStatus::Elected(epoch) => {
                self.finished = true;
                TransferEvent { phase: Phase::Committed.into(), epoch: epoch.0, token: revision, ..base }
            }
            TransferStatus::Rejected(reason) => {
                self.finished = true;
                TransferEvent { phase: Phase::Aborted.into(), reason: reason.into(), ..base }
            }
            TransferStatus::Explained(reason, detail) => {
                self.finished = true;
                TransferEvent { phase: Phase::Aborted.into(), reason: reason.into(), detail, ..base }
            }
        };

        self.ready.push_back(event);
        Ok(())
    }

    async fn watch(&mut self, revision: i64) -> Result<(), Failure> {
        let (from, to) = self.keys.all();
        self.changes = Some(self.elections.primitives.watch(from, to, revision + 1).await?);
        Ok(())
    }

    /// Recovers from a compacted watch: restarts the watch if the switchover is still in progress,
    /// and queues the outcome otherwise.
    async fn resync(&mut self) -> Result<(), Error> {
        let state = self.elections.read(&self.keys, state::Candidates::None).await?;
        let has_same_id = |handover: &Handover| handover.transfer_id == self.request.transfer_id;
        let is_requested = |stored: &&state::StoredValue<EndedTransfer>| {
            stored.value.handover.as_ref().is_some_and(has_same_id)
        };
        self.revision = state.revision;

        if state.handover.as_ref().is_some_and(|handover| has_same_id(&handover.value)) {
            self.watch(state.revision).await?;
            return Ok(());
        }

        let event = match state.transfers.iter().find(is_requested) {
            Some(ended) => self.read_outcome(ended.value.clone()).await?,
            // More than sixteen switchovers have ended since, so the outcome is no longer on
            // record.
            None => aborted_event(Reason::Superseded, state.revision),
        };
        self.finished = true;
        self.ready.push_back(event);
        Ok(())
    }

    /// Returns the outcome of a switchover that had already ended.
    async fn read_outcome(&self, ended: EndedTransfer) -> Result<TransferEvent, Failure> {
        // The outcome was written in the revision that started the target's term.
        let key = self.keys.transfer(&self.request.transfer_id);
        let (_, [record]) = read_keys(&self.elections.primitives, [&key]).await?;
        let token = record.map_or(Token::NONE, |kv| Token(kv.mod_revision));
        Ok(outcome_event(ended, token, self.revision))
    }

    /// Applies a watched change. Queues an event if the change ends the switchover or removes the
    /// leader.
    fn apply(&mut self, change: &Change) -> Result<(), Failure> {
        self.revision = change.revision;
        let mut leader_deleted = false;
        for (role, put) in changed_keys(&self.keys, change) {
            match (role, put) {
                (KeyRole::Transfer(id), Some(kv)) if id == self.request.transfer_id => {
                    self.finished = true;
                    // The successor's token is the revision that ends the switchover.
                    let token = Token(change.revision);
                    self.ready.push_back(outcome_event(state::decode(kv)?, token, change.revision));
                    return Ok(());
                }
                (KeyRole::Leader(_), None) => leader_deleted = true,
                _ => {}
            }
        }

        if leader_deleted && !self.vacant {
            self.vacant = true;
            let header = header(change.revision);
            self.ready.push_back(TransferEvent { header, phase: Phase::Vacant.into(), ..Default::default() });
        }
        Ok(())
    }
}

/// Builds the final event. Only a successful switchover has an epoch and a token.
fn outcome_event(ended: EndedTransfer, token: Token, revision: i64) -> TransferEvent {
    let succeeded = matches!(ended.phase(), Phase::Committed | Phase::Forced);
    TransferEvent {
        header: header(revision),
        phase: ended.phase,
        reason: ended.reason,
        epoch: if succeeded { ended.epoch } else { 0 },
        token: if succeeded { token.0 } else { 0 },
        handover: ended.handover,
        detail: String::new(),
    }
}

fn aborted_event(reason: Reason, revision: i64) -> TransferEvent {
    let header = header(revision);
    TransferEvent { header, phase: Phase::Aborted.into(), reason: reason.into(), ..TransferEvent::default() }
}
