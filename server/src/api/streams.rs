//! Adapters that end response streams when the member stops or has no leader.

use std::pin::Pin;

use futures::{Stream, StreamExt, stream};
use tokio::sync::watch::Receiver;
use tonic::Status;

use super::header::Headers;
use super::pipeline::preconditions::no_leader;

pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Forwards `responses`. If `requires_leader` is set, ends the stream with an error once this
/// member has had no leader for three election timeouts.
pub fn until_leader_lost<T: Send + 'static>(
    requires_leader: bool,
    headers: &Headers,
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> ResponseStream<T> {
    let responses: ResponseStream<T> = Box::pin(responses);
    if !requires_leader {
        return responses;
    }

    let leader_lost = Box::pin(headers.wait_for_leader_loss());
    Box::pin(stream::unfold(Some((responses, leader_lost)), |state| async move {
        let (mut responses, mut leader_lost) = state?;
        tokio::select! {
            biased;
            response = responses.next() => Some((response?, Some((responses, leader_lost)))),
            () = &mut leader_lost => Some((Err(no_leader()), None)),
        }
    }))
}

/// Forwards `responses` until the member shuts down, then ends the stream with the error `stopped`.
/// A client could mistake a clean end of stream for the response to its last request.
pub fn until_stopped<T: Send + 'static>(
    stopping: &Receiver<bool>,
    stopped: Status,
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> ResponseStream<T> {
    let mut stopping = stopping.clone();
    // Ignore the error: a dropped sender also means shutdown.
    let stop = Box::pin(async move { drop(stopping.wait_for(|stop| *stop).await) });

    let responses = Box::pin(responses);
    Box::pin(stream::unfold(Some((responses, stop, stopped)), |state| async move {
        let (mut responses, mut stop, stopped) = state?;
        tokio::select! {
            biased;
            () = &mut stop => Some((Err(stopped), None)),
            response = responses.next() => Some((response?, Some((responses, stop, stopped)))),
        }
    }))
}
