//! Completes the retry hints of all gRPC errors, including those that no handler has created.

use std::task::{Context, Poll};

use futures::TryFutureExt;
use futures::future::MapOk;
use http_body::Body as _;
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

use crate::retry;

/// The outermost layer of the gRPC services.
#[derive(Clone)]
pub struct Hinted<S>(pub S);

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for Hinted<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(complete)
    }
}

fn complete(mut response: Response<Body>) -> Response<Body> {
    if retry::complete_headers(response.headers_mut()) || response.body().is_end_stream() {
        return response;
    }

    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                retry::complete_trailers(trailers);
            }
            frame
        }))
    })
}
