//! Audits authorization failures within a stream, after the response has started.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use serde_json::Value as Json;
use tonic::body::Body;
use tonic::{Request, Status};

use super::AuditedCall;
use super::call::is_denial;

/// Logs denied requests in an open stream. Does nothing without an audit log.
#[derive(Clone, Default)]
pub struct StreamAudit(Option<Arc<AuditedCall>>);

impl StreamAudit {
    /// Creates the audit handle for a streaming call. The handle does nothing if auditing is off.
    pub fn for_request<T>(request: &Request<T>) -> StreamAudit {
        StreamAudit(request.extensions().get().cloned())
    }

    /// Logs one request of the stream, if `status` is an authentication or authorization failure.
    pub fn log_denial(&self, request: impl FnOnce() -> Json, status: &Status) {
        if let Some(call) = self.0.as_ref().filter(|_| is_denial(status)) {
            call.log_stream_denial(Some(request()), status);
        }
    }
}

/// A response body whose final status is logged if it is a denial.
pub(super) struct AuditedBody {
    pub body: Body,
    pub call: Arc<AuditedCall>,
}

impl http_body::Body for AuditedBody {
    type Data = Bytes;
    type Error = Status;

    /// Forwards the next frame, and logs a denial if the trailers carry one.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));

        let trailers = frame.as_ref().and_then(|frame| frame.as_ref().ok()).and_then(Frame::trailers_ref);
        if let Some(status) = trailers.and_then(Status::from_header_map).filter(is_denial) {
            // The trailers do not tell which request was denied.
            self.call.log_stream_denial(None, &status);
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
