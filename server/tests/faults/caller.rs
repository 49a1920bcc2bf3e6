//! Sends one request at a time to one member, and records the request, its outcome and both times.
//! An outcome that is not certain is recorded as unknown. The caller does not choose the requests.

use std::sync::Arc;
use std::time::Duration;

use tenure_harness::history::grpc::{connect, send};
use tenure_harness::history::{Outcome, Recorder, Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Longer than an election, shorter than an episode.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before the next attempt, after a failed one.
const PAUSE: Duration = Duration::from_millis(100);

pub struct Caller {
    number: usize,
    member: usize,
    /// Stays with its member, even while that member is unreachable.
    pinned: bool,
    endpoints: Arc<Vec<String>>,
    recorder: Recorder,
    channel: Option<Channel>,
}

impl Caller {
    /// Creates a caller. Every second one always uses the same member.
    pub fn new(number: usize, endpoints: Arc<Vec<String>>, recorder: Recorder) -> Caller {
        let member = number / 2 % endpoints.len();
        Caller { number, member, pinned: number.is_multiple_of(2), endpoints, recorder, channel: None }
    }

    /// Sends a request and returns its response. Returns `None` if the member cannot be reached,
    /// refuses the request, or leaves the outcome unknown.
    pub async fn call(&mut self, request: Request) -> Option<Response> {
        let channel = self.channel().await?;
        let operation = self.recorder.start(self.number, self.member, request.clone());
        let outcome = match tokio::time::timeout(RESPONSE_TIMEOUT, send(channel, &request)).await {
            Ok(Ok((header, response))) => Outcome::Done(header, response),
            Ok(Err(status)) if had_no_effect(&status) => Outcome::Refused(status.message().to_owned()),
            Ok(Err(status)) => Outcome::Unknown(status.message().to_owned()),
            Err(_) => Outcome::Unknown("timed out".to_owned()),
        };
        self.recorder.complete(operation, outcome.clone());

        match outcome {
            Outcome::Done(_, response) => Some(response),
            Outcome::Refused(_) => None,
            Outcome::Unknown(_) => {
                self.disconnect().await;
                None
            }
        }
    }

    async fn channel(&mut self) -> Option<Channel> {
        if self.channel.is_none() {
            self.channel = connect(&self.endpoints[self.member]).await;
            if self.channel.is_none() {
                self.disconnect().await;
            }
        }
        self.channel.clone()
    }

    /// Drops the connection, and moves to the next member unless the caller is bound to its own.
    async fn disconnect(&mut self) {
        self.channel = None;
        if !self.pinned {
            self.member = (self.member + 1) % self.endpoints.len();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns true for errors that prove that the request had no effect: they are returned before
/// anything is proposed, or by every member alike when the entry is applied.
fn had_no_effect(status: &Status) -> bool {
    match status.code() {
        Code::InvalidArgument | Code::NotFound => true,
        Code::ResourceExhausted => status.message().starts_with("etcdserver: "),
        _ => false,
    }
}
