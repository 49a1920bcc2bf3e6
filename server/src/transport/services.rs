//! Passes each gRPC request to the service that its path names.

use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use crate::retry::ErrorKind;
use crate::runtime::on_demand::OnDemand;

/// A gRPC service under its name.
pub struct ServiceEntry {
    name: &'static str,
    call: Box<Handler>,
}

pub(super) type Handler = dyn Fn(Request<Body>) -> BoxFuture<Response<Body>, !> + Send + Sync;

impl ServiceEntry {
    /// Wraps a tonic-generated service. Such services are always ready, so `poll_ready` is skipped.
    pub fn new<S>(service: S) -> ServiceEntry
    where
        S: Service<
                Request<Body>,
                Response = Response<Body>,
                Error = !,
                Future = BoxFuture<Response<Body>, !>,
            > + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
    {
        ServiceEntry { name: S::NAME, call: Box::new(move |request| service.clone().call(request)) }
    }

    /// Wraps a rarely used service, deferring `create` until the first request.
    pub fn lazy(name: &'static str, create: fn() -> ServiceEntry) -> ServiceEntry {
        let service = Arc::new(OnDemand::new(create));
        let call = move |request| -> BoxFuture<Response<Body>, !> {
            let service = service.clone();
            Box::pin(async move {
                let entry = service.get().await;
                (entry.call)(request).await
            })
        };
        ServiceEntry { name, call: Box::new(call) }
    }
}

/// All services of a port. A plain list, since a port has few; the busiest should be first.
#[derive(Clone)]
pub struct Services(Arc<[ServiceEntry]>);

impl Services {
    pub fn new(services: impl IntoIterator<Item = ServiceEntry>) -> Services {
        Services(services.into_iter().collect())
    }
}

impl Service<Request<Body>> for Services {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The path is `/SERVICE/METHOD`.
        let name = request.uri().path().split('/').nth(1).unwrap_or_default();
        match self.0.iter().find(|service| service.name == name) {
            Some(service) => (service.call)(request),
            None => {
                let status =
                    ErrorKind::Refused.status(Code::Unimplemented, format!("unknown service {name}"));
                Box::pin(std::future::ready(Ok(status.into_http())))
            }
        }
    }
}
