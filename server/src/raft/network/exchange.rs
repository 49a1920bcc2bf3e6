//! A stream of heartbeats and their responses. With a call for each heartbeat, headers and trailers
//! would make up most of the traffic.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use tenure_grpc::internal::replication_client::ReplicationClient;
use tenure_proto::internal::{AppendRequest, AppendResponse, append_response::Outcome};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::peers::Peers;
use crate::raft::answers::{FollowerAnswers, Sent};

/// Maximum number of heartbeats that wait for the connection. If there are more, the peer is not
/// reading, and further ones are not sent.
const UNSENT_MAX: usize = 4;

/// A stream to one peer. Dropping it ends the stream.
pub struct Exchange {
    questions: mpsc::Sender<AppendRequest>,
    answers: Streaming<AppendResponse>,
    /// Heartbeats sent but not answered yet. Responses arrive in the order of the requests.
    unanswered: VecDeque<Sent>,
    target: u64,
    record: FollowerAnswers,
}

impl Exchange {
    /// Opens the stream and sends the first heartbeat with it, which saves a round trip.
    ///
    /// # Errors
    /// The peer cannot be reached, or refuses the stream.
    pub async fn open(
        mut client: ReplicationClient<Channel>,
        peers: &Peers,
        target: u64,
        first: AppendRequest,
        acks: FollowerAnswers,
    ) -> Result<Exchange, Status> {
        let (requests, receiver) = mpsc::channel(UNSENT_MAX);
        let unacked = VecDeque::from([acks.sending(term(&first))]);
        requests.try_send(first).map_err(|_| ended())?;

        let mut request = peers.address(target, ReceiverStream::new(receiver));
        request.metadata_mut().insert(super::HEARTBEATS, MetadataValue::from_static("1"));
        let responses = client.append(request).await?.into_inner();
        Ok(Exchange { questions: requests, answers: responses, unanswered: unacked, target, record: acks })
    }

    /// Sends a heartbeat and returns the response to it, never to an earlier one. The response
    /// proves that the peer still followed after this heartbeat was sent. Until it arrives, the
    /// heartbeat is repeated after each `interval` while `repeat` returns true, so that a peer that
    /// is far away or waits for its disk still hears from its leader in time.
    ///
    /// This call is cancel-safe: the stream stays usable.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn ask(
        &mut self,
        request: AppendRequest,
        interval: Duration,
        repeat: impl Fn() -> bool,
    ) -> Result<AppendResponse, Status> {
        let sent = self.record.sending(term(&request));
        self.questions.send(request.clone()).await.map_err(|_| ended())?;
        self.unanswered.push_back(sent);
        self.answer(request, interval, repeat).await
    }

    /// Waits for the response to the last heartbeat sent; see [`Exchange::ask`].
    pub async fn answer(
        &mut self,
        request: AppendRequest,
        interval: Duration,
        repeat: impl Fn() -> bool,
    ) -> Result<AppendResponse, Status> {
        let mut responses_to_skip = self.unanswered.len() - 1;
        let mut timer = pin!(sleep(interval));

        loop {
            tokio::select! {
                biased;
                response = self.answers.message() => {
                    let response = response?.ok_or_else(ended)?;
                    let sent = self.unanswered.pop_front();
                    let is_accepted = matches!(response.outcome, Some(Outcome::Durable(_) | Outcome::Nothing(_)));
                    if is_accepted && let Some(sent) = sent {
                        self.record.add(self.target, sent);
                    }

                    if responses_to_skip == 0 {
                        return Ok(response);
                    }
                    responses_to_skip -= 1;
                }
                () = &mut timer => {
                    timer.set(sleep(interval));
                    let sent = self.record.sending(term(&request));
                    if repeat() && self.questions.try_send(request.clone()).is_ok() {
                        self.unanswered.push_back(sent);
                    }
                }
            }
        }
    }
}

fn term(heartbeat: &AppendRequest) -> u64 {
    heartbeat.vote.as_ref().map_or(0, |vote| vote.term)
}

fn ended() -> Status {
    Status::unavailable("the peer ended the stream")
}
