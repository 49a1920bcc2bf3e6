//! A stream of heartbeats and their responses. With a call for each heartbeat, headers and trailers
//! would make up most of the traffic.

use std::pin::pin;
use std::time::Duration;

use tenure_grpc::internal::replication_client::ReplicationClient;
use tenure_proto::internal::{AppendRequest, AppendResponse};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::peers::Peers;

/// Maximum number of heartbeats that wait for the connection. If there are more, the peer is not
/// reading, and further ones are not sent.
const UNSENT_MAX: usize = 4;

/// A stream to one peer. Dropping it ends the stream.
pub struct HeartbeatStream {
    requests: mpsc::Sender<AppendRequest>,
    responses: Streaming<AppendResponse>,
    /// Number of heartbeats without a response yet. Responses arrive in the order of the requests.
    unacked: usize,
    /// The peer's leader priority; 0 if its version has none.
    pub priority: u32,
}

impl HeartbeatStream {
    /// Opens the stream and sends the first heartbeat with it, which saves a round trip.
    ///
    /// # Errors
    /// The peer cannot be reached, or refuses the stream.
    pub async fn open(
        mut client: ReplicationClient<Channel>,
        peers: &Peers,
        target: u64,
        first: AppendRequest,
    ) -> Result<HeartbeatStream, Status> {
        let (requests, receiver) = mpsc::channel(UNSENT_MAX);
        requests.try_send(first).map_err(|_| stream_closed())?;

        let mut request = peers.request_to(target, ReceiverStream::new(receiver));
        request.metadata_mut().insert(super::HEARTBEATS, MetadataValue::from_static("1"));
        let (metadata, responses, _) = client.append(request).await?.into_parts();

        // The follower reports its leader priority in the response headers. The default is 0.
        let priority = metadata.get(super::PRIORITY).and_then(|value| value.to_str().ok()?.parse().ok());
        Ok(HeartbeatStream { requests, responses, unacked: 1, priority: priority.unwrap_or(0) })
    }

    /// Sends a heartbeat and waits for its response, skipping responses to earlier heartbeats.
    ///
    /// While waiting, resends the heartbeat every `interval` as long as `repeat` returns true, so
    /// that a slow or distant follower does not start an election.
    ///
    /// This call is cancel-safe: the stream stays usable.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn round_trip(
        &mut self,
        request: AppendRequest,
        interval: Duration,
        repeat: impl Fn() -> bool,
    ) -> Result<AppendResponse, Status> {
        self.requests.send(request.clone()).await.map_err(|_| stream_closed())?;
        self.unacked += 1;
        self.wait_for_response(request, interval, repeat).await
    }

    /// Waits for the response to the last heartbeat sent. While waiting, resends `request` every
    /// `interval` as long as `repeat` returns true.
    pub async fn wait_for_response(
        &mut self,
        request: AppendRequest,
        interval: Duration,
        repeat: impl Fn() -> bool,
    ) -> Result<AppendResponse, Status> {
        // Responses to earlier heartbeats arrive first. They do not confirm leadership for a read
        // that began after those were sent.
        let mut responses_to_skip = self.unacked - 1;
        let mut timer = pin!(sleep(interval));

        loop {
            tokio::select! {
                biased;
                response = self.responses.message() => {
                    let response = response?.ok_or_else(stream_closed)?;
                    debug_assert!(responses_to_skip < self.unacked);
                    self.unacked -= 1;

                    if responses_to_skip == 0 {
                        return Ok(response);
                    }
                    responses_to_skip -= 1;
                }
                () = &mut timer => {
                    timer.set(sleep(interval));
                    if repeat() && self.requests.try_send(request.clone()).is_ok() {
                        self.unacked += 1;
                    }
                }
            }
        }
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the peer ended the stream")
}
