//! Runs a transfer, and checks that its target is alive. The session of a dead candidate lasts for a
//! TTL, so the recipe cannot tell it from a live one, and this module waits for a renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{Stream, stream};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{ElectionHistoryRequest, ElectionTerm, TransferEvent, TransferRequest};
use tenure_recipes::election::TransferProgress;
use tenure_recipes::numbers::HasSession;
use tenure_recipes::{Epoch, Error, Primitives, SessionId};
use tenure_state::Revision;
use tokio::time::MissedTickBehavior;
use tokio_stream::StreamExt;
use tonic::Status;

use super::{PROGRESS_INTERVAL, elections};
use crate::api::header::Headers;
use crate::api::reason;
use crate::node::LocalStore;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a renewal shows that the target is alive.
const FRESH: Duration = Duration::from_secs(1);

struct Transfer {
    headers: Headers,
    store: LocalStore,
    request: TransferRequest,
    /// The sessions of which one must be renewed before the leader is asked.
    targets: Vec<SessionId>,
    progress: Option<TransferProgress<LocalStore>>,
    heard_at: Option<Duration>,
    is_requested: bool,
}

/// Returns the events of a transfer. The stream ends after the last one or an error.
pub(super) async fn start(
    headers: Headers,
    store: LocalStore,
    request: TransferRequest,
) -> Result<impl Stream<Item = Result<TransferEvent, Status>> + Send, Status> {
    let (targets, revision) =
        elections(&store).transfer_targets(&request).await.map_err(reason::from_error)?;
    // With `skip_delay`, the operator vouches for the target.
    let targets = if request.skip_delay { Vec::new() } else { targets };
    let mut transfer = Transfer {
        headers: headers.clone(),
        store,
        request,
        targets,
        progress: None,
        heard_at: None,
        is_requested: false,
    };
    if transfer.targets.is_empty() {
        transfer.ask_leader().await.map_err(reason::from_error)?;
    }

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
    async fn ask_leader(&mut self) -> Result<(), Error> {
        self.progress = Some(elections(&self.store).transfer(&self.request).await?);
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<TransferEvent>, Error> {
        let targets = std::mem::take(&mut self.targets);
        if !targets.is_empty() {
            let Some(session) = self.wait_for_renewal(targets).await? else {
                return Ok(Some(unheard(TransferEvent::default())));
            };
            self.heard_at = Some(self.store.now());
            self.request.to_session_id = session.0;
            self.ask_leader().await?;
        }

        let Some(progress) = &mut self.progress else { return Ok(None) };
        let Some(event) = progress.next().await? else { return Ok(None) };
        self.is_requested |= event.phase() == Phase::Requested;

        let is_elected = self.is_requested && matches!(event.phase(), Phase::Committed | Phase::Forced);
        let is_fresh = self.heard_at.is_some_and(|heard_at| self.store.now() < heard_at + FRESH);
        let needs_proof = is_elected && !is_fresh && !self.request.skip_delay;
        if needs_proof && self.ends_unheard(Epoch(event.epoch)).await? {
            return Ok(Some(unheard(event)));
        }
        Ok(Some(event))
    }

    /// Waits until the leader of a new term renews or loses its session. Returns whether it has lost the
    /// term without a sign of life. A term that is no longer on record cannot be judged, and passes.
    async fn ends_unheard(&self, epoch: Epoch) -> Result<bool, Error> {
        let Some(leader) = self.term(epoch).await?.and_then(|term| term.leader) else { return Ok(false) };
        if leader.report.is_some() || self.wait_for_renewal(vec![leader.session()]).await?.is_some() {
            return Ok(false);
        }

        // A leader with little work closes its session before a renewal is due.
        let end = self.term(epoch).await?.map(|term| term.end());
        Ok(!matches!(end, Some(End::Resigned | End::Transferred | End::Closed)))
    }

    async fn term(&self, epoch: Epoch) -> Result<Option<ElectionTerm>, Error> {
        let name = self.request.name.clone();
        let request = ElectionHistoryRequest { name, before_epoch: epoch.next().0, limit: 1 };
        Ok(elections(&self.store).history(&request).await?.terms.pop())
    }

    /// Returns the first of `sessions` that is renewed from now on, or `None` if all end.
    async fn wait_for_renewal(&self, mut sessions: Vec<SessionId>) -> Result<Option<SessionId>, Error> {
        let seconds = |count: i64| Duration::from_secs(count.try_into().unwrap_or(0));
        // The latest time at which each session expires unless it is renewed, by the Raft term in which that
        // was seen: a new leader extends all leases.
        let mut expiries = BTreeMap::new();

        while !sessions.is_empty() {
            for session in sessions.clone() {
                let asked_at = self.store.now();
                let Some(left) = self.store.time_to_live(session.lease()).await? else {
                    sessions.retain(|other| *other != session);
                    continue;
                };

                // The remaining time is rounded down to whole seconds.
                let latest = self.store.now() + seconds(left.remaining_s + 1);
                let expiry = expiries.entry((session, self.headers.leadership().term)).or_insert(latest);
                if left.remaining_s > 0 && asked_at + seconds(left.remaining_s) > *expiry + POLL_INTERVAL {
                    return Ok(Some(session));
                }
                *expiry = latest.min(*expiry);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }
}

fn unheard(event: TransferEvent) -> TransferEvent {
    TransferEvent {
        phase: Phase::Aborted.into(),
        reason: Reason::TargetUnheard.into(),
        epoch: 0,
        token: 0,
        ..event
    }
}
