//! Adapts tonic's handling of large messages. Replaces tonic's error for an oversized request with
//! etcd's, because clients match its code and text, and inserts the body of a large response.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};
use tower_layer::Layer;

/// Layer that adds [`MessageSize`] to the services.
#[derive(Clone, Copy, Debug)]
pub struct MessageSizeLayer {
    /// The services' message size limit, which the error message quotes.
    pub bytes_max: usize,
}

#[derive(Clone, Debug)]
pub struct MessageSize<S> {
    service: S,
    bytes_max: usize,
}

impl<S> Layer<S> for MessageSizeLayer {
    type Service = MessageSize<S>;

    fn layer(&self, service: S) -> MessageSize<S> {
        MessageSize { service, bytes_max: self.bytes_max }
    }
}

impl<S> Service<Request<Body>> for MessageSize<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Unpin>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture<S::Future> {
        ResponseFuture { future: self.service.call(request), bytes_max: self.bytes_max }
    }
}

/// The future of a response.
pub struct ResponseFuture<F> {
    future: F,
    bytes_max: usize,
}

impl<F, E> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<Body>, E>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut response = ready!(Pin::new(&mut self.future).poll(context))?;
        // Handlers return a placeholder for a large response. Swap in the real body.
        super::reply::substitute(&mut response);

        // Clients match etcd's error for an oversized request, so replace tonic's.
        let Some(bytes) = rejected_size(response.headers()) else { return Poll::Ready(Ok(response)) };
        let text = format!("grpc: received message larger than max ({bytes} vs. {})", self.bytes_max);
        Poll::Ready(Ok(Status::new(Code::ResourceExhausted, text).into_http()))
    }
}

/// Extracts the request size from tonic's "message length too large" error, whose text is
/// percent-encoded in the response headers. Returns `None` for any other response.
fn rejected_size(headers: &HeaderMap) -> Option<u64> {
    let code = Code::from_bytes(headers.get(Status::GRPC_STATUS)?.as_bytes());
    if code != Code::OutOfRange {
        return None;
    }

    // The message is percent-encoded, so the number ends at the next encoded space.
    let text = headers.get(Status::GRPC_MESSAGE)?.to_str().ok()?;
    let (_, rest) = text.split_once("message%20length%20too%20large:%20found%20")?;
    let (size, _) = rest.split_once('%')?;
    size.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tonic_message_size_error_is_recognized() {
        let status = Status::out_of_range(
            "Error, decoded message length too large: found 5000000 bytes, the limit is: 2097152 bytes",
        );
        let response: Response<Body> = status.into_http();

        assert_eq!(rejected_size(response.headers()), Some(5_000_000));
        assert_eq!(rejected_size(Status::out_of_range("another").into_http::<Body>().headers()), None);
    }
}
