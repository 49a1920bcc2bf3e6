//! Opens the TCP connections of one endpoint. Its host name may stand for several members, so the
//! dialer keeps the name's addresses in the order in which to try them. TLS and HTTP, which tonic
//! adds, see only the name.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rand::seq::SliceRandom;
use socket2::{SockRef, TcpKeepalive};
use tenure_grpc::dial::{LOOKUP_WAIT, Lookup, OnFailure, Resolved, first_connected};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use super::options::Options;
use super::simulation::{self, Socket};

/// Number of staggered attempts to connect to a name's only address. It may be that of a load balancer,
/// which picks a member for each attempt.
const SOLE_ADDRESS_ATTEMPTS: usize = 4;
/// Number of unanswered TCP keepalive probes after which an idle connection counts as broken.
const TCP_PROBES: u32 = 2;

type StartLookup = dyn Fn() -> Lookup<SocketAddr> + Send + Sync;

#[derive(Clone)]
pub(crate) struct Dialer {
    lookup: Arc<StartLookup>,
    /// The result of the last successful lookup. The address that failed last is at the end.
    addresses: Resolved<SocketAddr>,
    connect_timeout: Duration,
    keepalive: TcpKeepalive,
}

/// Connects to one address of an endpoint's host. TLS verifies the host as the endpoint names it.
pub async fn connect_to_address(
    endpoint: &Endpoint,
    address: SocketAddr,
    connect_timeout: Duration,
) -> Result<Channel, tonic::transport::Error> {
    let options = Options { connect_timeout, ..Options::default() };
    endpoint.connect_with_connector(Dialer::for_address(address, &options)).await
}

impl Dialer {
    /// Creates a dialer for the host and port of `url`.
    pub fn new(url: &Uri, options: &Options) -> Dialer {
        let authority = url.authority().map(ToString::to_string).unwrap_or_default();
        let lookup = move || -> BoxFuture<'static, _> {
            let authority = authority.clone();
            Box::pin(async move { Ok(shuffled(tokio::net::lookup_host(authority).await?.collect())) })
        };
        Dialer::with_lookup(Arc::new(lookup), options)
    }

    pub fn for_address(address: SocketAddr, options: &Options) -> Dialer {
        Dialer::with_lookup(Arc::new(move || Box::pin(async move { Ok(vec![address]) })), options)
    }

    fn with_lookup(lookup: Arc<StartLookup>, options: &Options) -> Dialer {
        let keepalive = TcpKeepalive::new()
            .with_time(options.ping_interval)
            .with_interval(options.ping_timeout)
            .with_retries(TCP_PROBES);
        let connect_timeout = options.connect_timeout;
        Dialer { lookup, addresses: Resolved::new(OnFailure::Keep), connect_timeout, keepalive }
    }

    /// Returns the number of known addresses, or 1 before the first lookup.
    pub fn address_count(&self) -> usize {
        self.addresses.known().len().max(1)
    }

    /// Like [`Dialer::address_count`], but of a name with both IP versions, only one version counts.
    pub fn server_count(&self) -> usize {
        let addresses = self.addresses.known();
        let ipv6 = addresses.iter().filter(|address| address.is_ipv6()).count();
        ipv6.max(addresses.len() - ipv6).max(1)
    }

    /// Makes new connections go to the next address.
    pub fn advance(&self) {
        let mut addresses = self.addresses.known();
        if !addresses.is_empty() {
            addresses.rotate_left(1);
        }
    }

    /// Returns the address that new connections try first.
    pub fn current(&self) -> Option<SocketAddr> {
        self.addresses.known().first().copied()
    }

    /// Makes new connections go to `preferred`.
    pub fn select(&self, preferred: SocketAddr) {
        self.addresses.known().sort_by_key(|address| *address != preferred);
    }

    /// Returns the addresses in order, without waiting long for a name server.
    pub async fn known_addresses(&self) -> Vec<SocketAddr> {
        let _ = timeout(LOOKUP_WAIT, self.resolve()).await;
        self.addresses.known().clone()
    }

    /// Resolves the name if that has never succeeded, so that a later connection needs no name server.
    pub async fn resolve_ahead(self) {
        if self.addresses.known().is_empty() {
            // A connection repeats a failed lookup, and reports its error.
            let _ = self.resolve().await;
        }
    }

    async fn open(self) -> io::Result<Box<dyn Socket>> {
        let Some(process) = simulation::current() else { return Ok(Box::new(self.connect().await?)) };
        let addresses = self.resolve().await?;
        timeout(self.connect_timeout, (process.connect)(addresses[0])).await?
    }

    /// Resolves the name again, and connects to the first address that accepts.
    async fn connect(self) -> io::Result<TcpStream> {
        let addresses = self.resolve().await?;
        let attempt = async |index: usize| Ok((index, TcpStream::connect(addresses[index]).await?));
        let count = if addresses.len() == 1 { SOLE_ADDRESS_ATTEMPTS } else { addresses.len() };
        let attempts = (0..addresses.len()).cycle().take(count).map(attempt);
        let connected = timeout(self.connect_timeout, first_connected(attempts)).await;
        let (index, socket) =
            connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))??;

        // The stable sort moves the addresses that failed to the end.
        self.addresses.known().sort_by_key(|address| addresses[..index].contains(address));

        // The connection works without these options.
        let _ = socket.set_nodelay(true);
        let _ = SockRef::from(&socket).set_tcp_keepalive(&self.keepalive);
        Ok(socket)
    }

    /// Returns the addresses in order. Falls back to the known ones if the lookup fails or is slow.
    async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        self.addresses.refresh(&*self.lookup).await
    }
}

/// Orders the addresses of the preferred IP version first, each version at random, so that clients
/// spread over the members.
fn shuffled(mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = found.first().is_some_and(SocketAddr::is_ipv6);
    found.shuffle(&mut rand::rng());
    found.sort_by_key(|address| address.is_ipv6() != prefers_ipv6);
    found
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.open().await.map(TokioIo::new) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use parking_lot::Mutex;

    use super::*;

    fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    /// Returns a dialer whose lookups give these results, and then hang.
    fn dialer(results: Vec<io::Result<Vec<SocketAddr>>>) -> Dialer {
        let results = Mutex::new(results.into_iter());
        let lookup = move || -> BoxFuture<'static, _> {
            match results.lock().next() {
                Some(result) => Box::pin(std::future::ready(result)),
                None => Box::pin(std::future::pending()),
            }
        };
        Dialer::with_lookup(Arc::new(lookup), &Options::default())
    }

    async fn peer(dialer: &Dialer) -> SocketAddr {
        dialer.clone().connect().await.unwrap().peer_addr().unwrap()
    }

    #[tokio::test]
    async fn advancing_visits_every_address_that_accepts() {
        let listeners = [listen(), listen(), listen()];
        let open: BTreeSet<_> = listeners.iter().map(|(_, address)| *address).collect();
        let closed = SocketAddr::from(([127, 0, 0, 1], 0));
        let dialer = dialer((0..6).map(|_| Ok(open.iter().copied().chain([closed]).collect())).collect());

        let mut visited = BTreeSet::new();
        for _ in 0..3 {
            let address = peer(&dialer).await;
            assert_eq!(peer(&dialer).await, address);
            visited.insert(address);
            dialer.advance();
        }
        assert_eq!(visited, open);
    }

    #[tokio::test]
    async fn name_that_was_resolved_ahead_needs_no_name_server() {
        let (_listener, address) = listen();
        let dialer = dialer(vec![Ok(vec![address]), Err(io::Error::other("SERVFAIL"))]);

        dialer.clone().resolve_ahead().await;
        assert_eq!(*dialer.addresses.known(), [address]);
        assert_eq!(peer(&dialer).await, address);
    }

    #[tokio::test]
    async fn name_is_resolved_again_and_outlasts_its_name_server() {
        let (_old_listener, old) = listen();
        let (_new_listener, new) = listen();
        let dialer = dialer(vec![Ok(vec![old]), Ok(vec![new]), Err(io::Error::other("SERVFAIL"))]);

        for expected in [old, new, new, new, new] {
            assert_eq!(peer(&dialer).await, expected);
        }
    }
}
