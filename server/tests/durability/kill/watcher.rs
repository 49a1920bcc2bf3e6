//! A client that watches across all kills and resumes after the last revision it saw. It checks at
//! once what needs no knowledge of the history: the order of revisions, and that each revision
//! arrives complete.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use tenure_proto::mvccpb::Event;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::TIMEOUT;
use super::model::covers;

/// A revision and its events, including the previous key-value pairs.
pub type Change = (i64, Vec<Event>);

pub struct Watcher {
    from: &'static [u8],
    to: &'static [u8],
    received: Arc<Mutex<Received>>,
    task: Option<JoinHandle<()>>,
}

struct Received {
    next_revision: i64,
    changes: Vec<Change>,
}

impl Watcher {
    pub fn new(from: &'static [u8], to: &'static [u8]) -> Watcher {
        let received = Received { next_revision: 1, changes: Vec::new() };
        Watcher { from, to, received: Arc::new(Mutex::new(received)), task: None }
    }

    /// Resumes the watch unless it is already running.
    pub async fn resume(&mut self, endpoint: &str) {
        if self.task.is_some() {
            return;
        }

        let start = self.received.lock().unwrap_or_else(PoisonError::into_inner).next_revision;
        let stream = open(endpoint, self.from, self.to, start).await;
        self.task = Some(tokio::spawn(receive(stream, self.received.clone())));
    }

    /// Waits until the watch has noticed that the server is gone.
    pub async fn wait_for_disconnect(&mut self) {
        if let Some(task) = self.task.take() {
            let result = tokio::time::timeout(TIMEOUT, task).await.expect("a watch outlived its server");
            result.expect("a watch found a fault; see above");
        }
    }

    /// Checks that the events received since the last call are exactly those of `history` in this
    /// watch's range.
    pub async fn assert_received(&mut self, history: &[Change]) {
        let expected: Vec<Change> =
            history.iter().filter_map(|change| self.filter_to_range(change)).collect();
        let last = expected.last().map_or(0, |(revision, _)| *revision);

        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while self.received.lock().unwrap_or_else(PoisonError::into_inner).next_revision <= last {
            let task = self.task.as_ref().expect("the watch is running");
            assert!(!task.is_finished(), "the watch of {:?} ended unexpectedly", self.from.escape_ascii());
            assert!(tokio::time::Instant::now() < deadline, "the watch did not reach revision {last}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        let received = {
            let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
            // There are no more events in range up to this point. The watch must not resume from
            // before it, because the history may be compacted.
            received.next_revision =
                received.next_revision.max(history.last().map_or(0, |(revision, _)| revision + 1));
            std::mem::take(&mut received.changes)
        };

        for (received, expected) in received.iter().zip(&expected) {
            assert_eq!(received, expected, "the watch's events differ from the history");
        }
        assert_eq!(received.len(), expected.len(), "the watch received a wrong number of revisions");
    }

    fn filter_to_range(&self, (revision, events): &Change) -> Option<Change> {
        let in_range =
            |event: &&Event| event.kv.as_ref().is_some_and(|pair| covers(self.from, self.to, &pair.key));
        let events: Vec<Event> = events.iter().filter(in_range).cloned().collect();
        (!events.is_empty()).then_some((*revision, events))
    }
}

/// Opens a watch from `start` with previous key-value pairs, and consumes its first response.
pub async fn open(endpoint: &str, from: &[u8], to: &[u8], start: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: from.to_vec().into(),
        range_end: to.to_vec().into(),
        start_revision: start,
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

    let mut client = WatchClient::connect(endpoint.to_owned()).await.expect("the server is ready");
    client = client.max_decoding_message_size(usize::MAX);
    // The request stream stays open, because its end would end the watch.
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut stream = client.watch(requests).await.expect("the server is ready").into_inner();

    let first = stream.message().await.expect("the server is ready").expect("a watch is created first");
    assert!(first.created && !first.canceled, "not created: {first:?}");
    stream
}

/// Groups the events of one response by revision. Each revision must be complete in the response
/// and higher than `last`, the highest one seen before.
pub fn changes(response: WatchResponse, mut last: i64) -> Vec<Change> {
    assert!(!response.canceled, "the watch was cancelled: {response:?}");

    let mut changes: Vec<Change> = Vec::new();
    let header_revision = response.header.as_ref().map_or(0, |header| header.revision);
    for event in response.events {
        let revision = event.kv.as_ref().expect("every event has its pair").mod_revision;
        match changes.last_mut() {
            Some((current, events)) if *current == revision => events.push(event),
            _ => {
                assert!(revision > last, "revision {revision} came after {last}");
                assert!(
                    revision <= header_revision,
                    "revision {revision} is above the header's {header_revision}"
                );
                last = revision;
                changes.push((revision, vec![event]));
            }
        }
    }
    changes
}

async fn receive(mut stream: Streaming<WatchResponse>, received: Arc<Mutex<Received>>) {
    while let Ok(Some(response)) = stream.message().await {
        let mut received = received.lock().unwrap_or_else(PoisonError::into_inner);
        let changes = changes(response, received.next_revision - 1);
        if let Some((last, _)) = changes.last() {
            received.next_revision = last + 1;
        }
        received.changes.extend(changes);
    }
}
