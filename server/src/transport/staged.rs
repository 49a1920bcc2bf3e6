//! Lets a port respond before its services exist, and switches it to them without closing a
//! connection.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};

use super::services::Handler;

/// A service that is replaced once. Clones share their state.
#[derive(Clone)]
pub struct Staged(Arc<Stages>);

struct Stages {
    first: Box<Handler>,
    second: OnceLock<Box<Handler>>,
}

impl Staged {
    pub fn new<F>(first: impl Fn(Request<Body>) -> F + Send + Sync + 'static) -> Staged
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let first = move |request| -> BoxFuture<Response<Body>, !> {
            let response = first(request);
            Box::pin(async move { Ok(response.await) })
        };
        Staged(Arc::new(Stages { first: Box::new(first), second: OnceLock::new() }))
    }

    /// Passes all later requests to `service`, which must always be ready. Only the first call counts.
    pub fn advance<S>(&self, service: S)
    where
        S: Service<Request<Body>, Future = BoxFuture<Response<Body>, !>> + Clone + Send + Sync + 'static,
    {
        self.0.second.get_or_init(|| Box::new(move |request| service.clone().call(request)));
    }
}

impl Service<Request<Body>> for Staged {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.second.get().unwrap_or(&self.0.first)(request)
    }
}
