//! Adapters that run response streams, and end them when the member stops or has no leader.

use std::pin::Pin;

use futures::{Stream, StreamExt, stream};
use tokio::sync::mpsc;
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tonic::Status;

use super::header::Headers;
use super::pipeline::preconditions::no_leader;
use crate::budget::Client;
use crate::runtime::offload::{self, Lane};

pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Polls `responses` in a task of its own, one item ahead of the client, until the first error. A
/// client that stops reading thus never stops the stream while it holds a shared permit.
pub fn produced<T: Send + 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> ResponseStream<T> {
    let (sender, receiver) = mpsc::channel(1);
    let mut responses = Box::pin(responses);
    let produce = async move {
        while let Ok(slot) = sender.reserve().await
            && let Some(response) = responses.next().await
        {
            let has_failed = response.is_err();
            slot.send(response);
            if has_failed {
                return;
            }
        }
    };

    // Dropping the stream drops the set, which cancels the task.
    let mut task = JoinSet::new();
    task.spawn(offload::run(Lane::Bulk, Client::current().scope(produce)));
    Box::pin(stream::unfold((receiver, task), |(mut receiver, task)| async move {
        Some((receiver.recv().await?, (receiver, task)))
    }))
}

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
