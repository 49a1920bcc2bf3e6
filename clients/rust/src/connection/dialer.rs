//! Opens the TCP connections of one endpoint. Its host name may stand for several members, so the
//! dialer keeps the name's addresses in the order in which to try them. TLS and HTTP, which tonic
//! adds, see only the name.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use super::options::Options;
use super::simulation::{self, Socket};

/// Time after which the next address is tried beside one that has not responded (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Time that a connection waits for a lookup if the addresses of an earlier one are known.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// Number of unanswered TCP keepalive probes after which an idle connection counts as broken.
const TCP_PROBES: u32 = 2;

type Lookup = dyn Fn() -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;

#[derive(Clone)]
pub(crate) struct Dialer {
    lookup: Arc<Lookup>,
    /// Held during a lookup, so that a name server that hangs occupies only one thread.
    looking_up: Arc<tokio::sync::Mutex<()>>,
    /// The result of the last successful lookup. The address that failed last is at the end.
    addresses: Arc<Mutex<Vec<SocketAddr>>>,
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
            Box::pin(async move { Ok(tokio::net::lookup_host(authority).await?.collect()) })
        };
        Dialer::with_lookup(Arc::new(lookup), options)
    }

    pub fn for_address(address: SocketAddr, options: &Options) -> Dialer {
        Dialer::with_lookup(Arc::new(move || Box::pin(async move { Ok(vec![address]) })), options)
    }

    fn with_lookup(lookup: Arc<Lookup>, options: &Options) -> Dialer {
        let keepalive = TcpKeepalive::new()
            .with_time(options.ping_interval)
            .with_interval(options.ping_timeout)
            .with_retries(TCP_PROBES);
        let connect_timeout = options.connect_timeout;
        Dialer { lookup, looking_up: Arc::default(), addresses: Arc::default(), connect_timeout, keepalive }
    }

    /// Returns the number of known addresses, or 1 before the first lookup.
    pub fn address_count(&self) -> usize {
        self.addresses.lock().len().max(1)
    }

    /// Makes new connections go to the next address.
    pub fn advance(&self) {
        let mut addresses = self.addresses.lock();
        if !addresses.is_empty() {
            addresses.rotate_left(1);
        }
    }

    /// Returns the address that new connections try first.
    pub fn current(&self) -> Option<SocketAddr> {
        self.addresses.lock().first().copied()
    }

    /// Makes new connections go to `preferred`.
    pub fn select(&self, preferred: SocketAddr) {
        self.addresses.lock().sort_by_key(|address| *address != preferred);
    }

    /// Returns the addresses in order, without waiting long for a name server.
    pub async fn known_addresses(&self) -> Vec<SocketAddr> {
        let _ = timeout(LOOKUP_WAIT, self.resolve()).await;
        self.addresses.lock().clone()
    }

    /// Resolves the name if that has never succeeded, so that a later connection needs no name server.
    pub async fn resolve_ahead(self) {
        if self.addresses.lock().is_empty() {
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
        let connected = timeout(self.connect_timeout, connect_first(&addresses)).await;
        let (index, socket) =
            connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))??;

        // The stable sort moves the addresses that failed to the end.
        self.addresses.lock().sort_by_key(|address| addresses[..index].contains(address));

        // The connection works without these options.
        let _ = socket.set_nodelay(true);
        let _ = SockRef::from(&socket).set_tcp_keepalive(&self.keepalive);
        Ok(socket)
    }

    /// Returns the addresses in order. Falls back to the known ones if the lookup fails or is slow.
    async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let is_first = self.addresses.lock().is_empty();
        let turn = self.looking_up.clone();
        let turn = if is_first { Some(turn.lock_owned().await) } else { turn.try_lock_owned().ok() };

        if let Some(turn) = turn {
            // A task, so that a late result still serves the next connection.
            let dialer = self.clone();
            let lookup = tokio::spawn(async move {
                let _turn = turn;
                (dialer.lookup)().await.map(|found| dialer.update(found))
            });
            if self.addresses.lock().is_empty() {
                lookup.await??;
            } else {
                let _ = timeout(LOOKUP_WAIT, lookup).await;
            }
        }
        Ok(self.addresses.lock().clone())
    }

    /// Stores the result of a lookup. Known addresses keep their order. New ones follow in a random
    /// order, so that clients spread over the members.
    fn update(&self, mut found: Vec<SocketAddr>) {
        let prefers_ipv6 = found.first().is_some_and(SocketAddr::is_ipv6);
        found.shuffle(&mut rand::rng());
        found.sort_by_key(|address| address.is_ipv6() != prefers_ipv6);

        let mut addresses = self.addresses.lock();
        addresses.retain(|address| found.contains(address));
        for address in found {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }
}

/// Returns the first connection that succeeds, with the index of its address. Tries the next address
/// when one fails or is slow.
async fn connect_first(addresses: &[SocketAddr]) -> io::Result<(usize, TcpStream)> {
    let mut untried = addresses.iter().enumerate();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::other("the host name has no address");

    loop {
        if let Some((index, address)) = untried.next() {
            attempts.push(async move { TcpStream::connect(address).await.map(|socket| (index, socket)) });
        }
        match timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_slow) => {}
        }
    }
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
        assert_eq!(*dialer.addresses.lock(), [address]);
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
