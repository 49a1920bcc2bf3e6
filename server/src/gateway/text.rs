//! Reads the body of a gRPC response as JSON text, in chunks of bounded size.

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::{Code, Status};

use super::errors;
use super::routes::Route;
use super::transcode::Transcoder;
use crate::budget::FRAME_BYTES;
use crate::retry::ErrorKind;
use crate::runtime::bulk;

/// Size up to which a line of a stream is one chunk. Some clients parse each HTTP chunk by itself.
const LINE_BYTES_MAX: usize = 8 << 20;

/// The text of a response: one object, or for a stream one line per message.
pub struct Text {
    body: Body,
    is_stream: bool,
    transcoder: Transcoder,
    /// The part of the last frame that the transcoder has not received yet.
    unread: Bytes,
    /// The last chunk ended inside a message.
    is_partial: bool,
}

/// A chunk of JSON. It holds on to its source frame to keep the frame's budget reservation.
struct Chunk {
    text: Vec<u8>,
    _frame: Bytes,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl Text {
    pub fn new(route: &Route, body: Body) -> Text {
        let transcoder = Transcoder::new(route.output.clone());
        Text { body, is_stream: route.server_streaming, transcoder, unread: Bytes::new(), is_partial: false }
    }

    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Returns the next chunk of JSON, or `None` at the end of the body. No chunk spans two
    /// messages.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let mut text = Vec::new();
        // Each line of a stream wraps its message in a `result` object.
        if self.is_stream && !self.is_partial {
            text.extend_from_slice(br#"{"result":"#);
        }

        // A stream buffers whole lines; a unary response is sent as soon as there is any text.
        let mut frame = Bytes::new();
        let min_bytes = if self.is_stream { LINE_BYTES_MAX } else { 1 };
        loop {
            let is_message_complete = self.transcoder.write(&mut text).map_err(|error| {
                ErrorKind::Interrupted
                    .status(Code::Internal, format!("the response cannot be written as JSON: {error}"))
            })?;
            if is_message_complete || text.len() >= min_bytes {
                self.is_partial = !is_message_complete;
                break;
            }

            let Some(input) = self.read_input().await? else { return Ok(None) };
            self.transcoder.push(&input);
            if !self.is_stream {
                // JSON is about 1.5 times as large as protobuf.
                text.reserve(input.len() * 3 / 2 + 128);
                // Hold on to the frame, so that its budget reservation lasts until the JSON is
                // sent.
                frame = input;
            }
        }

        if self.is_stream && !self.is_partial {
            text.extend_from_slice(b"}\n");
        }
        Ok(Some(Bytes::from_owner(Chunk { text, _frame: frame })))
    }

    /// Reads up to [`FRAME_BYTES`] from the gRPC body. Returns `None` at the end of a successful
    /// call.
    async fn read_input(&mut self) -> Result<Option<Bytes>, Status> {
        // Yield to other tasks between the slices of a large frame.
        if !self.unread.is_empty() {
            bulk::turn().await;
        }

        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
            if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                return if status.code() == Code::Ok { Ok(None) } else { Err(status) };
            }
            self.unread = frame.into_data().unwrap_or_default();
        }

        if self.unread.len() > FRAME_BYTES {
            return Ok(Some(self.unread.split_to(FRAME_BYTES)));
        }
        Ok(Some(std::mem::take(&mut self.unread)))
    }

    /// Streams `first`, then the remaining chunks. An error between two messages is sent as a final
    /// JSON line. An error within a message aborts the body, so that the client can detect the
    /// truncation.
    pub fn into_stream(self, first: Bytes) -> impl Stream<Item = Result<Bytes, Status>> + Send {
        let rest = stream::unfold(Some(self), |text| async move {
            let mut text = text?;
            let chunk = text.next().await.transpose()?;
            Some(match chunk {
                Ok(chunk) => (Ok(chunk), Some(text)),
                // Between lines, an error is sent as the final line. Otherwise it aborts the body.
                Err(status) if text.is_stream && !text.is_partial => {
                    (Ok(errors::stream_line(&status).into()), None)
                }
                Err(status) => (Err(status), None),
            })
        });

        stream::iter([Ok(first)]).chain(rest)
    }
}
