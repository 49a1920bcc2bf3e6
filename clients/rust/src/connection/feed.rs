//! A server stream that is reopened whenever it breaks. The caller can change the request between
//! messages, and decides what to do with messages that are repeated after a reconnect.

use std::time::Duration;

use futures::future::BoxFuture;
use tonic::{Response, Status, Streaming};

use super::backoff::Backoff;
use super::client::{Client, OpenStream};
use super::clock::Moment;
use super::error::{CLUSTER_CHANGED, Error};
use super::login::Channel;
use super::pin::Generation;

/// Interval of the heartbeats on streams of locks, elections and the registry.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(10);

pub(crate) type OpenFuture<T> = BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

pub(crate) struct Feed<M, T> {
    client: Client,
    /// The request for the next opening of the stream.
    pub request: M,
    open: fn(Channel, M) -> OpenFuture<T>,
    stream: Option<OpenStream<Streaming<T>>>,
    /// Number of times the stream was opened. Callers that keep state between messages must discard
    /// it when this increases.
    pub open_count: u64,
    /// The generation of the cluster that the stream comes from.
    generation: Generation,
    /// Prepares the request for a recovered cluster. If `None`, the feed fails there instead.
    reset: Option<fn(&mut M)>,
    backoff: Backoff,
    /// Silence after which the stream is reopened.
    idle_timeout: Duration,
    last_received: Moment,
    opens_in_turn: bool,
}

impl<M: Clone, T> Feed<M, T> {
    pub fn new(client: Client, request: M, open: fn(Channel, M) -> OpenFuture<T>) -> Feed<M, T> {
        Feed {
            generation: client.generation(),
            reset: None,
            client,
            request,
            open,
            stream: None,
            open_count: 0,
            backoff: Backoff::default(),
            idle_timeout: Duration::MAX,
            last_received: Moment::now(),
            opens_in_turn: false,
        }
    }

    /// Makes the feed open its stream [in turn](Client::in_turn), for a kind of which a client has many.
    pub fn in_turn(self) -> Feed<M, T> {
        Feed { opens_in_turn: true, ..self }
    }

    /// Makes the feed reopen its stream after two missed heartbeats, which the server sends every
    /// `interval`. HTTP/2 pings cannot detect a stalled member behind a proxy.
    pub fn with_heartbeat(self, interval: Duration) -> Feed<M, T> {
        Feed { idle_timeout: interval * 5 / 2, ..self }
    }

    /// Makes the feed continue in a recovered cluster, after `reset` has removed from the request
    /// what refers to the previous one.
    pub fn across_clusters(self, reset: fn(&mut M)) -> Feed<M, T> {
        Feed { reset: Some(reset), ..self }
    }

    /// Closes the stream. The next read reopens it with the current value of `request`.
    pub fn restart(&mut self) {
        self.stream = None;
    }

    /// Returns the next message. Retries transient errors indefinitely, so any returned error is
    /// permanent. Cancel-safe: no message is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<T, Error> {
        loop {
            if let Some(message) = self.step().await? {
                return Ok(message);
            }
        }
    }

    /// Returns the next message, or `None` each time the stream has been opened or reopened.
    /// Cancel-safe.
    pub async fn step(&mut self) -> Result<Option<T>, Error> {
        if let Some(stream) = &mut self.stream {
            let received = self.client.receive(stream, self.last_received.after(self.idle_timeout)).await;
            if let Ok(Some(_)) = received {
                self.backoff = Backoff::default();
                self.last_received = Moment::now();
                return received;
            }

            // The stream has failed. Reopen it, unless the error is final.
            self.stream = None;
            received?;
            tokio::time::sleep(self.backoff.next_delay()).await;
        }

        let open = self.open;
        self.stream = loop {
            let client = self.client.within(self.generation);
            let request = &self.request;
            // Boxed, so that a feed that waits for messages stays small.
            let opening = Box::pin(client.open_stream(|channel| open(channel, request.clone())));
            let opened = if self.opens_in_turn { client.in_turn(opening).await } else { opening.await };
            let error = match opened {
                Ok(stream) => break Some(stream),
                Err(error) => error,
            };

            match self.reset {
                Some(reset) if client.check_cluster().is_err() => {
                    self.generation = client.pool().pin.generation();
                    reset(&mut self.request);
                }
                // The client may yet follow the other cluster. If it cannot, the reason changes.
                Some(_) if error.reason() == CLUSTER_CHANGED => {}
                _ if error.is_transient() => {}
                _ => return Err(error),
            }
            tokio::time::sleep(self.backoff.next_delay()).await;
        };

        self.open_count += 1;
        self.last_received = Moment::now();
        Ok(None)
    }
}
