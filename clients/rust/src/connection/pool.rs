//! The members and a connection to each, opened when it is first needed. All calls go to the same
//! member until one fails there. Each client starts with a random member, so that the members share
//! the load.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_proto::etcdserverpb::AuthStatusRequest;
use tokio::sync::watch;
use tonic::transport::Endpoint;

use super::address;
use super::clock::Moment;
use super::error::Error;
use super::login::{Channel, Login};
use super::options::Options;
use super::pin::{ClusterPin, Generation};

/// Number of unanswered TCP keepalive probes after which an idle connection counts as broken.
const TCP_PROBES: u32 = 2;

/// Pause between two attempts to use certificates that a member has refused.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Applies TLS settings to an endpoint.
pub(crate) type Secure = Arc<dyn Fn(Endpoint) -> Result<Endpoint, Error> + Send + Sync>;

/// Returns new TLS settings if the certificate files have changed.
type Reload = Box<dyn FnMut() -> Option<Result<Secure, Error>> + Send>;

pub(crate) struct Pool {
    members: Vec<Member>,
    /// Increases with each change of member. Its remainder is the index of the current member.
    current: AtomicUsize,
    reached: AtomicBool,
    login: Arc<Login>,
    pub pin: Arc<ClusterPin>,
    /// The runtime in which the client was created, which drives its connections.
    runtime: tokio::runtime::Handle,
    options: Options,
    /// The current TLS settings, if they come from files.
    secure: Mutex<Option<Secure>>,
    pub reload: Mutex<Option<Reload>>,
}

pub(crate) struct Member {
    pub address: String,
    link: Arc<Mutex<Link>>,
    /// Number of times that this member was abandoned, which moves its streams to another one.
    evictions: watch::Sender<u64>,
}

struct Link {
    endpoint: Endpoint,
    /// Number of times that `endpoint` received new certificates.
    renewals: u64,
    /// The connection for new calls.
    connection: Option<Connection>,
}

/// A connection and the time of its creation.
type Connection = (Channel, Moment);

/// The change of one link to new certificates. A member may refuse them at first, for example if
/// its clock is behind or it does not trust their CA yet. That must not cost a holder its lock.
struct CertificateChange {
    link: Weak<Mutex<Link>>,
    /// The link's number of renewals, including this one.
    number: u64,
    endpoint: Endpoint,
    timeout: Duration,
}

impl CertificateChange {
    /// Uses the `previous` connection for as long as the member refuses the new certificates. Then
    /// switches to `renewed`. Stops early if the link is closed or renewed again.
    async fn fall_back_until_accepted(self, previous: Connection, renewed: Connection) {
        while !self.is_accepted().await {
            let is_current = self.switch_to(&previous);
            if !is_current {
                return;
            }
            tokio::time::sleep(RENEWAL_RETRY_INTERVAL).await;
        }
        self.switch_to(&renewed);
    }

    /// Returns whether the member responds to a call with the new certificates.
    async fn is_accepted(&self) -> bool {
        let mut client = AuthClient::new(self.endpoint.connect_lazy());
        match tokio::time::timeout(self.timeout, client.auth_status(AuthStatusRequest {})).await {
            // Only errors of the transport have a source. Any other status came from the member.
            Ok(Err(status)) => std::error::Error::source(&status).is_none(),
            response => response.is_ok(),
        }
    }

    /// Sets the link's connection. Returns false if the link was closed or renewed again.
    fn switch_to(&self, connection: &Connection) -> bool {
        let Some(link) = self.link.upgrade() else { return false };
        let mut link = link.lock();
        let is_current = link.renewals == self.number && link.connection.is_some();
        if is_current {
            link.connection = Some(connection.clone());
        }
        is_current
    }
}

/// The member that a call was sent to, and the generation of the cluster that it was meant for.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    number: usize,
    evictions: u64,
    pub generation: Generation,
}

impl Pool {
    /// Validates the addresses and picks a random first member. Opens no connection yet.
    pub fn new(
        addresses: &str,
        options: &Options,
        secure: Option<Secure>,
        login: &Arc<Login>,
    ) -> Result<Pool, Error> {
        // With TLS configured, http:// is probably a mistake, unless the list also uses https://.
        let has_scheme = |scheme| addresses.to_ascii_lowercase().contains(scheme);
        if options.is_tls() && has_scheme("http://") && !has_scheme("https://") {
            let hint = "use https://, or remove the TLS settings";
            return Err(Error::Setup(format!(
                "{addresses}: http:// is clear text, but TLS is configured; {hint}"
            )));
        }

        let mut members = Vec::new();
        for address in address::split(addresses) {
            let endpoint = build_endpoint(address, options, secure.as_ref())?;
            let link = Arc::new(Mutex::new(Link { endpoint, renewals: 0, connection: None }));
            members.push(Member { address: address.to_owned(), link, evictions: watch::Sender::new(0) });
        }
        if members.is_empty() {
            return Err(Error::Setup(
                "no endpoints given; specify a comma-separated list of host:port".into(),
            ));
        }

        let current = AtomicUsize::new(rand::random_range(0..members.len()));
        Ok(Pool {
            members,
            current,
            reached: AtomicBool::new(false),
            login: login.clone(),
            pin: Arc::new(ClusterPin::new(login.clone())),
            runtime: tokio::runtime::Handle::current(),
            options: options.clone(),
            secure: Mutex::new(secure),
            reload: Mutex::new(None),
        })
    }

    /// Records that a member has accepted a connection.
    pub fn mark_reached(&self) {
        self.reached.store(true, Ordering::Relaxed);
    }

    /// Returns whether any member has ever accepted a connection.
    pub fn was_reached(&self) -> bool {
        self.reached.load(Ordering::Relaxed)
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the route to the current member.
    pub fn route(&self) -> Route {
        let number = self.current.load(Ordering::Relaxed);
        let evictions = *self.members[number % self.len()].evictions.borrow();
        Route { number, evictions, generation: self.pin.generation() }
    }

    pub fn member(&self, route: Route) -> &Member {
        &self.members[route.number % self.len()]
    }

    /// Returns the connection for a call on `route`, which only the route's cluster may answer.
    pub fn pinned_channel(&self, route: Route) -> Channel {
        self.channel(self.member(route)).expecting(self.pin.clone(), route.generation)
    }

    /// Returns the connection for a new call to a member, whatever its cluster. First reloads the
    /// certificate files if they have changed.
    pub fn channel(&self, member: &Member) -> Channel {
        if let Err(error) = self.reload_certificates() {
            tracing::warn!(%error, "cannot use the changed certificate files; keeping the previous ones");
        }

        let Link { endpoint, connection, .. } = &mut *member.link.lock();
        connection.get_or_insert_with(|| self.connect(endpoint)).0.clone()
    }

    fn connect(&self, endpoint: &Endpoint) -> Connection {
        // The connection's task must run in the client's runtime, not in the caller's.
        let _runtime = self.runtime.enter();
        (Channel::new(endpoint.connect_lazy(), self.login.clone()), Moment::now())
    }

    pub fn secure(&self) -> Option<Secure> {
        self.secure.lock().clone()
    }

    /// Reloads the certificate files if they have changed, and moves later calls to new connections.
    fn reload_certificates(&self) -> Result<(), Error> {
        let mut reload = self.reload.lock();
        let Some(read_if_changed) = reload.as_mut() else { return Ok(()) };
        let Some(secure) = read_if_changed().transpose()? else { return Ok(()) };

        for member in &self.members {
            let endpoint = build_endpoint(&member.address, &self.options, Some(&secure))?;
            let mut link = member.link.lock();
            link.renewals += 1;
            link.endpoint = endpoint.clone();
            let Some(previous) = link.connection.take() else { continue };

            let renewed = self.connect(&endpoint);
            link.connection = Some(renewed.clone());
            let change = CertificateChange {
                link: Arc::downgrade(&member.link),
                number: link.renewals,
                endpoint,
                timeout: self.options.attempt_timeout,
            };
            self.runtime.spawn(change.fall_back_until_accepted(previous, renewed));
        }

        *self.secure.lock() = Some(secure);
        tracing::info!("certificates reloaded");
        Ok(())
    }

    /// Switches new calls to the next member after a failure on `route`. Does nothing if a
    /// concurrent call has already switched.
    pub fn fail_over(&self, route: Route) {
        let next = route.number.wrapping_add(1);
        let _ = self.current.compare_exchange(route.number, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Fails over to the next member, and signals the streams and long polls on `route` to
    /// reconnect.
    pub fn abandon(&self, route: Route) {
        self.fail_over(route);

        // Several failures on the same route move the streams only once.
        self.member(route).evictions.send_if_modified(|evictions| {
            let is_first = *evictions == route.evictions;
            *evictions += u64::from(is_first);
            is_first
        });
    }

    /// Waits until [`Pool::abandon`] is called for the member that `route` leads to, or the client
    /// moves to another cluster.
    pub async fn abandoned(&self, route: Route) {
        let mut evictions = self.member(route).evictions.subscribe();
        tokio::select! {
            // Cannot fail: the member owns the sender.
            _ = evictions.wait_for(|evictions| *evictions != route.evictions) => {}
            () = self.pin.ended(route.generation) => {}
        }
    }

    /// Discards an unresponsive connection, so that the next call opens a new one. Behind a load
    /// balancer, this is the only way to reach another member. A connection younger than the
    /// connect timeout is kept, because it may still be connecting.
    pub fn reconnect(&self, route: Route) {
        let connection = &mut self.member(route).link.lock().connection;
        connection.take_if(|(_, created)| Moment::now().since(*created) >= self.options.connect_timeout);
    }

    /// Drops all cached connections. Each one closes when its in-flight calls have finished.
    pub fn disconnect(&self) {
        for member in &self.members {
            member.link.lock().connection = None;
        }
    }
}

/// Builds the transport settings for one member: its URL, timeouts, keepalive and TLS.
fn build_endpoint(address: &str, options: &Options, secure: Option<&Secure>) -> Result<Endpoint, Error> {
    let url = address::url(address, options.is_tls())?;
    if url.starts_with("https://") && !options.is_tls() {
        let text = format!("{address} requires TLS; set `Options::tls`");
        return Err(Error::Setup(text));
    }

    let endpoint = Endpoint::from_shared(url)
        .map_err(|error| Error::Setup(format!("invalid endpoint {address}: {error}")))?;

    // HTTP/2 pings are sent only during calls, as etcd treats pings on an idle connection as an
    // attack and closes it. The kernel's TCP keepalive checks idle connections.
    let endpoint = endpoint
        .connect_timeout(options.connect_timeout)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(options.ping_interval))
        .tcp_keepalive_interval(Some(options.ping_timeout))
        .tcp_keepalive_retries(Some(TCP_PROBES))
        .http2_keep_alive_interval(options.ping_interval)
        .keep_alive_timeout(options.ping_timeout)
        .keep_alive_while_idle(false);
    match secure {
        Some(secure) => secure(endpoint),
        None => options.apply_tls(endpoint),
    }
}
