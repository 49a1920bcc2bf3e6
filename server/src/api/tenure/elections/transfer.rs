//! A transfer that believes only in a target that renews its session. The session of a dead candidate
//! lasts for a TTL, and the recipe cannot tell it from a live one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{ElectionHistoryRequest, ElectionTerm, TransferEvent, TransferRequest};
use tenure_recipes::election::TransferProgress;
use tenure_recipes::{Error, Primitives};
use tenure_state::Revision;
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
    targets: Vec<i64>,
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
        Ok::<_, Error>(transfer.next().await?.map(|event| (event, transfer)))
    });
    let state = (events.map_err(reason::from_error).boxed(), headers, revision);
    Ok(stream::unfold(state, async |(mut events, headers, revision)| {
        let progress = TransferEvent { phase: Phase::Progress.into(), ..TransferEvent::default() };
        let event =
            tokio::time::timeout(PROGRESS_INTERVAL, events.next()).await.unwrap_or(Some(Ok(progress)))?;

        let revision =
            event.as_ref().ok().and_then(|event| event.header).map_or(revision, |one| one.revision);
        let event =
            event.map(|event| TransferEvent { header: Some(headers.at(Revision(revision))), ..event });
        Some((event, (events, headers, revision)))
    }))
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
            self.request.to_session_id = session;
            self.ask_leader().await?;
        }

        let Some(progress) = &mut self.progress else { return Ok(None) };
        let Some(event) = progress.next().await? else { return Ok(None) };
        self.is_requested |= event.phase() == Phase::Requested;

        let is_elected = self.is_requested && matches!(event.phase(), Phase::Committed | Phase::Forced);
        let is_fresh = self.heard_at.is_some_and(|heard_at| self.store.now() < heard_at + FRESH);
        if is_elected && !is_fresh && !self.request.skip_delay && !self.has_lived_in(event.epoch).await? {
            return Ok(Some(unheard(event)));
        }
        Ok(Some(event))
    }

    /// Returns whether the leader of a new term has shown that it is alive, and waits for that if necessary.
    async fn has_lived_in(&self, epoch: i64) -> Result<bool, Error> {
        let Some(leader) = self.term(epoch).await?.and_then(|term| term.leader) else { return Ok(true) };
        if leader.report.is_some() || self.wait_for_renewal(vec![leader.session_id]).await?.is_some() {
            return Ok(true);
        }

        // A leader with little work closes its session before a renewal is due.
        let end = self.term(epoch).await?.map(|term| term.end());
        Ok(matches!(end, Some(End::Resigned | End::Transferred | End::Closed)))
    }

    async fn term(&self, epoch: i64) -> Result<Option<ElectionTerm>, Error> {
        let request =
            ElectionHistoryRequest { name: self.request.name.clone(), before_epoch: epoch + 1, limit: 1 };
        Ok(elections(&self.store).history(&request).await?.terms.pop())
    }

    /// Returns the first of `sessions` that is renewed from now on, or `None` if all end.
    async fn wait_for_renewal(&self, mut sessions: Vec<i64>) -> Result<Option<i64>, Error> {
        let seconds = |count: i64| Duration::from_secs(count.try_into().unwrap_or(0));
        // The latest time at which each session expires unless it is renewed, by the Raft term in which that
        // was seen: a new leader extends all leases.
        let mut expiries = BTreeMap::new();

        while !sessions.is_empty() {
            for session in sessions.clone() {
                let asked_at = self.store.now();
                let Some(left) = self.store.time_to_live(session).await? else {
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
