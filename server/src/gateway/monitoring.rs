//! Serves the pages at an address of their own, without any other service, for users who may
//! monitor a member but not access its data.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, StatusCode};
use tower_layer::Layer;

use super::{Pages, prometheus, text_response};

/// Layer that replaces the service below it by the pages.
#[derive(Clone)]
pub struct MonitoringLayer {
    pages: Arc<Pages>,
}

impl MonitoringLayer {
    pub fn new(pages: Arc<Pages>) -> MonitoringLayer {
        MonitoringLayer { pages }
    }
}

impl<S> Layer<S> for MonitoringLayer {
    type Service = MonitoringService;

    fn layer(&self, _service: S) -> MonitoringService {
        MonitoringService { pages: self.pages.clone() }
    }
}

#[derive(Clone)]
pub struct MonitoringService {
    pages: Arc<Pages>,
}

impl Service<Request<Body>> for MonitoringService {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<Body>, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let pages = self.pages.clone();
        Box::pin(async move {
            // The body is not `Sync`. If this future borrowed the whole request, it would not be
            // `Send`.
            let (head, _) = request.into_parts();

            // This listener has no authentication, so it must not expose the service registry.
            if head.uri.path() == prometheus::PATH {
                return Ok(text_response(StatusCode::NOT_FOUND, "404 page not found\n"));
            }
            Ok(pages.handle(&head.method, &head.uri).await)
        })
    }
}
