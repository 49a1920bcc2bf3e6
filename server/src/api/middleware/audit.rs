//! The audit log: user, address, request and result of calls. It always records denied calls,
//! logins, and administrative changes of users, members, policies, locks and sessions.
//!
//! A change can take effect after its caller has left. An administrative call then runs to its end
//! in a task of its own, and is logged with its result. Any other audited call is cancelled as
//! usual, and logged as such.
//!
//! | file      | content                                              |
//! |-----------|------------------------------------------------------|
//! | `call`    | the facts about one call, and its entries            |
//! | `methods` | the methods that are logged                          |
//! | `request` | the call's first message, without secrets            |
//! | `stream`  | denials after a response has started                 |

mod call;
mod methods;
mod request;
mod stream;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use moka::sync::Cache;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower_layer::Layer;

pub use self::call::{AuditedCall, log_startup_change};
use self::methods::Method;
use self::stream::AuditedBody;
pub use self::stream::StreamAudit;
use crate::config::{AuditedCalls, Config};
use crate::node::{Node, View};
use crate::process::logging::AuditLog;
use crate::retry::ErrorKind;
use crate::transport::RequestOrigin;

/// Maximum number of calls that run on without their callers, and the time that each gets.
const DETACHED_CALLS_MAX: usize = 1_024;
const DETACHED_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which further HTTP Basic logins of a user from the same IP address are not logged.
const LOGIN_INTERVAL: Duration = Duration::from_secs(60);
const RECENT_LOGINS_MAX: u64 = 10_000;

struct Audit {
    log: AuditLog,
    member: String,
    calls: AuditedCalls,
    view: Arc<View>,
    /// All methods, by path.
    methods: BTreeMap<String, Method>,
    recent_logins: Cache<(String, Option<IpAddr>), ()>,
    detached_calls: Arc<Semaphore>,
}

/// Layer that adds [`AuditService`] to the services.
#[derive(Clone)]
pub struct AuditLayer {
    /// `None` without an audit log.
    audit: Option<Arc<Audit>>,
}

impl AuditLayer {
    /// Creates a layer that writes to `log`, or does nothing without one.
    pub fn new(config: &Config, log: Option<AuditLog>, node: &Node) -> AuditLayer {
        let audit = log.map(|log| Audit {
            log,
            member: config.name.clone(),
            calls: config.auth.audited,
            view: node.view.clone(),
            methods: methods::all(),
            recent_logins: Cache::builder()
                .max_capacity(RECENT_LOGINS_MAX)
                .time_to_live(LOGIN_INTERVAL)
                .build(),
            detached_calls: Arc::new(Semaphore::new(DETACHED_CALLS_MAX)),
        });
        AuditLayer { audit: audit.map(Arc::new) }
    }

    /// Begins the record of a call that is not an HTTP request. Returns `None` without an audit log.
    pub(super) fn start(&self, path: &str, address: Option<SocketAddr>) -> Option<Arc<AuditedCall>> {
        self.audit.as_ref().map(|audit| Arc::new(AuditedCall::new(audit.clone(), path, address)))
    }
}

#[derive(Clone)]
pub struct AuditService<S> {
    service: S,
    audit: Option<Arc<Audit>>,
}

impl<S> Layer<S> for AuditLayer {
    type Service = AuditService<S>;

    fn layer(&self, service: S) -> AuditService<S> {
        AuditService { service, audit: self.audit.clone() }
    }
}

impl<S> Service<Request<Body>> for AuditService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Unpin + Send + 'static>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture<S::Future> {
        let Some(audit) = &self.audit else { return ResponseFuture::Unaudited(self.service.call(request)) };

        // Ask the authentication layer to report the caller.
        let origin = request.extensions_mut().get_or_insert_default::<RequestOrigin>();
        origin.is_audited = true;
        let address = origin.connection.address;
        let call = Arc::new(AuditedCall::new(audit.clone(), request.uri().path(), address));
        request.extensions_mut().insert(call.clone());

        let request = request.map(|body| Body::new(RecordedBody { body, call: call.clone() }));
        ResponseFuture::Audited(call.watch(self.service.call(request)))
    }
}

type ResponseResult = Result<Response<Body>, Infallible>;

/// The future of a response.
pub enum ResponseFuture<F> {
    Unaudited(F),
    Audited(AuditedFuture<ResponseResult>),
}

impl<F: Future<Output = ResponseResult> + Unpin> Future for ResponseFuture<F> {
    type Output = ResponseResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<ResponseResult> {
        match &mut *self {
            ResponseFuture::Unaudited(future) => Pin::new(future).poll(context),
            ResponseFuture::Audited(future) => Pin::new(future).poll(context),
        }
    }
}

/// The result of a call, in the form of its entrance.
pub trait Logged: Send + 'static {
    /// Reports the result to the audit log, and passes it on.
    fn log(self, call: &Arc<AuditedCall>) -> Self;
}

impl Logged for ResponseResult {
    fn log(self, call: &Arc<AuditedCall>) -> Self {
        let Ok(response) = self;
        // A status in the headers means that no body follows.
        if let Some(status) = Status::from_header_map(response.headers()) {
            call.log_result(&status);
            return Ok(response);
        }

        call.log_result(&Status::ok(""));
        Ok(response.map(|body| Body::new(AuditedBody { body, call: call.clone() })))
    }
}

impl Logged for Result<Bytes, Status> {
    fn log(self, call: &Arc<AuditedCall>) -> Self {
        call.log_result(self.as_ref().err().unwrap_or(&Status::ok("")));
        self
    }
}

impl AuditedCall {
    /// Runs the call, and logs its result or its cancellation.
    pub fn watch<T: Logged>(
        self: Arc<Self>,
        call: impl Future<Output = T> + Send + 'static,
    ) -> AuditedFuture<T> {
        AuditedFuture {
            pending: Some(PendingCall { response: Box::pin(call), call: self, is_logged: false }),
        }
    }
}

/// Moves an unfinished administrative call into a task if its caller leaves.
pub struct AuditedFuture<T: Logged> {
    pending: Option<PendingCall<T>>,
}

impl<T: Logged> Future for AuditedFuture<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        Pin::new(self.pending.as_mut().expect("only a drop takes the call")).poll(context)
    }
}

impl<T: Logged> Drop for AuditedFuture<T> {
    fn drop(&mut self) {
        // A cancelled administrative call may still take effect, so finish it in a task to log its
        // result. There may be no runtime during shutdown. A call that is not detached logs its
        // cancellation.
        if let Some(pending) = self.pending.take()
            && !pending.is_logged
            && pending.call.outlives_caller()
            && let Ok(runtime) = Handle::try_current()
            && let Ok(permit) = pending.call.audit.detached_calls.clone().try_acquire_owned()
        {
            runtime.spawn(async move {
                let _ = tokio::time::timeout(DETACHED_CALL_TIMEOUT, pending).await;
                drop(permit);
            });
        }
    }
}

/// A call that is logged when its response starts, or else when it is dropped.
struct PendingCall<T> {
    response: Pin<Box<dyn Future<Output = T> + Send>>,
    call: Arc<AuditedCall>,
    is_logged: bool,
}

impl<T: Logged> Future for PendingCall<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let result = ready!(self.response.as_mut().poll(context));
        self.is_logged = true;
        Poll::Ready(result.log(&self.call))
    }
}

impl<T> Drop for PendingCall<T> {
    fn drop(&mut self) {
        if !self.is_logged {
            self.call.log_result(&ErrorKind::Interrupted.status(
                Code::Cancelled,
                "the call ended before its result was known; a change may have taken effect",
            ));
        }
    }
}

/// A request body that shows its bytes to the audit log as the handler reads them.
struct RecordedBody {
    body: Body,
    call: Arc<AuditedCall>,
}

impl http_body::Body for RecordedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()).and_then(Frame::data_ref) {
            self.call.record(data);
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
