//! Sends large responses in frames, without copying or encoding them as a whole.
//!
//! tonic encodes a message in one step. So a handler returns an empty message, with the real body
//! in an extension of the response, and [`substitute`] exchanges the two.

mod parts;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryFutureExt};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Response, Status};

use super::status;
use crate::budget::{Budget, FRAME_BYTES, FREE_BYTES, Refused, Reservation, TooLarge};
use crate::retry::ErrorKind;
use crate::runtime::bulk;
use crate::runtime::offload::Large;
pub use parts::Divisible;
use parts::Parts;

/// Number of list elements up to which a message is measured on the runtime's thread.
const INLINE_ELEMENTS_MAX: usize = 4_096;
const FRAMES_PER_TURN: usize = 2;
/// Size up to which the small messages of a stream are sent together.
const BATCH_BYTES: usize = 32 << 10;

type Messages<M> = BoxStream<'static, Result<M, Status>>;

impl From<TooLarge> for Status {
    fn from(error: TooLarge) -> Status {
        ErrorKind::Refused.status(Code::ResourceExhausted, format!("tenure: {error}"))
    }
}

impl From<Refused> for Status {
    fn from(error: Refused) -> Status {
        match error {
            Refused::TooLarge(error) => error.into(),
            Refused::Congested => ErrorKind::Busy.status(Code::Unavailable, format!("tenure: {error}")),
        }
    }
}

/// Wraps the response of a unary call. `reservation` is its share of the memory budget.
pub fn unary<M: Divisible>(message: M, reservation: Reservation) -> Response<M> {
    // tonic encodes a small message itself.
    if !reservation.is_counted() && encoded_len_if_cheap(&message).is_some_and(|bytes| bytes <= FRAME_BYTES) {
        return Response::new(message);
    }

    // tonic gets a placeholder, which `substitute` replaces with these frames.
    let frames = encode_message(message, reservation);
    with_body(M::default(), frames)
}

/// Responds with the result of a read that can be repeated, within the memory budget.
pub async fn budgeted<M: Divisible, F: Future<Output = Result<M, Status>>>(
    budget: &Budget,
    read: impl Fn() -> F,
) -> Result<Response<M>, Status> {
    let (message, reservation) = budget.reserve_built(|| read().and_then(measure), Status::from).await?;
    Ok(unary(message.into_inner(), reservation))
}

/// Returns a message with its encoded size.
async fn measure<M: Divisible>(message: M) -> Result<(Large<M>, usize), Status> {
    let cheap_len = encoded_len_if_cheap(&message);
    let mut message = Large::new(message);
    if let Some(bytes) = cheap_len {
        return Ok((message, bytes));
    }

    let measured = bulk::run(move || (message.get_mut().encoded_len(), message)).await;
    measured.map(|(bytes, message)| (message, bytes)).map_err(|_| status::stopped())
}

/// Returns a plain HTTP body that releases `reservation` as it is read.
pub fn reserved_body(content: Bytes, reservation: Reservation) -> Body {
    let mut parts = Parts::default();
    parts.push_encoded(content);
    Body::new(StreamBody::new(send(reservation, parts).map(|frame| frame.map(Frame::data))))
}

/// Splits `whole` into several messages, and returns them as a streaming response.
pub fn split<W: Divisible, M: Divisible>(
    whole: W,
    split: fn(W) -> Vec<M>,
    reservation: Reservation,
) -> Response<Messages<M>> {
    with_body(stream::empty().boxed(), encode_frames(whole, split, reservation))
}

/// A message of a stream.
pub enum Item<M> {
    Ready(M),
    /// Whole messages that the stream encodes itself, with gRPC's prefixes.
    Encoded(Messages<Bytes>),
}

/// Returns a stream's message of about `bytes`. A large one is built on a blocking thread once the
/// budget has memory for it, so the caller must run in a task of its own: see [`produced`].
///
/// [`produced`]: super::streams::produced
pub async fn budgeted_item<M: Divisible>(
    budget: &Budget,
    bytes: usize,
    build: impl FnOnce() -> M + Send + 'static,
) -> Result<Item<M>, Status> {
    if bytes <= FREE_BYTES {
        return Ok(Item::Ready(build()));
    }

    let reservation = budget.reserve(bytes).await?;
    let parts = bulk::run(move || Parts::of([build()])).await.map_err(|_| status::stopped())??;
    Ok(Item::Encoded(send(reservation, parts)))
}

/// Builds a streaming response whose messages may be large. The stream ends at the first error.
///
/// `items` must hold a budget reservation only within an item: a stalled client stops `items` from
/// being polled, so another reservation would never be released.
pub fn streaming<M: Divisible>(
    items: impl Stream<Item = Result<Item<M>, Status>> + Send + 'static,
) -> Response<Messages<M>> {
    let mut items = Box::pin(items.fuse());
    // The frames of a large message, or an error, to send before the next item is polled.
    let mut queued_frames: Option<Messages<Bytes>> = None;

    let body = stream::poll_fn(move |context| {
        // Small messages are batched. A large one is sent frame by frame, after the current batch.
        let mut batch = Vec::new();
        while batch.len() < BATCH_BYTES {
            if let Some(frames) = &mut queued_frames {
                if !batch.is_empty() {
                    break;
                }
                if let Some(frame) = ready!(frames.poll_next_unpin(context)) {
                    return Poll::Ready(Some(frame));
                }
                queued_frames = None;
            }

            match items.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(Item::Ready(message)))) => match encoded_len_if_cheap(&message) {
                    Some(bytes) if bytes <= FRAME_BYTES => parts::append(&message, bytes, &mut batch),
                    _ => queued_frames = Some(encode_message(message, Reservation::default())),
                },
                Poll::Ready(Some(Ok(Item::Encoded(frames)))) => queued_frames = Some(frames),
                // Queue the error like a large message, so that the current batch is sent first.
                Poll::Ready(Some(Err(status))) => queued_frames = Some(stream::iter([Err(status)]).boxed()),
                Poll::Ready(None) | Poll::Pending if !batch.is_empty() => break,
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Some(Ok(batch.into())))
    });

    with_body(stream::empty().boxed(), body.boxed())
}

/// Replaces a placeholder body with the real frames. Returns false if the response has none.
pub fn substitute(response: &mut http::Response<Body>) -> bool {
    let Some(Substitute(frames)) = response.extensions_mut().remove() else { return false };
    *response.body_mut() = Body::new(WithTrailers(frames.lock().take()));
    true
}

/// The real body. Extensions must be `Clone` and `Sync`.
#[derive(Clone)]
struct Substitute(Arc<Mutex<Option<Messages<Bytes>>>>);

/// Returns a response with a placeholder message, which [`substitute`] replaces with `frames`.
fn with_body<T>(placeholder: T, frames: Messages<Bytes>) -> Response<T> {
    let mut response = Response::new(placeholder);
    response.extensions_mut().insert(Substitute(Arc::new(Mutex::new(Some(frames)))));
    response
}

/// Returns the encoded size of a message, or `None` if computing it would take too long.
fn encoded_len_if_cheap(message: &impl Divisible) -> Option<usize> {
    (message.elements() <= INLINE_ELEMENTS_MAX).then(|| message.encoded_len())
}

/// Encodes one message as a stream of frames, like [`encode_frames`].
fn encode_message<M: Divisible>(message: M, reservation: Reservation) -> Messages<Bytes> {
    encode_frames(message, |message| [message], reservation)
}

/// Splits `whole` into messages and encodes them as a stream of frames. If `whole` has many
/// elements, it is split on a blocking thread, even if the stream is never polled.
fn encode_frames<W: Divisible, I: IntoIterator<Item: Divisible> + 'static>(
    whole: W,
    split: fn(W) -> I,
    reservation: Reservation,
) -> Messages<Bytes> {
    let is_inline = whole.elements() <= INLINE_ELEMENTS_MAX;
    let divide = move || Parts::of(split(whole));
    let into_frames = move |parts: Result<Parts, Status>| match parts {
        Ok(parts) => send(reservation, parts),
        Err(status) => stream::iter([Err(status)]).boxed(),
    };
    if is_inline {
        return into_frames(divide());
    }

    // Spawn a task, so that cancelling the call does not free the large message on this thread, and
    // so that the budget can cancel the response even if the body is never polled.
    let divided = bulk::run(divide)
        .unwrap_or_else(|error| Err(ErrorKind::Interrupted.status(Code::Unavailable, error.to_string())));
    let task = tokio::spawn(divided.map(into_frames));
    task.map_err(|error| ErrorKind::Interrupted.status(Code::Unavailable, error.to_string()))
        .try_flatten_stream()
        .boxed()
}

/// Encodes `parts` into frames as the client reads them. If the client stalls, the budget drops the
/// unsent parts and the stream fails.
fn send(reservation: Reservation, parts: Parts) -> Messages<Bytes> {
    let parts = Arc::new(Mutex::new(Some(parts)));
    let unsent = Arc::downgrade(&parts);
    reservation.start_sending(move || {
        // If the budget cancels the response, free the parts that have not been sent.
        let cancelled = unsent.upgrade().and_then(|parts| parts.lock().take());
        drop(cancelled);
    });

    let state = (parts, reservation, 0);
    let frames = stream::try_unfold(state, |(parts, reservation, frames_sent)| async move {
        if parts.lock().as_ref().is_some_and(|parts| parts.length() == 0) {
            return Ok(None);
        }

        // Yield regularly to other tasks, but not before the first frame. This wait does not count
        // as a stall of the client.
        let should_yield = frames_sent % FRAMES_PER_TURN == 1;
        if should_yield {
            reservation.start_encoding();
            bulk::turn().await;
        }

        let frame = parts.lock().as_mut().map(Parts::next_frame).ok_or_else(|| {
            ErrorKind::Shed
                .status(Code::Unavailable, "tenure: the response was not read in time; retry, or use paging")
        })?;
        Ok(Some((reservation.frame(frame), (parts, reservation, frames_sent + 1))))
    });
    frames.boxed()
}

/// A gRPC body: frames, then the status. `None` once it has ended.
struct WithTrailers(Option<Messages<Bytes>>);

impl http_body::Body for WithTrailers {
    type Data = Bytes;
    type Error = Status;

    /// Forwards the data frames, then ends the body with trailers that carry the gRPC status.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frames) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(frames.poll_next_unpin(context)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(frame)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };

        self.0 = None;
        let mut trailers = http::HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}
