//! A connection to a cluster. Sends a call to one member after another until one responds, for as
//! long as the kind of call allows. The requests themselves are built in the other files.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::TryFutureExt;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::tenure_v1::members_client::MembersClient;
use tenure_proto::etcdserverpb::{StatusRequest, StatusResponse};
use tenure_proto::tenure::v1::ProbeRequest;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::clock::Moment;
use super::error::{CLUSTER_CHANGED, Error, Fault, WRONG_CLUSTER, ignoring_cluster, refusing_cluster};
use super::failures::Failures;
use super::lifecycle::Lifecycle;
use super::lines::Lines;
use super::login::{Channel, Login};
use super::options::Options;
use super::pin::Generation;
use super::pool::{Pool, Route, Secure};

/// A connection to a cluster. Clones share it.
///
/// ```no_run
/// # async fn example() -> Result<(), tenure_client::Error> {
/// let client = tenure_client::Client::connect("127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399")?;
/// client.kv().put("hello", "world").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// If set, the calls of this handle fail once the client has moved on to another cluster.
    generation: Option<Generation>,
    /// If set, the calls of this handle end at this time at the latest.
    deadline: Option<Moment>,
    /// The calls of this handle take several writes, so they get twice the patience.
    is_lengthy: bool,
    /// The state that a higher layer keeps for this client. It ends with the last handle that is not detached.
    attachment: Arc<OnceLock<Arc<dyn Any + Send + Sync>>>,
}

struct Shared {
    pool: Arc<Pool>,
    login: Arc<Login>,
    options: Options,
    lifecycle: Lifecycle,
    burst_turns: Semaphore,
    lines: Lines,
}

/// Number of operations of a burst that are in progress at a time.
const BURST_MAX: usize = 16;

/// The condition under which a call may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Always, even to a recovered cluster: the call depends on no earlier response.
    Stateless,
    /// Always within one cluster: the call is a read, or a write whose late copy has no effect.
    Idempotent,
    /// Only if the previous attempt was certainly not executed.
    IfNotExecuted,
}

/// The status that one member reports about itself.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    /// The address as it was given to the client.
    pub address: String,
    pub status: Result<StatusResponse, Error>,
}

/// A response stream, and the route to its member.
pub(crate) struct OpenStream<T> {
    pub route: Route,
    messages: T,
    /// The HTTP/2 library stops its pings when the last handle of a connection is dropped, which the
    /// pool does when other calls move to another member.
    _channel: Channel,
}

impl Client {
    /// Creates a client. `endpoints` are the members' client addresses, separated by commas.
    /// Connections are made when they are first needed, so this fails only if an address is
    /// invalid. Must be called within a Tokio runtime.
    pub fn connect(endpoints: &str) -> Result<Client, Error> {
        Client::with_options(endpoints, Options::default())
    }

    /// Creates a client for the comma-separated `endpoints`, with custom timeouts or TLS settings.
    pub fn with_options(endpoints: &str, options: Options) -> Result<Client, Error> {
        Client::with_transport(endpoints, options, None)
    }

    /// Creates a client whose TLS settings come from `secure`, if given, instead of `options`.
    pub(crate) fn with_transport(
        endpoints: &str,
        options: Options,
        secure: Option<Secure>,
    ) -> Result<Client, Error> {
        let login = Arc::default();
        let pool = Arc::new(Pool::new(endpoints, &options, secure, &login)?);
        let burst_turns = Semaphore::new(BURST_MAX);
        let (lifecycle, lines) = (Lifecycle::new(), Lines::default());
        let shared = Arc::new(Shared { pool, login, options, lifecycle, burst_turns, lines });
        Ok(Client { shared, generation: None, deadline: None, is_lengthy: false, attachment: Arc::default() })
    }

    /// Sets the credentials of this client and all its clones. The client logs in before the first
    /// call, and again whenever its auth token is rejected. Calls also succeed if authentication is
    /// disabled.
    pub fn as_user(self, name: impl Into<String>, password: impl Into<String>) -> Client {
        self.shared.login.set_user(name.into(), password.into());
        self
    }

    /// Makes this client and all its clones stay with a member until it fails or falls silent. By
    /// default, they move to the member that serves them fastest.
    pub fn ordered_endpoints(self) -> Client {
        self.pool().choice.lock().is_ordered = true;
        self
    }

    /// Returns the generation of the cluster that this handle's calls go to.
    pub(crate) fn generation(&self) -> Generation {
        self.generation.unwrap_or_else(|| self.pool().pin.generation())
    }

    /// Returns a handle whose calls go only to the cluster of `generation`.
    pub(crate) fn within(&self, generation: Generation) -> Client {
        Client { generation: Some(generation), ..self.clone() }
    }

    /// Returns a handle whose calls end at `deadline` at the latest.
    pub(crate) fn until(&self, deadline: Moment) -> Client {
        Client { deadline: Some(deadline), ..self.clone() }
    }

    /// Returns a handle without the limit of [`Client::until`].
    pub(crate) fn without_deadline(&self) -> Client {
        Client { deadline: None, ..self.clone() }
    }

    /// Returns a handle for calls that take several writes.
    pub(crate) fn lengthy(&self) -> Client {
        Client { is_lengthy: true, ..self.clone() }
    }

    /// Fails if this handle is restricted to a cluster that the client has left.
    pub(crate) fn check_cluster(&self) -> Result<(), Error> {
        self.generation.map_or(Ok(()), |generation| self.pool().pin.check(generation))
    }

    pub(crate) fn login(&self) -> &Login {
        &self.shared.login
    }

    /// Logs in again to replace the current auth token, trying the members in turn.
    pub(crate) async fn log_in(&self) -> Result<(), Error> {
        let send = |channel: Channel| async move { channel.log_in(channel.token()).await.map(Response::new) };
        self.open_stream(send).await.map(drop)
    }

    /// Returns the members' addresses as they were given.
    pub fn endpoints(&self) -> Vec<&str> {
        self.shared.pool.members().iter().map(|member| member.address.as_str()).collect()
    }

    /// Returns the endpoint of a voter that serves clients.
    pub async fn find_voter(&self) -> Result<&str, Error> {
        let probe = |channel, _| expect_response(channel);
        let (route, ()) = self.call_with_retries(Retry::Stateless, Duration::ZERO, probe).await?;
        Ok(&self.pool().member(route).address)
    }

    /// Asks every member for its status. Members that do not respond are included, with an error.
    /// A member of another cluster returns its status, without an effect on later calls.
    pub async fn status(&self) -> Vec<MemberStatus> {
        let queries = self.shared.pool.members().iter().map(|member| async {
            if self.lifecycle().is_closed() {
                return MemberStatus { address: member.address.clone(), status: Err(Error::Closed) };
            }

            let send = |channel| send_status(channel, Request::new(StatusRequest {}));
            let call = self.authenticated(self.pool().route(), self.pool().channel(member), send);
            let call = tokio::time::timeout(self.options().attempt_timeout, call);
            let status = match call.await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(fault)) => Err(fault.into_error(&member.address)),
                Err(_) => Err(Error::Unavailable(format!("{} did not respond", member.address))),
            };
            MemberStatus { address: member.address.clone(), status }
        });

        futures::future::join_all(queries).await
    }

    pub(crate) fn channels(&self) -> Vec<Channel> {
        self.shared.pool.members().iter().map(|member| self.pool().channel(member)).collect()
    }

    /// Returns a channel to an address outside the configured endpoints, or `None` if the address
    /// is invalid.
    pub(crate) fn channel_to(&self, address: &str) -> Option<Channel> {
        let pool = Pool::new(address, self.options(), self.pool().secure(), &self.shared.login).ok()?;
        pool.members().first().map(|member| pool.channel(member))
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(crate) fn pool(&self) -> &Arc<Pool> {
        &self.shared.pool
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.shared.lifecycle
    }

    pub(crate) fn lines(&self) -> &Lines {
        &self.shared.lines
    }

    /// Runs `operation` in its turn among those that come in bursts, as the starts of a thousand jobs do.
    /// All at once, they would time out behind each other, and the client would drop its streams.
    pub(crate) async fn in_turn<T>(&self, operation: impl Future<Output = T>) -> T {
        let _turn = self.shared.burst_turns.acquire().await;
        operation.await
    }

    /// Sends a unary request, failing over to other members as far as `retry` allows.
    pub(crate) async fn call<M, T, F, A>(&self, retry: Retry, message: M, send: F) -> Result<T, Error>
    where
        M: Clone,
        F: Fn(Channel, Request<M>) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_wait(Duration::ZERO, retry, message, send).await
    }

    /// Sends a request that the server may hold for up to `max_wait` before it responds. The
    /// timeouts are extended by that time.
    pub(crate) async fn call_with_wait<M, T, F, A>(
        &self,
        max_wait: Duration,
        retry: Retry,
        message: M,
        send: F,
    ) -> Result<T, Error>
    where
        M: Clone,
        F: Fn(Channel, Request<M>) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let call = self.call_with_retries(retry, max_wait, |channel, timeout| {
            let mut request = Request::new(message.clone());
            request.set_timeout(timeout);
            send(channel, request)
        });
        let (_, response) = call.await?;
        Ok(response)
    }

    /// Opens a response stream, trying the members in turn. The timeout applies only to opening it.
    pub(crate) async fn open_stream<T, F, A>(&self, send: F) -> Result<OpenStream<T>, Error>
    where
        F: Fn(Channel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let open = |channel: Channel, _| {
            send(channel.clone()).map_ok(|response| response.map(|messages| (messages, channel)))
        };
        let (route, (messages, _channel)) =
            self.call_with_retries(Retry::Stateless, Duration::ZERO, open).await?;
        Ok(OpenStream { route, messages, _channel })
    }

    /// Sends a request that is safe to repeat to the current member, with the time limit `timeout`.
    /// If that member falls silent, also sends it to the next one, and returns the first result.
    pub(crate) async fn call_once<T, F, A>(&self, timeout: Duration, send: F) -> Result<(Route, T), Fault>
    where
        F: Fn(Channel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let route = self.pool().route();
        let may_wait = false;
        let mut is_repeated = false;
        let repetition = async {
            self.pool().fell_silent(route).await;
            is_repeated = true;
            Box::pin(self.attempt(self.pool().route(), timeout, may_wait, &send)).await
        };
        let result = tokio::select! {
            biased;
            result = self.attempt(route, timeout, may_wait, &send) => result,
            result = repetition => result,
        };

        match result {
            // The other attempt may have been executed.
            Err(fault) if is_repeated && !matches!(fault, Fault::Definite(_)) => {
                Err(Fault::Lost(fault.into_error("after a silent member").to_string()))
            }
            result => result,
        }
    }

    /// Sends a request that must not be repeated. A new client first looks for a member that
    /// responds, because a silent one would leave the outcome unknown.
    async fn call_unrepeatable<T, F, A>(&self, timeout: Duration, send: F) -> Result<(Route, T), Fault>
    where
        F: Fn(Channel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Moment::now().after(timeout);
        if !self.pool().was_served() && self.pool().round_len() > 1 {
            match Box::pin(self.call_once(timeout, expect_response)).await {
                Ok(_) => {}
                Err(Fault::Lost(text)) => return Err(Fault::NotExecuted(text)),
                Err(fault) => return Err(fault),
            }
        }

        let may_wait = false;
        self.attempt(self.pool().route(), deadline.since(Moment::now()), may_wait, send).await
    }

    /// Sends a request that may wait for a grant. Fails when the client leaves the member.
    async fn call_waiting<T, F, A>(&self, timeout: Duration, send: F) -> Result<(Route, T), Fault>
    where
        F: Fn(Channel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let route = self.pool().route();
        let may_wait = true;
        tokio::select! {
            biased;
            result = self.attempt(route, timeout, may_wait, send) => result,
            () = self.pool().abandoned(route) => Err(Fault::Lost("the client has changed its member".into())),
        }
    }

    /// Sends a request to one member. If that does not respond, later calls go to another one.
    async fn attempt<T, F, A>(
        &self,
        route: Route,
        timeout: Duration,
        may_wait: bool,
        send: F,
    ) -> Result<(Route, T), Fault>
    where
        F: Fn(Channel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let pool = self.pool();
        let member = pool.member(route);
        let sent = Moment::now();
        let deadline = sent.after(timeout);
        let watched_from = if self.is_lengthy { sent.after(pool.choice.lock().patience()) } else { sent };
        // Checked after the route was chosen, so that the route has this handle's generation.
        self.check_cluster().map_err(Fault::Definite)?;

        // Box this large future, which would otherwise inflate the future of every caller.
        let call = Box::pin(async { self.authenticated(route, pool.pinned_channel(route), send).await });
        let response = tokio::select! {
            biased;
            _ = self.lifecycle().closed() => return Err(Fault::Definite(Error::Closed)),
            response = tokio::time::timeout(timeout, call) => response,
            never = pool.notice_silence(route, watched_from, may_wait) => match never {},
        };
        let fault = match response {
            Ok(Ok(response)) => {
                pool.record_success(route, sent, may_wait);
                return Ok((route, response));
            }
            Ok(Err(fault)) => fault.with_address(&member.address),
            Err(_) => Fault::Lost(format!("{} did not respond within {timeout:.1?}", member.address)),
        };

        tracing::debug!(member = member.address, ?fault, "attempt failed");
        match fault {
            Fault::Definite(_) | Fault::Busy { .. } => {
                pool.update_choice(route, |choice| choice.record_response(Moment::now()));
            }
            // A member that times out may be frozen, so its open streams fail over too.
            Fault::Lost(_) if Moment::now() >= deadline => pool.abandon(route),
            _ => pool.fail_over(route),
        }

        // Most failures still show that there is a member that may serve this client.
        if !matches!(fault, Fault::NotConnected(_) | Fault::Untrusted(_) | Fault::Unsuitable(_)) {
            pool.mark_reached();
        }
        Err(fault)
    }

    /// Sends a request, after logging in if necessary. If the auth token is rejected, logs in again
    /// and retries once.
    async fn authenticated<T, F, A>(&self, route: Route, channel: Channel, send: F) -> Result<T, Fault>
    where
        F: Fn(Channel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        if let Err(status) = channel.ensure_logged_in().await {
            return Err(self.login_fault(&status, route));
        }

        let token = channel.token();
        match send(channel.clone()).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) if self.shared.login.is_needed_after(&status) => {}
            Err(status) => return Err(self.fault(&status, route)),
        }

        if let Err(status) = channel.log_in(token).await {
            return Err(self.login_fault(&status, route));
        }
        let status = match send(channel).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        Err(self.classify(&status, route))
    }

    /// Converts the status of a login. The request itself was certainly not executed.
    fn login_fault(&self, status: &Status, route: Route) -> Fault {
        match self.fault(status, route) {
            Fault::Lost(text) => Fault::NotExecuted(text),
            Fault::Busy { text, .. } => Fault::Busy { text, may_be_executed: false },
            Fault::WrongCluster { text, .. } => Fault::WrongCluster { text, was_executed: false },
            fault => fault,
        }
    }

    /// Returns the client's one attachment, whose type must always be the same.
    pub(crate) fn attachment<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let attachment = self.attachment.get_or_init(|| Arc::new(T::default()));
        attachment.clone().downcast().expect("the attachment has one type")
    }

    /// Returns a handle for a task of the attachment, which must not keep that alive.
    pub(crate) fn detached(&self) -> Client {
        Client { attachment: Arc::default(), deadline: None, generation: None, ..self.clone() }
    }

    /// Converts the status of a call to a [`Fault`]. A refusal by another cluster may move the client
    /// to that cluster.
    fn fault(&self, status: &Status, route: Route) -> Fault {
        let pool = self.pool();
        let ignorer = ignoring_cluster(status);
        let Some(other) = ignorer.or_else(|| refusing_cluster(status)) else {
            return Fault::from_status(status);
        };

        if let Some(address) = pool.member(route).dialer.current() {
            pool.split.suspect(address);
            if ignorer.is_some() {
                pool.pin.record_ignorer(address, other.id);
            }
        }
        Fault::from_mismatch(pool.consider(route.generation, other), ignorer.is_some())
    }

    /// Converts a status to a [`Fault`]. If the client has credentials, an auth error is retryable
    /// and makes the next call log in again.
    fn classify(&self, status: &Status, route: Route) -> Fault {
        if self.shared.login.is_needed_after(status) {
            // A stream can open and fail only afterwards, so reopening it alone would never log in.
            self.shared.login.expire();
            Fault::NotExecuted(status.message().to_owned())
        } else {
            self.fault(status, route)
        }
    }

    /// Returns the next message of a stream. Returns `None` if the caller must reopen the stream:
    /// the connection broke, the client failed over to another member or moved to another cluster,
    /// or no message arrived before `deadline`. Cancel-safe.
    pub(crate) async fn receive<T>(
        &self,
        OpenStream { route, messages, .. }: &mut OpenStream<Streaming<T>>,
        deadline: Moment,
    ) -> Result<Option<T>, Error> {
        let fault = tokio::select! {
            biased;
            _ = self.lifecycle().closed() => return Err(Error::Closed),
            message = messages.message() => match message {
                Ok(Some(message)) => return Ok(Some(message)),
                Ok(None) => Fault::Lost("the member ended the stream".into()),
                Err(status) => self.classify(&status, *route),
            },
            () = self.pool().abandoned(*route) => return Ok(None),
            () = tokio::time::sleep(deadline.since(Moment::now())) => Fault::Lost("the stream timed out".into()),
        };
        if let Fault::Definite(error) = fault {
            return Err(error);
        }

        tracing::debug!(member = self.pool().member(*route).address, ?fault, "reopening a stream");
        if !matches!(fault, Fault::Busy { .. }) {
            self.pool().fail_over(*route);
        }

        // A server that ignores the cluster ID opens every stream, so only a unary call can find
        // out that no endpoint is left.
        if let Fault::WrongCluster { .. } = fault
            && let Err(error) = self.call(Retry::Stateless, StatusRequest {}, send_status).await
            && matches!(error.reason(), CLUSTER_CHANGED | WRONG_CLUSTER)
        {
            return Err(error);
        }
        Ok(None)
    }

    /// Tries the members in turn until one gives a definite response, `retry` forbids another
    /// attempt, or the request timeout plus `max_wait` has passed. `send` receives the timeout of
    /// each attempt. If no member has ever been reached, gives up after the first-contact timeout.
    async fn call_with_retries<T, F, A>(
        &self,
        retry: Retry,
        max_wait: Duration,
        send: F,
    ) -> Result<(Route, T), Error>
    where
        F: Fn(Channel, Duration) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let start = Moment::now();
        let deadline = start.after(max_wait + self.options().request_timeout);
        let deadline = self.deadline.map_or(deadline, |limit| limit.min(deadline));
        let mut failures = Failures::new(self.deadline.is_some());
        let mut previous = None;
        let mut attempt_timeout = self.options().attempt_timeout;
        let client = if retry == Retry::Stateless { self.clone() } else { self.within(self.generation()) };

        loop {
            let sent = Moment::now();
            let remaining = deadline.since(sent);
            let timeout = match retry {
                Retry::Stateless | Retry::Idempotent => remaining.min(max_wait + attempt_timeout),
                // An earlier timeout would gain nothing, as the call could not be sent again.
                Retry::IfNotExecuted => remaining,
            };

            let route = self.pool().route();
            let send = |channel| send(channel, timeout);
            let response = match retry {
                Retry::IfNotExecuted => client.call_unrepeatable(timeout, send).await,
                _ if max_wait.is_zero() => client.call_once(timeout, send).await,
                _ => client.call_waiting(timeout, send).await,
            };
            let fault = match response {
                Ok(response) => return Ok(response),
                Err(Fault::Definite(error)) => return Err(error),
                Err(
                    Fault::Lost(text)
                    | Fault::Busy { text, may_be_executed: true }
                    | Fault::WrongCluster { text, was_executed: true },
                ) if retry == Retry::IfNotExecuted => {
                    return Err(Error::Unknown(format!("{text}; the request may have been executed")));
                }
                Err(fault) => fault,
            };

            // The call may be slow rather than the member, such as a write to slow disks.
            if Moment::now() >= sent.after(timeout) {
                attempt_timeout = self.options().attempt_timeout.saturating_mul(2);
            }

            client.check_cluster()?;
            let delay = failures.record(self.pool(), route, &fault)?;

            let retry_at = Moment::now().after(delay);
            let is_unreachable = failures.never_connected(self.pool())
                && retry_at >= start.after(self.options().first_contact_timeout);
            let reserve = failures.reserve(delay, deadline.since(start));
            if retry_at.after(reserve) >= deadline || is_unreachable {
                // An attempt that the time limit cuts short says less than the one before it.
                let is_cut_short = matches!(fault, Fault::Lost(_)) && Moment::now() >= deadline;
                return Err(failures.error(previous.filter(|_| is_cut_short).unwrap_or(fault)));
            }
            previous = Some(fault);
            tokio::time::sleep(delay).await;
        }
    }
}

/// Sends a probe. Also succeeds if it is refused for good, as by etcd or a proxy.
async fn expect_response(channel: Channel) -> Result<Response<()>, Status> {
    match MembersClient::new(channel).probe(ProbeRequest {}).await {
        Err(status) if !matches!(Fault::from_status(&status), Fault::Definite(_)) => Err(status),
        _ => Ok(Response::new(())),
    }
}

async fn send_status(
    channel: Channel,
    request: Request<StatusRequest>,
) -> Result<Response<StatusResponse>, Status> {
    MaintenanceClient::new(channel).status(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn call_that_outlasts_one_attempt_gets_more_time() {
        let member = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let attempt_timeout = Duration::from_millis(200);
        let options = Options { attempt_timeout, ..Options::default() };
        let client = Client::with_options(&member.local_addr().unwrap().to_string(), options).unwrap();

        let slow_write = |_, _| async {
            tokio::time::sleep(attempt_timeout.mul_f64(1.5)).await;
            Ok(Response::new("written"))
        };
        assert_eq!(client.call(Retry::Idempotent, (), slow_write).await.unwrap(), "written");
    }
}
