//! The streams of `tenure.v1.Locks`. A client that does not read causes no further work.

use std::time::Duration;

use futures::stream;
use prost::Message;
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::tenure::v1::lock_event::{Event, Progress, Queued};
use tenure_proto::tenure::v1::{LockEvent, LockTokenFloorResponse, WatchLocksResponse};
use tenure_recipes::Failure;
use tenure_recipes::lock::{self, AcquireProgress, AcquireState, Floor, LocksWatch};
use tenure_state::Revision;

use crate::api::header::Headers;
use crate::api::reason;
use crate::api::reply::{self, Item};
use crate::api::streams::{self, ResponseStream};
use crate::budget::Budget;
use crate::node::LocalStore;

/// Maximum time between two messages of a `Follow` stream.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Streams the state changes of an acquisition, with progress events while nothing changes.
pub fn follow(
    headers: Headers,
    store: LocalStore,
    name: String,
    acquisition: AcquireProgress<LocalStore>,
) -> ResponseStream<LockEvent> {
    let state = Some((headers, store, name, acquisition));
    Box::pin(stream::unfold(state, |state| async move {
        let (headers, store, name, mut acquisition) = state?;
        match next_event(&headers, &store, &name, &mut acquisition).await {
            Ok(Some(event)) => Some((Ok(event), Some((headers, store, name, acquisition)))),
            Ok(None) => None,
            Err(failure) => Some((Err(reason::from_failure(failure)), None)),
        }
    }))
}

/// Returns the acquisition's next event, or a progress event after [`PROGRESS_INTERVAL`]. Returns
/// `None` once the acquisition's end has been reported.
async fn next_event(
    headers: &Headers,
    store: &LocalStore,
    name: &str,
    acquisition: &mut AcquireProgress<LocalStore>,
) -> Result<Option<LockEvent>, Failure> {
    let Ok(next) = tokio::time::timeout(PROGRESS_INTERVAL, acquisition.next()).await else {
        let event = Event::Progress(Progress {});
        return Ok(Some(LockEvent { header: header(headers, store.revision().0), event: Some(event) }));
    };
    let Some((acquire_state, revision)) = next? else { return Ok(None) };

    let event = to_event(store, name, acquire_state).await?;
    Ok(Some(LockEvent { header: header(headers, revision), event: Some(event) }))
}

/// Converts an acquisition's state to an event. For a waiter, this reads its queue position.
async fn to_event(store: &LocalStore, name: &str, acquire_state: AcquireState) -> Result<Event, Failure> {
    Ok(match acquire_state {
        AcquireState::Queued(waiter) => {
            let ahead = lock::ahead(store, name, &waiter.number).await?;
            let obstacle = Some(lock::summary(store, name).await?);
            Event::Queued(Queued { ahead, obstacle })
        }
        AcquireState::Granted(grant) => Event::Granted(grant),
        AcquireState::ReleaseRequested(notice) => Event::ReleaseRequested(notice),
        AcquireState::Ended(ended) => Event::Ended(ended),
    })
}

/// Streams the changes of the watched locks until an error occurs.
pub fn watch(
    headers: Headers,
    budget: Budget,
    watch: LocksWatch<LocalStore>,
) -> ResponseStream<Item<WatchLocksResponse>> {
    streams::produced(stream::try_unfold(
        (headers, budget, watch),
        |(headers, budget, mut watch)| async move {
            let update = watch.next().await.map_err(reason::from_failure)?;
            let lock::LockUpdate { locks, complete, reset, revision } = update;

            let response = WatchLocksResponse { header: header(&headers, revision), locks, complete, reset };
            let item = reply::budgeted_item(&budget, response.encoded_len(), || response).await?;
            Ok(Some((item, (headers, budget, watch))))
        },
    ))
}

/// Streams a lock's token floor (the lowest valid fencing token) until an error occurs.
pub fn floor(headers: Headers, floor: Floor<LocalStore>) -> ResponseStream<LockTokenFloorResponse> {
    Box::pin(stream::unfold(Some((headers, floor)), |state| async move {
        let (headers, mut floor) = state?;
        match floor.next().await {
            Err(failure) => Some((Err(reason::from_failure(failure)), None)),
            Ok((min_token, revision)) => {
                let response =
                    LockTokenFloorResponse { header: header(&headers, revision), floor: min_token.0 };
                Some((Ok(response), Some((headers, floor))))
            }
        }
    }))
}

fn header(headers: &Headers, revision: i64) -> Option<ResponseHeader> {
    Some(headers.at(Revision(revision)))
}
