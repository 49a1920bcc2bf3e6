//! Runs a transfer: waits for the answers of the candidates, follows the handover, and checks that
//! the new leader is alive. The recipe has the rules; this module has the clock.

use std::time::Duration;

use futures::{Stream, stream};
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{TransferEvent, TransferRequest};
use tenure_recipes::election::{Life, Poll, TransferProgress};
use tenure_recipes::{Epoch, Error};
use tenure_state::Revision;
use tokio::time::MissedTickBehavior;
use tokio_stream::StreamExt;
use tonic::Status;

use super::renewals::{Renewal, Renewals};
use super::{PROGRESS_INTERVAL, elections};
use crate::api::header::Headers;
use crate::api::reason;
use crate::node::LocalStore;

/// Bounds of the pause between two looks at the answers, which grows with the time waited.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Time that a new leader gets to answer even if the deadline has passed.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(2);

struct Transfer {
    store: LocalStore,
    name: String,
    began_at: Duration,
    /// `None` if the operator vouches for the target.
    poll: Option<Poll>,
    renewals: Renewals,
    progress: Option<TransferProgress<LocalStore>>,
    is_requested: bool,
}

/// Returns the events of a transfer. The stream ends after the last one or an error.
pub(super) async fn start(
    headers: Headers,
    store: LocalStore,
    request: TransferRequest,
) -> Result<impl Stream<Item = Result<TransferEvent, Status>> + Send, Status> {
    let transfer = Transfer::begin(headers.clone(), store, request).await.map_err(reason::from_error)?;
    let revision = transfer.poll.as_ref().map(Poll::revision);
    let revision =
        revision.or(transfer.progress.as_ref().map(TransferProgress::revision)).unwrap_or_default();

    let events = stream::try_unfold(transfer, async |mut transfer| {
        let event = transfer.next().await.map_err(reason::from_error)?;
        Ok(event.map(|event| (event, transfer)))
    });
    Ok(with_progress(events, headers, revision))
}

/// Adds an event of the phase `Progress` after each silent [`PROGRESS_INTERVAL`], and completes the
/// headers. An event without a revision gets the latest one, which is `revision` at first.
fn with_progress(
    events: impl Stream<Item = Result<TransferEvent, Status>>,
    headers: Headers,
    mut revision: i64,
) -> impl Stream<Item = Result<TransferEvent, Status>> {
    let mut silence = tokio::time::interval(PROGRESS_INTERVAL);
    silence.set_missed_tick_behavior(MissedTickBehavior::Delay);
    silence.reset();

    events.timeout_repeating(silence).map(move |next| {
        let progress = TransferEvent { phase: Phase::Progress.into(), ..TransferEvent::default() };
        let event = next.unwrap_or(Ok(progress))?;
        revision = event.header.map_or(revision, |header| header.revision);
        Ok(TransferEvent { header: Some(headers.at(Revision(revision))), ..event })
    })
}

impl Transfer {
    async fn begin(headers: Headers, store: LocalStore, request: TransferRequest) -> Result<Transfer, Error> {
        let began_at = store.now();
        let elections = elections(&store);
        let (poll, progress) = if request.skip_delay || request.accept_loss {
            (None, Some(elections.transfer(&request).await?))
        } else {
            let mut poll = elections.poll(&request).await?;
            let progress = elections.advance(&mut poll, Duration::ZERO).await?;
            (Some(poll), progress)
        };

        let renewals = Renewals::new(headers, store.clone());
        Ok(Transfer { store, name: request.name, began_at, poll, renewals, progress, is_requested: false })
    }

    async fn next(&mut self) -> Result<Option<TransferEvent>, Error> {
        while let (None, Some(poll)) = (&self.progress, &mut self.poll) {
            for session in poll.awaited_renewals() {
                if let Some(Renewal { interval, is_seen, .. }) = self.renewals.check(session).await? {
                    poll.record_session(session, interval, is_seen);
                }
            }

            let waited = self.store.now().saturating_sub(self.began_at).max(PAUSE_MIN);
            self.progress = elections(&self.store).advance(poll, waited).await?;
            if self.progress.is_none() {
                pause(waited).await;
            }
        }

        let Some(progress) = &mut self.progress else { return Ok(None) };
        let Some(event) = progress.next().await? else { return Ok(None) };
        self.is_requested |= event.phase() == Phase::Requested;

        let is_elected = self.is_requested && matches!(event.phase(), Phase::Committed | Phase::Forced);
        if is_elected && !self.shows_life(Epoch(event.epoch)).await? {
            let (phase, reason) = (Phase::Aborted.into(), Reason::TargetUnheard.into());
            return Ok(Some(TransferEvent { phase, reason, epoch: 0, token: 0, ..event }));
        }
        Ok(Some(event))
    }

    /// Returns whether the leader of a new term is alive, which it may have ceased to be during the handover.
    async fn shows_life(&mut self, epoch: Epoch) -> Result<bool, Error> {
        let Some(poll) = &self.poll else { return Ok(true) };
        let elected_at = self.store.now();
        let limit =
            poll.deadline().map(|deadline| (self.began_at + deadline).max(elected_at + ANSWER_TIME_MIN));
        self.renewals.forget_old();

        loop {
            let is_overdue = limit.is_some_and(|limit| self.store.now() >= limit);
            match elections(&self.store).check_life(&self.name, epoch).await? {
                Life::Shown => return Ok(true),
                Life::Lost => return Ok(false),
                Life::Asked if is_overdue => return Ok(false),
                Life::Asked => {}
                Life::Renewing(session) => match self.renewals.check(session).await? {
                    Some(renewal) if renewal.is_seen => return Ok(true),
                    // It has renewed during the questions, and its next renewal may not be due yet.
                    Some(renewal) if is_overdue => return Ok(!renewal.is_late),
                    _ => {}
                },
            }
            pause(self.store.now().saturating_sub(elected_at)).await;
        }
    }
}

async fn pause(waited: Duration) {
    tokio::time::sleep((waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)).await;
}
