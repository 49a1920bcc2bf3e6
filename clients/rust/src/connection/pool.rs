//! The members and a connection to each, opened when it is first needed. All calls go to the same
//! member until one fails there, or `probes.rs` finds a better one. Each client starts with a random
//! member, so that the members share the load. A member whose name has several addresses moves to
//! the next one with each failure.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_proto::etcdserverpb::AuthStatusRequest;
use tokio::sync::watch;
use tonic::transport::Endpoint;

use super::address;
use super::choice::Choice;
use super::clock::Moment;
use super::dialer::Dialer;
use super::error::Error;
use super::following::Following;
use super::login::{Channel, Login};
use super::options::Options;
use super::pin::{ClusterPin, Generation};
use super::split::Split;

/// Pause between two attempts to use certificates that a member has refused.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a survey ignores an address that has failed.
pub(crate) const FAILURE_MEMORY: Duration = Duration::from_secs(10);
/// Time for which errors of other members do not lead back to a silent one.
const SILENCE_MEMORY: Duration = Duration::from_secs(2);

/// Applies TLS settings to an endpoint.
pub(crate) type Secure = Arc<dyn Fn(Endpoint) -> Result<Endpoint, Error> + Send + Sync>;

/// Returns new TLS settings if the certificate files have changed.
type Reload = Box<dyn FnMut() -> Option<Result<Secure, Error>> + Send>;

pub(crate) struct Pool {
    members: Vec<Member>,
    /// Increases with each change of member. Its remainder is the index of the current member.
    current: AtomicUsize,
    /// Locked while `current` changes.
    pub choice: Mutex<Choice>,
    /// The last member that was left because it was silent.
    silence: watch::Sender<Option<Silence>>,
    /// The addresses that have failed recently, and until when they are remembered.
    failed: Mutex<HashMap<SocketAddr, Moment>>,
    /// Ends the background tasks.
    is_closed: watch::Sender<bool>,
    reached: AtomicBool,
    served: AtomicBool,
    login: Arc<Login>,
    pub pin: Arc<ClusterPin>,
    pub following: Following,
    pub split: Split,
    /// The runtime in which the client was created, which drives its connections.
    runtime: tokio::runtime::Handle,
    options: Options,
    /// The current TLS settings, if they come from files.
    secure: Mutex<Option<Secure>>,
    pub reload: Mutex<Option<Reload>>,
}

pub(crate) struct Member {
    pub address: String,
    pub dialer: Dialer,
    link: Arc<Mutex<Link>>,
    /// Number of times that this member was abandoned, which moves its streams to another one.
    evictions: watch::Sender<u64>,
}

impl Member {
    /// Gives later calls a new connection, unless that might be refused.
    fn reconnect(&self) {
        let mut link = self.link.lock();
        if !link.is_changing {
            link.connection = None;
        }
    }
}

struct Link {
    endpoint: Endpoint,
    /// Number of times that `endpoint` received new certificates.
    renewals: u64,
    /// The connection for new calls.
    connection: Option<Connection>,
    /// A [`CertificateChange`] is in progress, so a new connection might be refused.
    is_changing: bool,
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
    dialer: Dialer,
    timeout: Duration,
}

impl CertificateChange {
    /// Uses the `previous` connection for as long as the member refuses the new certificates. Then
    /// switches to `renewed`. Stops early if the link is closed or renewed again.
    async fn fall_back_until_accepted(self, previous: Connection, renewed: Connection) {
        while !self.is_accepted().await {
            let is_current = self.switch_to(&previous);
            if !is_current {
                break;
            }
            tokio::time::sleep(RENEWAL_RETRY_INTERVAL).await;
        }
        self.switch_to(&renewed);

        if let Some(link) = self.link.upgrade() {
            let mut link = link.lock();
            link.is_changing &= link.renewals != self.number;
        }
    }

    /// Returns whether the member responds to a call with the new certificates.
    async fn is_accepted(&self) -> bool {
        let mut client = AuthClient::new(self.endpoint.connect_with_connector_lazy(self.dialer.clone()));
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

#[derive(Clone, Copy)]
struct Silence {
    route_number: usize,
    address: Option<SocketAddr>,
    left_at: Moment,
}

/// An address to which the client could move.
pub(crate) struct Alternative {
    /// The index of its endpoint.
    pub index: usize,
    pub address: SocketAddr,
    /// A connection of its own, for probes.
    pub channel: Channel,
    pub has_failed_recently: bool,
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
            let dialer = Dialer::new(endpoint.uri(), options);
            let link =
                Arc::new(Mutex::new(Link { endpoint, renewals: 0, connection: None, is_changing: false }));
            members.push(Member {
                address: address.to_owned(),
                dialer,
                link,
                evictions: watch::Sender::new(0),
            });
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
            choice: Mutex::default(),
            silence: watch::Sender::default(),
            failed: Mutex::default(),
            is_closed: watch::Sender::default(),
            reached: AtomicBool::new(false),
            served: AtomicBool::new(false),
            login: login.clone(),
            pin: Arc::new(ClusterPin::new(login.clone())),
            following: Following::default(),
            split: Split::default(),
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

    /// Records that a call has succeeded. After the first one, resolves the other members' names,
    /// because the name server may fail together with the current member.
    pub fn mark_served(&self) {
        self.mark_reached();
        if !self.served.swap(true, Ordering::Relaxed) {
            for member in &self.members {
                self.runtime.spawn(member.dialer.clone().resolve_ahead());
            }
        }
    }

    /// Returns whether any call has ever succeeded.
    pub fn was_served(&self) -> bool {
        self.served.load(Ordering::Relaxed)
    }

    /// Returns whether any member has ever accepted a connection.
    pub fn was_reached(&self) -> bool {
        self.reached.load(Ordering::Relaxed)
    }

    /// Returns the number of attempts that try every address of every member.
    pub fn round_len(&self) -> usize {
        let addresses_max = self.members.iter().map(|member| member.dialer.address_count()).max();
        self.members.len() * addresses_max.unwrap_or(1)
    }

    /// Returns the number of addresses that probably are different servers.
    pub fn server_count(&self) -> usize {
        self.members.iter().map(|member| member.dialer.server_count()).sum()
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the route to the current member.
    pub fn route(&self) -> Route {
        let number = self.current.load(Ordering::Relaxed);
        let evictions = *self.members[number % self.members.len()].evictions.borrow();
        Route { number, evictions, generation: self.pin.generation() }
    }

    pub fn member(&self, route: Route) -> &Member {
        &self.members[route.number % self.members.len()]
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
        connection.get_or_insert_with(|| self.connect(&member.dialer, endpoint)).0.clone()
    }

    fn connect(&self, dialer: &Dialer, endpoint: &Endpoint) -> Connection {
        // The connection's task must run in the client's runtime, not in the caller's.
        let _runtime = self.runtime.enter();
        let connect = || endpoint.connect_with_connector_lazy(dialer.clone());
        (Channel::new(connect, self.login.clone()), Moment::now())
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
            link.is_changing = link.connection.is_some();
            let Some(previous) = link.connection.take() else { continue };

            let renewed = self.connect(&member.dialer, &endpoint);
            link.connection = Some(renewed.clone());
            let change = CertificateChange {
                link: Arc::downgrade(&member.link),
                number: link.renewals,
                endpoint,
                dialer: member.dialer.clone(),
                timeout: self.options.attempt_timeout,
            };
            self.runtime.spawn(change.fall_back_until_accepted(previous, renewed));
        }

        *self.secure.lock() = Some(secure);
        tracing::info!("certificates reloaded");
        Ok(())
    }

    /// Switches new calls to the next member after a failure on `route`. The failed member gets a
    /// new connection, because behind a name or a load balancer only that can reach another one.
    pub fn fail_over(&self, route: Route) {
        if let Some(member) = self.advance(route) {
            member.reconnect();
        }
    }

    /// Moves on from the member of `route` and from its current address, and returns that member.
    /// Returns `None` if a concurrent call has already done so.
    fn advance(&self, route: Route) -> Option<&Member> {
        let member = self.member(route);
        self.update_choice(route, |choice| {
            self.remember_failure(member);
            member.dialer.advance();

            let mut next = route.number.wrapping_add(1);
            let dialer = &self.members[next % self.members.len()].dialer;
            if self.round_len() > 2 && self.was_just_silent(dialer) {
                dialer.advance();
                next = next.wrapping_add(1);
            }

            choice.change_member();
            self.current.store(next, Ordering::Relaxed);
            member
        })
    }

    fn was_just_silent(&self, dialer: &Dialer) -> bool {
        let silence = *self.silence.borrow();
        silence.is_some_and(|left| {
            left.address == dialer.current() && Moment::now().since(left.left_at) < SILENCE_MEMORY
        })
    }

    fn remember_failure(&self, member: &Member) {
        let now = Moment::now();
        let mut failed = self.failed.lock();
        failed.retain(|_, until| now < *until);
        failed.extend(member.dialer.current().map(|address| (address, now.after(FAILURE_MEMORY))));
    }

    /// Applies `update` unless the client has left `route`.
    pub fn update_choice<T>(&self, route: Route, update: impl FnOnce(&mut Choice) -> T) -> Option<T> {
        let mut choice = self.choice.lock();
        (self.current.load(Ordering::Relaxed) == route.number).then(|| update(&mut choice))
    }

    /// Returns all addresses except that of `route`.
    pub async fn alternatives(&self, route: Route) -> Vec<Alternative> {
        self.addresses_except(self.member(route).dialer.current()).await
    }

    pub async fn addresses_except(&self, own: Option<SocketAddr>) -> Vec<Alternative> {
        let endpoints = (0..self.members.len()).map(|index| self.addresses_of(index, own));
        join_all(endpoints).await.into_iter().flatten().collect()
    }

    /// Returns the addresses of the endpoint at `index`, except `own`.
    pub async fn addresses_of(&self, index: usize, own: Option<SocketAddr>) -> Vec<Alternative> {
        let mut addresses = self.members[index].dialer.known_addresses().await;
        // The same name in another IP version probably leads to the same members.
        if let Some(own) = own.filter(|own| addresses.contains(own)) {
            addresses.retain(|address| *address != own && address.is_ipv6() == own.is_ipv6());
        }

        let endpoint = self.members[index].link.lock().endpoint.clone();
        let mut alternatives = Vec::new();
        for address in addresses {
            let (channel, _) = self.connect(&Dialer::for_address(address, &self.options), &endpoint);
            let has_failed_recently = self.failed.lock().get(&address) > Some(&Moment::now());
            alternatives.push(Alternative { index, address, channel, has_failed_recently });
        }
        alternatives
    }

    /// Moves new calls, streams and long polls from `route` to `target`.
    pub fn prefer(&self, route: Route, target: &Alternative) {
        let count = self.members.len();
        let member = &self.members[target.index];
        self.update_choice(route, |choice| {
            tracing::debug!(from = self.member(route).address, to = %target.address, "changing the member");
            member.dialer.select(target.address);
            member.reconnect();
            self.member(route).reconnect();

            choice.change_member();
            self.current.store((route.number / count + 1) * count + target.index, Ordering::Relaxed);
            self.evict(route);
        });
    }

    /// Moves to `target`, and signals the calls on `route` that they may be repeated there.
    pub fn leave_silent(&self, route: Route, target: &Alternative) {
        self.remember_failure(self.member(route));
        let address = self.member(route).dialer.current();
        self.prefer(route, target);
        self.silence.send_replace(Some(Silence {
            route_number: route.number,
            address,
            left_at: Moment::now(),
        }));
    }

    /// Waits until [`Pool::leave_silent`] is called for `route`.
    pub async fn fell_silent(&self, route: Route) {
        let has_left =
            |silence: &Option<Silence>| silence.is_some_and(|left| left.route_number == route.number);
        // Cannot fail: `self` owns the sender.
        let _ = self.silence.subscribe().wait_for(has_left).await;
    }

    /// Fails over from a member that may be frozen, and signals the streams and long polls on
    /// `route` to reconnect.
    pub fn abandon(&self, route: Route) {
        if let Some(member) = self.advance(route) {
            // A young connection to the only address is kept, because it may still be connecting.
            let has_alternative = member.dialer.address_count() > 1;
            member.link.lock().connection.take_if(|(_, created)| {
                has_alternative || Moment::now().since(*created) >= self.options.connect_timeout
            });
        }
        self.evict(route);
    }

    /// Like [`Pool::abandon`], for a caller whose attempts stay in flight, and so keep a slow connection
    /// open themselves. Behind a load balancer, each new connection is a chance to reach another member.
    pub fn hedge(&self, route: Route) {
        self.fail_over(route);
        self.evict(route);
    }

    /// Moves the streams of `route`, but only once for several failures.
    fn evict(&self, route: Route) {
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

    /// Runs `task` in the background, at most until [`Pool::disconnect`].
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut is_closed = self.is_closed.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
                () = task => {}
            }
        });
    }

    /// Drops all cached connections. Each one closes when its in-flight calls have finished.
    pub fn disconnect(&self) {
        self.is_closed.send_replace(true);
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
    // attack and closes it. The dialer's TCP keepalive checks idle connections.
    let endpoint = endpoint
        .http2_keep_alive_interval(options.ping_interval)
        .keep_alive_timeout(options.ping_timeout)
        .keep_alive_while_idle(false);
    match secure {
        Some(secure) => secure(endpoint),
        None => options.apply_tls(endpoint),
    }
}
