//! Reads a request body in whole messages. A large message is charged to the request budget as it
//! arrives.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::body::Body;
use tonic::{Code, Status};

use super::{PREFIX_BYTES, message_length};
use crate::api::pipeline::Pipeline;
use crate::api::pipeline::audit::AuditedCall;
use crate::budget::{Charge, FREE_BYTES};
use crate::methods::Method;
use crate::retry::ErrorKind;

/// The messages of one request body.
pub struct Messages {
    body: Body,
    /// Bytes that have arrived and are not examined yet.
    unread: Bytes,
    /// Covers the largest message, since tonic keeps a buffer of that size while it has the body.
    pub charge: Charge,
    audit: Option<Arc<AuditedCall>>,
}

impl Messages {
    pub fn new(body: Body, method: &Method, audit: Option<Arc<AuditedCall>>) -> Messages {
        Messages { body, unread: Bytes::new(), charge: Charge::new(Some(method)), audit }
    }

    /// Returns the body of a client stream. It fails at the first message beyond a limit.
    pub fn into_stream(self, method: &'static Method, pipeline: Arc<Pipeline>) -> Body {
        let frames = stream::try_unfold((self, pipeline), move |(mut messages, pipeline)| async move {
            let (bytes, count) = match messages.take_small(usize::MAX) {
                Some(batch) => batch,
                None => {
                    let Some(bytes) = messages.next(pipeline.limits.message_bytes_max).await? else {
                        return Ok::<_, Status>(None);
                    };
                    pipeline.limits.check_request(method, &bytes[PREFIX_BYTES..]).await?;
                    (bytes, 1)
                }
            };

            pipeline.metrics.received(method.rpc, count);
            Ok(Some((Frame::data(bytes), (messages, pipeline))))
        });
        Body::new(StreamBody::new(frames))
    }

    /// Returns the next message with its prefix, or `None` at the end of the body.
    pub async fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }
        if let Some((message, _)) = self.take_small(1) {
            return Ok(Some(message));
        }
        Box::pin(self.assemble(bytes_max)).await.map(Some)
    }

    /// Removes whole messages that are too small to need a charge or a check, and counts them.
    fn take_small(&mut self, count_max: usize) -> Option<(Bytes, usize)> {
        let mut end = 0;
        let mut count = 0;
        while count < count_max
            && let Some(length) = message_length(&self.unread[end..])
            && end + PREFIX_BYTES + length <= self.unread.len().min(FREE_BYTES)
        {
            end += PREFIX_BYTES + length;
            count += 1;
        }
        (count > 0).then(|| (self.take(end), count))
    }

    /// Waits until there are unread bytes. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(false) };
            self.unread = frame.into_data().unwrap_or_default();
            if let Some(audit) = &self.audit {
                audit.record(&self.unread);
            }
        }
        Ok(true)
    }

    /// Removes up to `count` unread bytes. Keeps no reference to a buffer that is used up.
    fn take(&mut self, count: usize) -> Bytes {
        if count < self.unread.len() { self.unread.split_to(count) } else { std::mem::take(&mut self.unread) }
    }

    /// Collects a message that is large or arrives in pieces.
    async fn assemble(&mut self, bytes_max: usize) -> Result<Bytes, Status> {
        let mut message = Vec::new();
        loop {
            let length = message_length(&message).unwrap_or(0);
            if length > bytes_max {
                // Clients match etcd's code and text.
                let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
                return Err(ErrorKind::Refused.status(Code::ResourceExhausted, text));
            }

            let missing = PREFIX_BYTES + length - message.len();
            if missing == 0 {
                return Ok(message.into());
            }
            if !self.fill().await? {
                return Err(ErrorKind::Refused.status(Code::Internal, "the request ends within a message"));
            }

            let part = self.take(missing);
            self.charge.raise(message.len() + part.len())?;
            message.extend_from_slice(&part);
        }
    }
}
