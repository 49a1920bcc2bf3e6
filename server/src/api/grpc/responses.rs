//! Applies a method's rules to the body of its response: checks and counts the messages, and
//! records the final status.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

use super::{PREFIX_BYTES, message_length};
use crate::api::pipeline::audit::AuditedCall;
use crate::api::pipeline::{Pipeline, Started, limits};
use crate::api::reply;
use crate::methods::{self, Method};
use crate::metrics::Measurement;
use crate::retry;

pub fn observe(
    method: &'static Method,
    Started { mut response, measurement, audit }: Started<Response<Body>>,
    pipeline: &Arc<Pipeline>,
) -> Response<Body> {
    // A single message that tonic encodes cannot fail any more.
    let is_substituted = reply::substitute(&mut response);
    if !is_substituted && measurement.is_none() && method.response != methods::Response::Checked {
        return response;
    }

    let pipeline = pipeline.clone();
    response.map(|body| {
        Body::new(Observed { body, method, pipeline, measurement, audit, unsent: 0, error: None })
    })
}

struct Observed {
    body: Body,
    method: &'static Method,
    pipeline: Arc<Pipeline>,
    measurement: Option<Measurement>,
    audit: Option<Arc<AuditedCall>>,
    /// Number of bytes of the current message that later frames contain.
    unsent: usize,
    /// The refusal of a message, until the messages before it are sent.
    error: Option<Status>,
}

impl Observed {
    /// Counts the messages that start in `data`, and cuts it before one that is too large. No encoder
    /// splits a prefix.
    fn inspect(&mut self, data: &mut Bytes) {
        let mut start = self.unsent;
        let mut count = 0;
        while let Some(length) = data.get(start..).and_then(message_length) {
            if let Err(error) = self.pipeline.limits.check_response(self.method, length) {
                // A copy, so that the large message is freed.
                *data = Bytes::copy_from_slice(&data[..start]);
                self.body = Body::empty();
                self.error = Some(error);
                break;
            }
            start += PREFIX_BYTES + length;
            count += 1;
        }

        self.unsent = start.saturating_sub(data.len());
        if let Some(measurement) = &self.measurement {
            measurement.sent(count);
        }
    }

    /// Records the error that ends the response, and returns its trailers.
    fn fail(&mut self, status: Status) -> Result<Frame<Bytes>, Status> {
        let status = limits::shorten(status);
        self.end(status.code());
        if let Some(audit) = &self.audit {
            // The status does not tell which request was denied.
            audit.log_stream_denial(|| None, &status);
        }

        let mut trailers = HeaderMap::new();
        // The response has started, so the call may have been executed, whatever its last step says.
        retry::after_start(retry::complete(status)).add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }

    fn end(&mut self, code: Code) {
        if let Some(measurement) = self.measurement.take() {
            measurement.end(code);
        }
    }
}

impl http_body::Body for Observed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(self.fail(error)));
        }
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
            return Poll::Ready(None);
        };
        let mut frame = frame.inspect_err(|status| self.end(status.code()))?;

        if let Some(data) = frame.data_mut() {
            self.inspect(data);
        } else if let Some(error) = frame.trailers_ref().and_then(retry::error_in) {
            return Poll::Ready(Some(self.fail(error)));
        } else {
            self.end(Code::Ok);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.error.is_none() && self.body.is_end_stream()
    }
}
