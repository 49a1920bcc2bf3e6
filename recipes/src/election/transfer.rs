//! Planned switchovers, and their progress for the operator. The request, the deadline and the
//! outcome are keys, so a call with the same id can continue after the stream broke.

use std::collections::VecDeque;

use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{ElectionTerm, EndedTransfer, Handover, TransferEvent, TransferRequest};

use super::Elections;
use super::campaign::changed_keys;
use super::keys::{KeyRole, Keys};
use super::rules::{self, TransferStatus, Verdict};
use super::state;
use super::validate;
use crate::numbers::{HasSession, SessionId, Token};
use crate::primitives::{Change, Changes, Failure, Primitives};
use crate::reads::{header, read_keys};
use crate::refusal::Error;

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
    /// Returns the sessions of the candidates for which the request would stop the leader, and the revision
    /// of the read. There are none if it would be rejected, or is a repetition.
    pub async fn transfer_targets(&self, request: &TransferRequest) -> Result<(Vec<SessionId>, i64), Error> {
        validate::transfer(request)?;
        let state = self.read(&self.keys(&request.name), state::Candidates::All).await?;

        let would_start = |session: &SessionId| {
            let pinned = TransferRequest { to_session_id: session.0, ..request.clone() };
            request.session().selects(*session)
                && matches!(rules::switch_over(&state, &pinned), Verdict::Apply(..))
        };
        // A restarted candidate stands twice until its former session has expired.
        let named = state.candidates.iter().filter(|one| one.value.id == request.to_candidate_id);
        let mut sessions: Vec<SessionId> = named.map(|one| one.value.session()).filter(would_start).collect();
        if request.accept_loss || !matches!(rules::switch_over(&state, request), Verdict::Apply(..)) {
            sessions.clear();
        }

        if !sessions.is_empty() && state.quorum_needs_leader() {
            self.primitives.check_space(0).await?;
        }
        Ok((sessions, state.revision))
    }

    /// Starts a switchover, or follows the one with the same id.
    pub async fn transfer(&self, request: &TransferRequest) -> Result<TransferProgress<P>, Error> {
        // This validates the request, and checks that the leader has space to stand again.
        self.transfer_targets(request).await?;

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

        let rule = if request.accept_loss { rules::accept_loss } else { rules::switch_over };
        let decision = self.decide(&progress.keys, |state| rule(state, request)).await?;
        progress.begin(decision.outcome, decision.revision).await?;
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
    }
}

fn aborted_event(reason: Reason, revision: i64) -> TransferEvent {
    let header = header(revision);
    TransferEvent { header, phase: Phase::Aborted.into(), reason: reason.into(), ..TransferEvent::default() }
}
