//! Replaces a response message above `--max-response-bytes` with an error, and shortens errors that
//! quote a large request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};

use super::{PREFIX_BYTES, message_length};
use crate::api::reason;
use crate::budget::Budget;
use crate::retry;

/// Maximum size of an error's metadata in bytes. gRPC libraries replace an error above 8 KiB with
/// one of their own, or close the connection.
const ERROR_BYTES_MAX: usize = 7 << 10;
/// Bytes that are kept of each end of a longer error's text. The remedy is often at its end.
const KEPT_BYTES: usize = 400;

/// Returns whether the responses of the method at `path` need the check of their size.
pub fn needs_check(path: &str) -> bool {
    match path {
        // Encoded frame by frame as the client reads, so their memory does not follow their size.
        "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Maintenance/Snapshot" => false,
        // Refusing the report of a renewal would cost the session all its grants.
        "/tenure.v1.Sessions/Beat" | "/tenure.v1.Sessions/KeepAlive" => false,
        // This service checks before it loads values, and before it writes.
        _ => !path.starts_with("/etcdserverpb.KV/"),
    }
}

/// Applies the limits to a response. Without a `budget`, its messages may have any size.
pub fn limit(mut response: Response<Body>, budget: Option<Budget>) -> Response<Body> {
    shorten_error(response.headers_mut());
    match budget {
        Some(budget) if !response.body().is_end_stream() => {
            response.map(|body| Body::new(Checked { body, budget, unsent: 0, trailers: None }))
        }
        _ => response,
    }
}

/// Refuses a response message of more than `--max-response-bytes`.
pub fn check_size(budget: &Budget, bytes: usize) -> Result<(), Status> {
    budget.check(bytes).map_err(|error| retry::after_start(error.into()))
}

/// Shortens a status exactly as if it were sent in headers.
pub fn shorten_status(status: Status) -> Status {
    let mut headers = HeaderMap::new();
    // This fails only for invalid metadata, and the hints are valid.
    let _ = status.add_header(&mut headers);
    shorten_error(&mut headers);
    Status::from_header_map(&headers).unwrap_or(status)
}

/// Shortens the status in `headers` if it exceeds [`ERROR_BYTES_MAX`]. Keeps its code and reason.
fn shorten_error(headers: &mut HeaderMap) {
    let length = |name| headers.get(name).map_or(0, |value| value.len());
    if length(Status::GRPC_MESSAGE) + length(Status::GRPC_STATUS_DETAILS) <= ERROR_BYTES_MAX {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else { return };

    let shortened = reason::with_text(&status, shorten(status.message()), KEPT_BYTES);
    headers.remove(Status::GRPC_STATUS_DETAILS);
    // This fails only for invalid metadata, and the hints are valid.
    let _ = shortened.add_header(headers);
}

/// Replaces the middle of a long text with an ellipsis.
fn shorten(text: &str) -> String {
    if text.len() <= 2 * KEPT_BYTES {
        return text.to_owned();
    }

    let start = &text[..text.floor_char_boundary(KEPT_BYTES)];
    let end = &text[text.ceil_char_boundary(text.len() - KEPT_BYTES)..];
    format!("{start}...{end}")
}

/// A body that ends with an error in place of its first message that is too large.
struct Checked {
    body: Body,
    budget: Budget,
    /// Number of bytes of the current message that later frames contain.
    unsent: usize,
    /// The error, until the messages before it are sent.
    trailers: Option<HeaderMap>,
}

impl Checked {
    /// Checks the messages that start in `data`, and cuts it before one that is too large. No encoder
    /// splits a prefix.
    fn check(&mut self, data: &mut Bytes) {
        let mut start = self.unsent;
        while let Some(length) = data.get(start..).and_then(message_length) {
            if let Err(error) = check_size(&self.budget, length) {
                // A copy, so that the large message is freed.
                *data = Bytes::copy_from_slice(&data[..start]);
                self.body = Body::empty();
                // This fails only for invalid metadata, and the hints are valid.
                let _ = error.add_header(self.trailers.insert(HeaderMap::new()));
                return;
            }
            start += PREFIX_BYTES + length;
        }
        self.unsent = start.saturating_sub(data.len());
    }
}

impl http_body::Body for Checked {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(trailers) = self.trailers.take() {
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }

        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &mut frame {
            if let Some(data) = frame.data_mut() {
                self.check(data);
            } else if let Some(trailers) = frame.trailers_mut() {
                shorten_error(trailers);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.trailers.is_none() && self.body.is_end_stream()
    }
}
