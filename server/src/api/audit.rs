//! The audit log: user, address, request and result of calls. It always records denied calls,
//! logins, and administrative changes of users, members, policies, locks and sessions.
//!
//! Each entry has the call's first message without values and passwords.

mod stream;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};
use serde_json::{Map, Value as Json, json};
use tenure_state::auth::BY_CERTIFICATE;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower_layer::Layer;

use self::stream::AuditedBody;
pub use self::stream::StreamAudit;
use crate::config::{AuditedCalls, Config};
use crate::logging::{AuditLog, Error};
use crate::transport::{Caller, RequestOrigin};

/// Paths of the methods that are always logged.
const ALWAYS_LOGGED: &[&str] = &[
    "/etcdserverpb.Auth/AuthDisable",
    "/etcdserverpb.Auth/AuthEnable",
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Auth/RoleAdd",
    "/etcdserverpb.Auth/RoleDelete",
    "/etcdserverpb.Auth/RoleGrantPermission",
    "/etcdserverpb.Auth/RoleRevokePermission",
    "/etcdserverpb.Auth/UserAdd",
    "/etcdserverpb.Auth/UserChangePassword",
    "/etcdserverpb.Auth/UserDelete",
    "/etcdserverpb.Auth/UserGrantRole",
    "/etcdserverpb.Auth/UserRevokeRole",
    "/etcdserverpb.Cluster/MemberAdd",
    "/etcdserverpb.Cluster/MemberPromote",
    "/etcdserverpb.Cluster/MemberRemove",
    "/etcdserverpb.Cluster/MemberUpdate",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Maintenance/MoveLeader",
    "/etcdserverpb.Maintenance/Snapshot",
    "/tenure.v1.Elections/Depose",
    "/tenure.v1.Elections/Policy",
    "/tenure.v1.Elections/Transfer",
    "/tenure.v1.Locks/Break",
    "/tenure.v1.Locks/Policy",
    "/tenure.v1.Registry/EndProtection",
    "/tenure.v1.Registry/SetServicePolicy",
    "/tenure.v1.Revisions/Raise",
    "/tenure.v1.Sessions/Kill",
];
/// Methods that change nothing.
const READ_ONLY_METHODS: &[&str] = &[
    "AuthStatus",
    "Check",
    "CheckToken",
    "Follow",
    "Get",
    "Hash",
    "HashKV",
    "History",
    "Inspect",
    "InspectChecks",
    "LastChanges",
    "Leader",
    "LeaseLeases",
    "LeaseTimeToLive",
    "List",
    "ListServices",
    "Lookup",
    "MemberList",
    "Observe",
    "Range",
    "RangeStream",
    "RoleGet",
    "RoleList",
    "ServerReflectionInfo",
    "Status",
    "TokenFloor",
    "UserGet",
    "UserList",
    "Watch",
];
/// Fields that are never logged.
const SECRET_FIELDS: &[&str] = &["password", "hashedPassword", "value"];
/// Maximum size of a message in the log.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

struct Audit {
    log: AuditLog,
    member: String,
    calls: AuditedCalls,
    /// The request message of each method, by path.
    messages: BTreeMap<String, MessageDescriptor>,
}

/// Returns whether a call failed authentication or authorization.
fn is_auth_failure(status: &Status) -> bool {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => true,
        // etcd uses this code for missing credentials and for a wrong password.
        Code::InvalidArgument => {
            let text = status.message();
            text.contains("user name is empty") || text.contains("authentication failed")
        }
        _ => false,
    }
}

impl Audit {
    /// Returns whether a call with this result belongs in the audit log.
    fn is_logged(&self, path: &str, status: &Status) -> bool {
        let method = path.rsplit('/').next().unwrap_or_default();
        is_auth_failure(status)
            || ALWAYS_LOGGED.contains(&path)
            || match self.calls {
                AuditedCalls::None => false,
                AuditedCalls::Writes => !READ_ONLY_METHODS.contains(&method),
                AuditedCalls::All => true,
            }
    }

    /// Appends one entry to the audit log.
    fn write(&self, origin: &Origin, caller: Option<&Caller>, request: Json, status: &Status) {
        let (user, known_by) = match caller {
            Some(Caller::User(author)) => {
                let known_by = if author.auth_revision == BY_CERTIFICATE { "certificate" } else { "login" };
                (Json::from(&*author.user), known_by)
            }
            Some(Caller::InvalidToken) => (Json::Null, "invalid token"),
            Some(Caller::Anonymous) | None => (Json::Null, "nothing"),
        };

        let mut entry = Map::new();
        entry.insert("member".into(), json!(self.member));
        entry.insert("user".into(), user);
        entry.insert("known_by".into(), json!(known_by));
        entry.insert("address".into(), json!(origin.address));
        entry.insert("method".into(), json!(origin.path.trim_start_matches('/')));
        entry.insert("request".into(), request);
        entry.insert("code".into(), json!(format!("{:?}", status.code())));
        if !status.message().is_empty() {
            entry.insert("message".into(), json!(status.message()));
        }

        self.log.write(entry);
    }

    /// Returns the call's first message as JSON, or null if it is incomplete or cannot be decoded.
    fn request_json(&self, call: &Call) -> Json {
        let bytes = call.message.lock().concat();
        // A gRPC message is prefixed by a compression flag (1 byte) and a big-endian length (4
        // bytes).
        let length = bytes.get(1..5).and_then(|length| length.try_into().ok()).map(u32::from_be_bytes);
        let message = length.and_then(|length| bytes.get(5..5 + length as usize));

        let descriptor = self.messages.get(&call.origin.path).cloned();
        let decoded = descriptor
            .zip(message)
            .and_then(|(descriptor, bytes)| DynamicMessage::decode(descriptor, bytes).ok());
        decoded.map_or(Json::Null, |message| message_to_json(&message))
    }
}

/// Returns a message as JSON, without secrets. Bytes are shown as text.
fn message_to_json(message: &DynamicMessage) -> Json {
    let fields = message.fields().filter(|(field, _)| !SECRET_FIELDS.contains(&field.name()));
    Json::Object(fields.map(|(field, value)| (field.name().to_owned(), value_to_json(value))).collect())
}

fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Bool(value) => json!(value),
        Value::I32(value) | Value::EnumNumber(value) => json!(value),
        Value::I64(value) => json!(value),
        Value::U32(value) => json!(value),
        Value::U64(value) => json!(value),
        Value::F32(value) => json!(value),
        Value::F64(value) => json!(value),
        Value::String(value) => json!(value),
        Value::Bytes(value) => json!(String::from_utf8_lossy(value)),
        Value::Message(message) => message_to_json(message),
        Value::List(values) => values.iter().map(value_to_json).collect(),
        Value::Map(entries) => {
            entries.iter().map(|(key, value)| (format!("{key:?}"), value_to_json(value))).collect()
        }
    }
}

/// Layer that adds [`AuditService`] to the services.
#[derive(Clone)]
pub struct AuditLayer {
    /// `None` without an audit log.
    audit: Option<Arc<Audit>>,
}

impl AuditLayer {
    /// Opens the audit log, if one is configured.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn new(config: &Config) -> Result<AuditLayer, Error> {
        let Some(path) = &config.auth.audit_log else { return Ok(AuditLayer { audit: None }) };

        let messages = request_descriptors();
        let log = AuditLog::open(path)?;
        let member = config.name.clone();
        let calls = config.auth.audited;
        Ok(AuditLayer { audit: Some(Arc::new(Audit { log, member, calls, messages })) })
    }
}

/// Maps the path of each gRPC method to the descriptor of its request type.
fn request_descriptors() -> BTreeMap<String, MessageDescriptor> {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid");

    let mut messages = BTreeMap::new();
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            messages.insert(path, method.input());
        }
    }
    messages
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

/// The method of a call, and where it came from.
struct Origin {
    audit: Arc<Audit>,
    path: String,
    address: Option<String>,
}

/// The parts of a call that are logged.
struct Call {
    origin: Arc<Origin>,
    message: Arc<Mutex<Vec<Bytes>>>,
}

impl Call {
    /// Logs the call if it is audited. Also wraps the response body, so that an authorization
    /// failure that ends a stream later is logged too.
    fn finish(self, response: Response<Body>) -> Response<Body> {
        let origin = self.origin.clone();
        let status = Status::from_header_map(response.headers());
        let caller = response.extensions().get::<Caller>();
        // A status in the headers means that no body follows.
        let is_complete = status.is_some();
        let status = status.unwrap_or_else(|| Status::ok(""));

        if origin.audit.is_logged(&origin.path, &status) {
            origin.audit.write(&origin, caller, origin.audit.request_json(&self), &status);
        }

        if is_complete {
            return response;
        }

        let caller = caller.cloned();
        response.map(|body| Body::new(AuditedBody { body, audit: StreamAudit::new(origin, caller) }))
    }
}

impl<S> Service<Request<Body>> for AuditService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Unpin>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture<S::Future> {
        let Some(audit) = &self.audit else {
            return ResponseFuture { future: self.service.call(request), call: None };
        };

        // Ask the authentication layer to attach the caller to the response.
        let origin = request.extensions_mut().get_or_insert_default::<RequestOrigin>();
        origin.is_audited = true;
        let address = origin.connection.address;
        let origin = Arc::new(Origin {
            audit: audit.clone(),
            path: request.uri().path().to_owned(),
            address: address.map(|address| address.to_string()),
        });
        request.extensions_mut().insert(origin.clone());

        // Record the start of the body as the handler reads it.
        let call = Call { origin, message: Arc::default() };
        let recorded = Arc::downgrade(&call.message);
        let request = request
            .map(|body| Body::new(RecordedBody { body, recorded, remaining_bytes: MESSAGE_BYTES_MAX }));
        ResponseFuture { future: self.service.call(request), call: Some(Box::new(call)) }
    }
}

/// The future of a response.
pub struct ResponseFuture<F> {
    future: F,
    call: Option<Box<Call>>,
}

impl<F> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<Body>, Infallible>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Ok(response) = ready!(Pin::new(&mut self.future).poll(context));
        Poll::Ready(Ok(match self.call.take() {
            Some(call) => call.finish(response),
            None => response,
        }))
    }
}

/// A request body that records its first bytes for the audit log. The buffer is held weakly, so
/// that a long-lived stream does not retain it after the call has been logged.
struct RecordedBody {
    body: Body,
    recorded: Weak<Mutex<Vec<Bytes>>>,
    remaining_bytes: usize,
}

impl http_body::Body for RecordedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()).and_then(Frame::data_ref)
            && self.remaining_bytes > 0
            && let Some(recorded) = self.recorded.upgrade()
        {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(data.len());
            recorded.lock().push(data.clone());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_lists_name_only_existing_methods() {
        let messages = request_descriptors();
        for path in ALWAYS_LOGGED {
            assert!(messages.contains_key(*path), "{path}");
        }

        // The reflection service has descriptors of its own.
        for name in READ_ONLY_METHODS.iter().filter(|name| **name != "ServerReflectionInfo") {
            assert!(messages.keys().any(|path| path.ends_with(&format!("/{name}"))), "{name}");
        }
    }
}
