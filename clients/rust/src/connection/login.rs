//! Logs in as a user, and adds the token and the expected cluster ID to every call.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::future::{BoxFuture, TryFutureExt};
use parking_lot::RwLock;
use prost::Message;
use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_proto::etcdserverpb::AuthenticateRequest;
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request};
use tonic::{Code, Status};

use super::error::{hint, refusing_cluster};
use super::hint::{Hint, LOGIN_NEEDED, translate_error_page};
use super::multiplexer::Multiplexer;
use super::pin::{CheckedBody, ClusterPin, Generation};

/// Metadata with the token, as etcd's clients name it. HTTP/2 sends a repeated value in one byte, but
/// not that of `authorization`.
const TOKEN: &str = "token";
/// Metadata of a client that has a password but no token, because authentication was disabled at its
/// login. Once it is enabled, the server asks for a login instead of using the client's certificate.
const HAS_PASSWORD: &str = "tenure-has-password";
pub(super) const CLUSTER_ID: &str = "tenure-cluster-id";
/// The calls that keep or end grants, and those that precede them.
const URGENT_METHODS: [&str; 14] = [
    "/tenure.v1.Members/Probe",
    "/tenure.v1.Sessions/Open",
    "/tenure.v1.Sessions/Beat",
    "/tenure.v1.Sessions/EndAcquisitions",
    "/tenure.v1.Sessions/Close",
    "/tenure.v1.Locks/Release",
    "/tenure.v1.Locks/Leave",
    "/tenure.v1.Elections/Resign",
    "/tenure.v1.Elections/Withdraw",
    "/tenure.v1.Registry/Beat",
    "/tenure.v1.Registry/Deregister",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Auth/Authenticate",
];
/// Small calls that follow the opening of a session. One at a time shares the connection of urgent
/// calls, so that a client's first grant does not wait for a second handshake.
const ACQUIRING_METHODS: [&str; 3] =
    ["/etcdserverpb.Cluster/MemberList", "/tenure.v1.Locks/Acquire", "/tenure.v1.Elections/Stand"];

/// The user of a client, and the token of its last login. Shared by all connections.
#[derive(Default)]
pub(crate) struct Login {
    /// Name and password.
    user: RwLock<Option<(String, String)>>,
    token: RwLock<Option<HeaderValue>>,
    /// This user has a token, or authentication was disabled when it asked for one.
    is_initialized: AtomicBool,
    /// A login has returned a token at some time.
    has_succeeded: AtomicBool,
}

impl Login {
    pub fn set_user(&self, name: String, password: String) {
        *self.user.write() = Some((name, password));
    }

    pub fn has_user(&self) -> bool {
        self.user.read().is_some()
    }

    pub fn has_succeeded(&self) -> bool {
        self.has_succeeded.load(Ordering::Relaxed)
    }

    fn token(&self) -> Option<HeaderValue> {
        self.token.read().clone()
    }

    /// Makes the next call log in first.
    pub fn expire(&self) {
        self.is_initialized.store(false, Ordering::Relaxed);
    }

    /// Discards the token, which another cluster must not receive, and makes the next call log in.
    pub fn forget(&self) {
        *self.token.write() = None;
        self.expire();
    }

    /// Returns whether `status` is an auth error and the client has credentials to log in with.
    pub fn is_needed_after(&self, status: &Status) -> bool {
        hint(status) == Hint::Login && self.has_user()
    }

    /// Returns whether a stream's cancel `reason` is an auth error and the client has credentials.
    pub fn is_needed_after_reason(&self, reason: &str) -> bool {
        let is_auth_error = LOGIN_NEEDED.iter().any(|error| reason.contains(error.text()));
        is_auth_error && self.has_user()
    }
}

/// A connection to a member whose calls carry the token.
#[derive(Clone)]
pub struct Channel {
    ordinary: tonic::transport::Channel,
    /// A second connection for [`URGENT_METHODS`], which must wait neither for a free HTTP/2 stream
    /// nor behind large messages.
    urgent: tonic::transport::Channel,
    /// Held by the call of [`ACQUIRING_METHODS`] that uses `urgent`.
    beside_urgent: Arc<tokio::sync::Mutex<()>>,
    multiplexer: Arc<Multiplexer>,
    login: Arc<Login>,
    /// Held during a login, so that calls that fail together log in once. Each connection has its
    /// own, so that a frozen member does not block logins at the others.
    logging_in: Arc<tokio::sync::Mutex<()>>,
    /// The cluster that calls are meant for. `None` accepts responses of any cluster.
    expected: Option<(Arc<ClusterPin>, Generation)>,
}

impl Channel {
    pub(crate) fn new(connect: impl Fn() -> tonic::transport::Channel, login: Arc<Login>) -> Channel {
        Channel {
            ordinary: connect(),
            urgent: connect(),
            beside_urgent: Arc::default(),
            multiplexer: Arc::new(Multiplexer::new(connect())),
            login,
            logging_in: Arc::default(),
            expected: None,
        }
    }

    /// Logs in on an open connection with a name and password, for calls that must reach one member
    /// or have no time limit. Nothing is sent without a user.
    pub async fn logged_in(
        connection: tonic::transport::Channel,
        user: Option<(String, String)>,
    ) -> Result<Channel, Status> {
        let login = Login { user: RwLock::new(user), ..Login::default() };
        let channel = Channel::new(|| connection.clone(), Arc::new(login));
        channel.ensure_logged_in().await?;
        Ok(channel)
    }

    /// Restricts the channel's calls to the cluster of `generation`.
    pub(crate) fn expecting(self, pin: Arc<ClusterPin>, generation: Generation) -> Channel {
        Channel { expected: Some((pin, generation)), ..self }
    }

    /// Makes the channel's calls carry no token.
    pub(crate) fn anonymous(self) -> Channel {
        Channel { login: Arc::default(), ..self }
    }

    /// Returns the generation that the channel is restricted to, or 0 if there is none.
    pub(crate) fn generation(&self) -> Generation {
        self.expected.as_ref().map_or(0, |(_, generation)| *generation)
    }

    /// Logs in if the client has credentials but no usable login. Without an auth token, the
    /// server could authenticate calls as the user named in the client certificate instead.
    pub(crate) async fn ensure_logged_in(&self) -> Result<(), Status> {
        if self.login.is_initialized.load(Ordering::Relaxed) || !self.login.has_user() {
            return Ok(());
        }
        self.log_in(self.token()).await
    }

    /// Logs in to replace the auth token `rejected`, which is `None` for the first login. Does
    /// nothing if a concurrent call has already replaced that token.
    pub(crate) async fn log_in(&self, rejected: Option<HeaderValue>) -> Result<(), Status> {
        let _guard = self.logging_in.lock().await;
        if self.login.token() != rejected {
            return Ok(());
        }

        let Some((name, password)) = self.login.user.read().clone() else { return Ok(()) };
        let request = AuthenticateRequest { name, password };
        // The login itself must not carry the rejected token.
        let token = match AuthClient::new(self.clone().anonymous()).authenticate(request).await {
            Ok(response) => Some(HeaderValue::try_from(response.into_inner().token).map_err(|_| {
                Status::internal("the auth token from the member is not a valid header value")
            })?),
            // Authentication was disabled, so calls need no token.
            Err(status)
                if status.code() == Code::FailedPrecondition
                    && hint(&status) == Hint::Never
                    && refusing_cluster(&status).is_none() =>
            {
                None
            }
            Err(status) => return Err(status),
        };

        self.login.has_succeeded.fetch_or(token.is_some(), Ordering::Relaxed);
        *self.login.token.write() = token;
        self.login.is_initialized.store(true, Ordering::Relaxed);

        // The client may have moved to another cluster since the response arrived.
        if self.expected.as_ref().is_some_and(|(pin, generation)| pin.generation() != *generation) {
            self.login.forget();
        }
        Ok(())
    }

    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.login.token()
    }

    /// Makes a call on the multiplexer's stream. Returns `None` if it must be a unary call instead.
    pub(crate) async fn multiplex<T: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<Option<T>, Status> {
        let mut metadata = HeaderMap::new();
        self.add_metadata(&mut metadata);
        let Some(message) = self.multiplexer.call(method, metadata, request).await? else { return Ok(None) };

        if let Some((pin, generation)) = &self.expected {
            pin.observe_response(*generation, &message)
                .map_err(|mismatch| Status::from_error(Box::new(mismatch)))?;
        }
        T::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn add_metadata(&self, headers: &mut HeaderMap) {
        if let Some(token) = self.login.token() {
            headers.insert(TOKEN, token);
        } else if self.login.has_user() {
            // Tell the member that this client can log in, although it has no token yet.
            headers.insert(HAS_PASSWORD, HeaderValue::from_static("true"));
        }

        if let Some(id) = self.expected.as_ref().and_then(|(pin, generation)| pin.metadata(*generation)) {
            headers.insert(CLUSTER_ID, id);
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = <tonic::transport::Channel as Service<Request<Body>>>::Response;
    type Error = <tonic::transport::Channel as Service<Request<Body>>>::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        // The connection depends on the request, so the call itself waits until that is ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        self.add_metadata(request.headers_mut());

        let expected = self.expected.clone();
        let path = request.uri().path();
        let guard = ACQUIRING_METHODS.contains(&path).then(|| self.beside_urgent.clone().try_lock_owned());
        let is_urgent = URGENT_METHODS.contains(&path) || matches!(guard, Some(Ok(_)));
        let mut connection = if is_urgent { self.urgent.clone() } else { self.ordinary.clone() };
        let has_contact = request.headers().contains_key(CLUSTER_ID);
        let response = async move {
            let _guard = guard;
            std::future::poll_fn(|context| connection.poll_ready(context)).await?;
            connection.call(request).await.map(|response| translate_error_page(response, has_contact))
        };
        Box::pin(response.map_ok(|response| match expected {
            Some((pin, generation)) => response.map(|body| CheckedBody::wrap(body, pin, generation)),
            None => response,
        }))
    }
}
