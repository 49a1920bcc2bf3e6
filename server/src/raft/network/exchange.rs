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
        record: FollowerAnswers,
    ) -> Result<Exchange, Status> {
        let (questions, asked) = mpsc::channel(UNSENT_MAX);
        let unanswered = VecDeque::from([record.sending(term(&first))]);
        questions.try_send(first).map_err(|_| ended())?;

        let mut request = peers.address(target, ReceiverStream::new(asked));
        request.metadata_mut().insert(super::HEARTBEATS, MetadataValue::from_static("1"));
        let answers = client.append(request).await?.into_inner();
        Ok(Exchange { questions, answers, unanswered, target, record })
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
        question: AppendRequest,
        interval: Duration,
        repeat: impl Fn() -> bool,
    ) -> Result<AppendResponse, Status> {
        let sent = self.record.sending(term(&question));
        self.questions.send(question.clone()).await.map_err(|_| ended())?;
        self.unanswered.push_back(sent);
        self.answer(question, interval, repeat).await
    }

    /// Waits for the response to the last heartbeat sent; see [`Exchange::ask`].
    pub async fn answer(
        &mut self,
        question: AppendRequest,
        interval: Duration,
        repeat: impl Fn() -> bool,
    ) -> Result<AppendResponse, Status> {
        let mut earlier = self.unanswered.len() - 1;
        let mut pause = pin!(sleep(interval));
        loop {
            tokio::select! {
                biased;
                answer = self.answers.message() => {
                    let answer = answer?.ok_or_else(ended)?;
                    let sent = self.unanswered.pop_front();
                    if let Some(sent) = sent.filter(|_| matches!(answer.outcome, Some(Outcome::Durable(_) | Outcome::Nothing(_)))) {
                        self.record.add(self.target, sent);
                    }
                    if earlier == 0 {
                        return Ok(answer);
                    }
                    earlier -= 1;
                }
                () = &mut pause => {
                    pause.set(sleep(interval));
                    let sent = self.record.sending(term(&question));
                    if repeat() && self.questions.try_send(question.clone()).is_ok() {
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
