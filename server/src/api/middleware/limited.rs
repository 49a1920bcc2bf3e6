//! Applies the limits that hold for every method, so that no handler has to know them.
//! docs/limits.md has the rules.
//!
//! | file        | content                                                            |
//! |-------------|--------------------------------------------------------------------|
//! | `requests`  | checks and charges each request message before it is decoded       |
//! | `elements`  | counts the list elements of an encoded message                     |
//! | `responses` | refuses response messages that are too large, and shortens errors  |

mod elements;
mod requests;
mod responses;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tower_layer::Layer;

use crate::budget::{Budget, Charge};
pub use requests::RequestLimits;
pub use responses::shorten_status;

/// Size of a gRPC message's prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

/// Returns the length of the message at the start of `bytes`, or `None` if its prefix is incomplete.
fn message_length(bytes: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(bytes.get(1..PREFIX_BYTES)?.try_into().ok()?) as usize)
}

/// Layer that adds [`Limited`] to the services.
#[derive(Clone)]
pub struct LimitedLayer {
    pub requests: RequestLimits,
    pub budget: Budget,
}

impl LimitedLayer {
    /// Checks the size of a response message of the method at `path`.
    pub(super) fn check_response(&self, path: &str, bytes: usize) -> Result<(), Status> {
        if responses::needs_check(path) { responses::check_size(&self.budget, bytes) } else { Ok(()) }
    }
}

#[derive(Clone)]
pub struct Limited<S> {
    service: S,
    layer: LimitedLayer,
}

impl<S> Layer<S> for LimitedLayer {
    type Service = Limited<S>;

    fn layer(&self, service: S) -> Limited<S> {
        Limited { service, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for Limited<S>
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
        let budget = responses::needs_check(request.uri().path()).then(|| self.layer.budget.clone());
        let (request, charge) = self.layer.requests.apply(request);
        ResponseFuture { future: self.service.call(request), budget, _charge: charge }
    }
}

/// The future of a response.
pub struct ResponseFuture<F> {
    future: F,
    /// `None` if the response's size needs no check.
    budget: Option<Budget>,
    /// Covers the decoded request, which the handler holds until it responds.
    _charge: Arc<Mutex<Charge>>,
}

impl<F, E> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<Body>, E>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut response = ready!(Pin::new(&mut self.future).poll(context))?;
        // Handlers return a placeholder for a large response. Swap in the real body.
        crate::api::reply::substitute(&mut response);
        Poll::Ready(Ok(responses::limit(response, self.budget.take())))
    }
}
