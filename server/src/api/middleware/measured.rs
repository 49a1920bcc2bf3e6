//! Counts all calls by method: started, completed by status code, and messages in each direction. A
//! call through the JSON gateway counts as the gRPC call that it maps to. This layer reads only the
//! path and the message frames, and knows no service.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};
use tower_layer::Layer;

use crate::metrics::{Call, Grpc, Method};

/// Layer that adds [`Measured`] to the services.
#[derive(Clone)]
pub struct MeasuredLayer {
    grpc: Arc<Grpc>,
}

impl MeasuredLayer {
    pub fn new(grpc: Arc<Grpc>) -> MeasuredLayer {
        MeasuredLayer { grpc }
    }

    /// Starts to measure a call, unless its method is unknown.
    pub(super) fn start(&self, path: &str) -> Option<Call> {
        self.grpc.method(path).map(Call::start)
    }
}

#[derive(Clone)]
pub struct Measured<S> {
    service: S,
    layer: MeasuredLayer,
}

impl<S> Layer<S> for MeasuredLayer {
    type Service = Measured<S>;

    fn layer(&self, service: S) -> Measured<S> {
        Measured { service, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for Measured<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Unpin>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    /// Starts measuring the call, and counts the messages of a client stream as they are read.
    /// Calls of unknown methods pass through unmeasured.
    fn call(&mut self, request: Request<Body>) -> ResponseFuture<S::Future> {
        let Some(call) = self.layer.start(request.uri().path()) else {
            return ResponseFuture { future: self.service.call(request), call: None };
        };

        let method = call.method();
        let request = if method.kind.client_streaming {
            let method = method.clone();
            request.map(|body| Body::new(CountedBody::new(body, Direction::In(method))))
        } else {
            request
        };
        ResponseFuture { future: self.service.call(request), call: Some(call) }
    }
}

/// The future of a response.
pub struct ResponseFuture<F> {
    future: F,
    /// `None` once the response has arrived, and for calls that are not counted.
    call: Option<Call>,
}

impl<F> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<Body>, Infallible>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Ok(response) = ready!(Pin::new(&mut self.future).poll(context));
        let Some(call) = self.call.take() else { return Poll::Ready(Ok(response)) };

        // A response without messages has its status in the headers.
        if let Some(code) = parse_status_code(response.headers()) {
            call.end(code as i32);
            return Poll::Ready(Ok(response));
        }
        // A unary call that has a response message has succeeded.
        if !call.method().kind.server_streaming {
            call.end(Code::Ok as i32);
            return Poll::Ready(Ok(response));
        }

        // A stream's status arrives in its trailers, so the body takes over the call.
        let counted = response.map(|body| Body::new(CountedBody::new(body, Direction::Out(Some(call)))));
        Poll::Ready(Ok(counted))
    }
}

fn parse_status_code(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// A body whose messages are counted.
struct CountedBody {
    body: Body,
    counter: MessageCounter,
    direction: Direction,
}

enum Direction {
    In(Arc<Method>),
    /// The call is taken when it has ended.
    Out(Option<Call>),
}

impl CountedBody {
    fn new(body: Body, direction: Direction) -> CountedBody {
        CountedBody { body, counter: MessageCounter::default(), direction }
    }

    /// Counts the messages in a data frame, or ends the call with the status in the trailers.
    fn record(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            let messages = self.counter.count(data);
            match &self.direction {
                Direction::In(method) => method.received(messages),
                Direction::Out(Some(call)) => call.method().sent(messages),
                Direction::Out(None) => {}
            }
        } else if let Some(trailers) = frame.trailers_ref() {
            self.end(parse_status_code(trailers).unwrap_or(Code::Unknown));
        }
    }

    /// Records the call's status, at most once. Does nothing for a request body.
    fn end(&mut self, code: Code) {
        if let Direction::Out(call) = &mut self.direction
            && let Some(call) = call.take()
        {
            call.end(code as i32);
        }
    }
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => self.record(frame),
            Some(Err(status)) => self.end(status.code()),
            None => self.end(Code::Ok),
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

/// Finds the starts of messages in a byte stream. Each message has a flag byte and a length of four
/// bytes before its content.
#[derive(Debug, Default)]
struct MessageCounter {
    /// Number of bytes of the current message that have not arrived.
    missing: usize,
    /// Number of bytes read of the current message's prefix, and the length decoded from them.
    prefix_read: usize,
    length: usize,
}

impl MessageCounter {
    const PREFIX_BYTES: usize = 5;

    /// Returns the number of messages that start in this chunk. A message counts when its prefix is
    /// complete.
    fn count(&mut self, mut chunk: &[u8]) -> u64 {
        let mut messages = 0;
        loop {
            // Skip the rest of the current message's payload.
            let skipped = self.missing.min(chunk.len());
            self.missing -= skipped;
            chunk = &chunk[skipped..];

            // Read one byte of the prefix: the compression flag, then the big-endian length.
            let Some((byte, rest)) = chunk.split_first() else { return messages };
            chunk = rest;
            self.length = if self.prefix_read == 0 { 0 } else { self.length << 8 | usize::from(*byte) };
            self.prefix_read += 1;
            if self.prefix_read == MessageCounter::PREFIX_BYTES {
                messages += 1;
                self.prefix_read = 0;
                self.missing = self.length;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_count_is_independent_of_chunk_size() {
        let mut stream = Vec::new();
        for length in [0_u32, 1, 300, 0, 70_000] {
            stream.push(0);
            stream.extend(length.to_be_bytes());
            stream.extend(vec![9; length as usize]);
        }

        for size in [1, 2, 3, 5, 7, 1_000, stream.len()] {
            let mut counter = MessageCounter::default();
            let count: u64 = stream.chunks(size).map(|chunk| counter.count(chunk)).sum();
            assert_eq!(count, 5, "in chunks of {size}");
        }
    }
}
