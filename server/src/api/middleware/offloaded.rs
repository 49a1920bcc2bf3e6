//! Runs the calls of a recipe's service as jobs, which leave the runtime thread if they handle much
//! data. This covers the handler, its response stream and the encoding.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::{FutureExt, StreamExt};
use http_body::Body as _;
use http_body_util::{BodyStream, StreamBody};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use crate::budget::Client;
use crate::runtime::offload::{Job, Lane};

/// A generated gRPC service whose calls are jobs.
#[derive(Clone)]
pub struct Offloaded<S>(pub S);

impl<S: NamedService> NamedService for Offloaded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Offloaded<S>
where
    S: Service<Request<Body>, Error = Infallible, Future = BoxFuture<Response<Body>, Infallible>>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let lane = lane(request.uri().path());
        let call = Client::current().scope(self.0.call(request));
        let mut job = Job::new(lane, Box::pin(call).into_stream());

        Box::pin(async move {
            let response = job.next().await.expect("a future has one output")?;
            // An error is a trailers-only response. Wrapping its empty body would hide the end of
            // stream.
            if response.body().is_end_stream() {
                return Ok(response);
            }
            Ok(response.map(|body| Body::new(StreamBody::new(job.followed_by(BodyStream::new(body))))))
        })
    }
}

/// Returns the lane of the method at `path`. Renewals and releases have their own, so that they
/// never wait for bulk work.
pub fn lane(path: &str) -> Lane {
    match path.rsplit('/').next().unwrap_or_default() {
        "Beat" | "Heartbeat" | "KeepAlive" | "Release" | "Resign" => Lane::Urgent,
        "Get" | "List" | "ListServices" | "Lookup" => Lane::Listing,
        _ => Lane::Bulk,
    }
}
