//! Enforces the deadline that a gRPC client sends with a call (`grpc-timeout`). Once it has passed,
//! work on the response stops, and the client gets etcd's error.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Sleep;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, HeaderName, Request, Response};
use tonic::{Code, Status};
use tower_layer::Layer;

use crate::retry::ErrorKind;

static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Wraps services in [`Deadline`].
#[derive(Clone, Copy, Debug)]
pub struct DeadlineLayer;

impl<S> Layer<S> for DeadlineLayer {
    type Service = Deadline<S>;

    fn layer(&self, service: S) -> Deadline<S> {
        Deadline { service }
    }
}

/// Services whose calls end at their deadline.
#[derive(Clone, Debug)]
pub struct Deadline<S> {
    service: S,
}

impl<S> Service<Request<Body>> for Deadline<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !, Future: Unpin>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture<S::Future> {
        let deadline = CallDeadline::of(request.headers());
        ResponseFuture { response: self.service.call(request), deadline }
    }
}

/// A response that is awaited until the deadline.
pub struct ResponseFuture<F> {
    response: F,
    deadline: CallDeadline,
}

impl<F> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<Body>, !>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if let ready @ Poll::Ready(_) = Pin::new(&mut self.response).poll(context) {
            return ready;
        }

        self.deadline.poll_error(context).map(|status| Ok(status.into_http()))
    }
}

/// The deadline of one call; `None` if the client set none.
pub struct CallDeadline(Option<Pin<Box<Sleep>>>);

impl CallDeadline {
    pub fn of(metadata: &HeaderMap) -> CallDeadline {
        CallDeadline(parse_timeout(metadata).map(|duration| Box::pin(tokio::time::sleep(duration))))
    }

    /// Runs `call` until the deadline.
    pub fn limit<T>(
        mut self,
        mut call: impl Future<Output = Result<T, Status>> + Unpin,
    ) -> impl Future<Output = Result<T, Status>> {
        std::future::poll_fn(move |context| match Pin::new(&mut call).poll(context) {
            Poll::Pending => self.poll_error(context).map(Err),
            ready => ready,
        })
    }

    fn poll_error(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let Some(deadline) = &mut self.0 else { return Poll::Pending };
        ready!(deadline.as_mut().poll(context));
        Poll::Ready(ErrorKind::Interrupted.status(Code::DeadlineExceeded, "context deadline exceeded"))
    }
}

/// Parses the `grpc-timeout` header: at most eight digits and a unit. Returns `None` if the header
/// is missing or malformed.
fn parse_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(&TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // gRPC's specification allows at most eight digits.
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let amount: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_a_unit_and_at_most_eight_digits() {
        let timeout = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            parse_timeout(&headers)
        };

        assert_eq!(timeout("3H"), Some(Duration::from_hours(3)));
        assert_eq!(timeout("2M"), Some(Duration::from_mins(2)));
        assert_eq!(timeout("99999999S"), Some(Duration::from_secs(99_999_999)));
        assert_eq!(timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(timeout("250u"), Some(Duration::from_micros(250)));
        assert_eq!(timeout("250n"), Some(Duration::from_nanos(250)));

        for invalid in ["", "S", "5", "-5S", "+5S", "123456789S", "5x", "5 S"] {
            assert_eq!(timeout(invalid), None, "{invalid:?}");
        }
        assert_eq!(super::parse_timeout(&HeaderMap::new()), None);
    }

    #[tokio::test]
    async fn call_fails_at_its_deadline() {
        #[derive(Clone)]
        struct Never;

        impl Service<Request<Body>> for Never {
            type Response = Response<Body>;
            type Error = !;
            type Future = std::future::Pending<Result<Response<Body>, !>>;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, _: Request<Body>) -> Self::Future {
                std::future::pending()
            }
        }

        let mut request = Request::new(Body::empty());
        request.headers_mut().insert("grpc-timeout", "50m".parse().unwrap());

        let started = tokio::time::Instant::now();
        let response = DeadlineLayer.layer(Never).call(request).await.unwrap();

        assert!(started.elapsed() >= Duration::from_millis(50));
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        assert_eq!(
            (status.code(), status.message()),
            (tonic::Code::DeadlineExceeded, "context deadline exceeded")
        );
    }
}
