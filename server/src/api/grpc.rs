//! The entrance for gRPC requests, including those that the gateway has converted from JSON. It
//! takes them through the pipeline to tonic's services.

mod requests;
mod responses;

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, Stream};
use http_body_util::{BodyStream, Full, StreamBody};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};

use super::Api;
use super::pipeline::audit::AuditedCall;
use super::pipeline::{Admitted, Call, Started};
use crate::budget::Charge;
use crate::methods::{Method, Rpc};
use crate::retry::{self, ErrorKind};
use crate::runtime::offload::Job;
use crate::transport::{Caller, ConnectionInfo, RequestOrigin};
use requests::Messages;

/// Size of a gRPC message's prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

/// Returns the length of the message at the start of `bytes`, or `None` if its prefix is incomplete.
fn message_length(bytes: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(bytes.get(1..PREFIX_BYTES)?.try_into().ok()?) as usize)
}

/// A request extension that holds the charge of a request that may wait for a grant.
#[derive(Clone)]
pub struct QueuedCharge {
    _charge: Arc<Charge>,
}

impl Api {
    /// Responds to a gRPC request.
    pub async fn serve(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let Some(method) = Rpc::from_path(request.uri().path()).map(Method::of) else {
            return unimplemented(request.uri().path()).into_http();
        };
        let call = GrpcCall::new(self.clone(), method, request);

        let started = match method.rpc {
            Rpc::MultiplexerRun => Box::pin(call.open_entrance()).await,
            _ => self.pipeline.run(method, call).await,
        };
        match started {
            Ok(started) => responses::observe(method, started, &self.pipeline),
            Err(status) => retry::complete(status).into_http(),
        }
    }
}

/// Returns the error by which clients detect a missing feature.
fn unimplemented(path: &str) -> Status {
    let mut names = path[..path.floor_char_boundary(256)].split('/').skip(1);
    let service = names.next().unwrap_or_default();

    let text = if Rpc::ALL.iter().any(|rpc| rpc.signature().service == service) {
        format!("unknown method {} for service {service}", names.next().unwrap_or_default())
    } else {
        format!("unknown service {service}")
    };
    ErrorKind::Refused.status(Code::Unimplemented, text)
}

/// Boxed, because it moves through several futures.
struct GrpcCall {
    api: Arc<Api>,
    method: &'static Method,
    head: Parts,
    body: Body,
    connection: Arc<ConnectionInfo>,
}

impl GrpcCall {
    fn new(api: Arc<Api>, method: &'static Method, request: Request<Body>) -> Box<GrpcCall> {
        let (mut head, body) = request.into_parts();
        let connection = head.extensions.get_or_insert_default::<RequestOrigin>().connection.clone();
        Box::new(GrpcCall { api, method, head, body, connection })
    }

    /// Opens a stream that only carries other calls.
    async fn open_entrance(mut self: Box<Self>) -> Result<Started<Response<Body>>, Status> {
        self.receive(None).await?;
        let response = self.handle(Admitted { caller: Caller::Anonymous, charge: None }).await?;
        Ok(Started { response, measurement: None, audit: None })
    }
}

impl Call for Box<GrpcCall> {
    type Response = Response<Body>;

    fn metadata(&self) -> &HeaderMap {
        &self.head.headers
    }

    fn connection(&self) -> &ConnectionInfo {
        &self.connection
    }

    async fn receive(&mut self, audit: Option<&Arc<AuditedCall>>) -> Result<(Bytes, Charge), Status> {
        let mut messages = Messages::new(std::mem::take(&mut self.body), self.method, audit.cloned());
        if self.method.rpc.signature().client_streaming {
            if let Some(audit) = audit {
                self.head.extensions.insert(audit.clone());
            }
            self.body = messages.into_stream(self.method, self.api.pipeline.clone());
            return Ok((Bytes::new(), Charge::new(None)));
        }

        // The request is complete only at the end of its body. tonic reports a missing message.
        let bytes_max = self.api.pipeline.limits.message_bytes_max;
        let first = messages.next(bytes_max).await?.unwrap_or_default();
        while messages.next(bytes_max).await?.is_some() {}

        let message = first.slice(PREFIX_BYTES.min(first.len())..);
        self.body = Body::new(Full::new(first));
        Ok((message, messages.charge))
    }

    fn handle(
        self,
        admitted: Admitted,
    ) -> impl Future<Output = Result<Response<Body>, Status>> + Send + 'static {
        let GrpcCall { api, mut head, body, .. } = *self;
        head.extensions.get_or_insert_default::<RequestOrigin>().caller = admitted.caller;
        if let Some(charge) = admitted.charge {
            head.extensions.insert(QueuedCharge { _charge: Arc::new(charge) });
        }

        let response = api.services.clone().call(Request::from_parts(head, body));
        response.map(|Ok(response)| retry::error_in(response.headers()).map_or(Ok(response), Err))
    }

    fn continue_job<S: Stream + Send>(response: Response<Body>, job: &Job<S>) -> Response<Body> {
        response.map(|body| Body::new(StreamBody::new(job.followed_by(BodyStream::new(body)))))
    }
}
