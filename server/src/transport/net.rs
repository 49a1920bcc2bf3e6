//! The network between members, as an interface that a simulation can replace. The real
//! implementation is TCP, with TLS if the URL asks for it. It only transports bytes. Clients'
//! connections do not use it.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tenure_data::urls::{Scheme, Url};
use tenure_nss::lookups;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

use super::tls::{Acceptor, Connector, Schemes};

/// Maximum number of connections that wait to be accepted. The kernel has a limit of its own.
const BACKLOG: u32 = 1024;
/// Time after which the next address is tried in parallel.
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// A connection, made by either side.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for T {}

pub trait Net: fmt::Debug + Send + Sync + 'static {
    /// Connects to a peer, with TLS if its URL is `https`.
    fn dial(&self, url: Url) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;

    fn listen(
        &self,
        address: SocketAddr,
        schemes: Schemes,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerListener>>>;
}

/// A listener for peers.
pub trait PeerListener: Send {
    /// Returns the next connection. After an error, later calls may succeed.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn PeerStream>>>;
}

/// The host's TCP network.
#[derive(Debug, Default)]
pub struct Tcp {
    /// Allows other processes to listen on the same ports.
    pub ports_shared: bool,
    /// `None` if this member has no certificate for other members.
    pub tls: Option<PeerTls>,
}

/// TLS for both directions between members.
#[derive(Clone)]
pub struct PeerTls {
    pub acceptor: Arc<Acceptor>,
    pub connector: Arc<Connector>,
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerTls")
    }
}

impl Net for Tcp {
    fn dial(&self, url: Url) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let tls = self.tls.clone();
        Box::pin(async move {
            let addresses = lookups::resolve(url.host(), url.port()).await?;
            let connection = first_connected(addresses.into_iter().map(TcpStream::connect)).await?;
            minimize_delay(&connection)?;
            if url.scheme() != Scheme::Https {
                return Ok(Box::new(connection) as Box<dyn PeerStream>);
            }

            let Some(PeerTls { connector, .. }) = tls else {
                let text = format!("{url} needs TLS: set --peer-cert-file and --peer-key-file");
                return Err(io::Error::new(io::ErrorKind::Unsupported, text));
            };
            Ok(Box::new(connector.connect(url.host(), connection).await?) as Box<dyn PeerStream>)
        })
    }

    fn listen(
        &self,
        address: SocketAddr,
        schemes: Schemes,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerListener>>> {
        let ports_shared = self.ports_shared;
        let tls = self.tls.clone();
        Box::pin(async move {
            let listener = listener(address, ports_shared)?;
            let acceptor = tls.filter(|_| schemes.tls).map(|tls| tls.acceptor);
            Ok(Box::new(TcpPeerListener { listener, acceptor, schemes }) as Box<dyn PeerListener>)
        })
    }
}

/// Sends small messages at once, and keeps the kernel's queue of unsent data short. On a slow link,
/// a ping would time out behind a full send buffer, and end a transfer that makes progress.
fn minimize_delay(connection: &TcpStream) -> io::Result<()> {
    // Some sandboxes lack this option, which only slow links need.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(connection).set_tcp_notsent_lowat(32 << 10);

    connection.set_nodelay(true)
}

/// Races connection attempts with staggered starts ("Happy Eyeballs"), and returns the first
/// success. The next attempt starts after a failure or after [`ATTEMPT_DELAY`].
///
/// # Errors
/// Returns the last error if all attempts fail.
pub async fn first_connected<T>(
    attempts: impl IntoIterator<Item = impl Future<Output = io::Result<T>>>,
) -> io::Result<T> {
    let mut attempts = attempts.into_iter();
    let mut in_flight = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "no address to connect to");

    loop {
        let next = attempts.next();
        let all_started = next.is_none();
        in_flight.extend(next);

        let outcome = if all_started {
            in_flight.next().await
        } else {
            match tokio::time::timeout(ATTEMPT_DELAY, in_flight.next()).await {
                Ok(outcome) => outcome,
                Err(_) => continue,
            }
        };

        match outcome {
            Some(Ok(connection)) => return Ok(connection),
            Some(Err(error)) => last_error = error,
            None => return Err(last_error),
        }
    }
}

/// Binds a TCP listener. `ports_shared` sets `SO_REUSEPORT`.
///
/// Both `0.0.0.0` and `[::]` accept IPv4 and IPv6, as in etcd, or IPv4 alone on a host without
/// IPv6.
pub fn listener(address: SocketAddr, ports_shared: bool) -> io::Result<TcpListener> {
    bind_dual_stack(address, |address| bind_tcp(address, ports_shared))
}

/// Binds a UDP socket. A wildcard address accepts both IPv4 and IPv6 where possible.
pub fn udp_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    bind_dual_stack(address, |address| {
        let socket = new_socket(address, Type::DGRAM)?;
        socket.bind(&address.into())?;
        UdpSocket::from_std(socket.into())
    })
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to plain IPv4.
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Binds a wildcard address as `[::]`, which also accepts IPv4, and falls back to `0.0.0.0`. Other
/// addresses are bound unchanged.
fn bind_dual_stack<T>(address: SocketAddr, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    if !address.ip().is_unspecified() {
        return bind(address);
    }

    let error = match bind((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        Ok(socket) => return Ok(socket),
        Err(error) => error,
    };
    // There is no fallback if `[::]` was requested explicitly and its port is in use.
    if address.is_ipv6() && error.kind() == io::ErrorKind::AddrInUse {
        return Err(error);
    }

    let socket = bind((Ipv4Addr::UNSPECIFIED, address.port()).into())?;
    tracing::info!(%address, %error, "cannot listen on IPv6; this wildcard address accepts IPv4 only");
    Ok(socket)
}

fn new_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        // The default depends on the sysctl `net.ipv6.bindv6only`.
        socket.set_only_v6(false)?;
    }
    Ok(socket)
}

fn bind_tcp(address: SocketAddr, ports_shared: bool) -> io::Result<TcpListener> {
    let socket = TcpSocket::from_std_stream(new_socket(address, Type::STREAM)?.into());
    // Allows a restart while the kernel still remembers connections of the previous process.
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(ports_shared)?;
    // Accepted connections inherit the keepalive settings.
    SockRef::from(&socket).set_tcp_keepalive(&keepalive_settings())?;

    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns the TCP keepalive settings of Go and etcd, which detect a dead idle connection in 150 s.
///
/// With data in flight, detection relies on retransmissions and takes about 15 minutes.
/// `TCP_USER_TIMEOUT` is not set, because it would also disconnect slow readers.
fn keepalive_settings() -> TcpKeepalive {
    const IDLE_TIME: Duration = Duration::from_secs(15);
    TcpKeepalive::new().with_time(IDLE_TIME).with_interval(IDLE_TIME).with_retries(9)
}

/// A listener for peers on TCP.
struct TcpPeerListener {
    listener: TcpListener,
    /// `None` if only plain connections are served here.
    acceptor: Option<Arc<Acceptor>>,
    schemes: Schemes,
}

impl PeerListener for TcpPeerListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let (connection, address) = self.listener.accept().await?;
            minimize_delay(&connection)?;

            Ok(match &self.acceptor {
                Some(acceptor) => {
                    Box::new(acceptor.accept(connection, Some(canonical(address)), self.schemes))
                }
                None => Box::new(connection) as Box<dyn PeerStream>,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::future::Either;
    use tokio::time::Instant;

    use super::*;

    fn refused() -> io::Error {
        io::ErrorKind::ConnectionRefused.into()
    }

    #[test]
    fn wildcards_fall_back_to_ipv4_without_ipv6() {
        let bind = |address: SocketAddr| match address {
            SocketAddr::V4(_) => Ok(address.to_string()),
            SocketAddr::V6(_) => Err(io::ErrorKind::Unsupported.into()),
        };
        let bound = |address: &str| bind_dual_stack(address.parse().expect("an address"), bind).ok();

        assert_eq!(bound("0.0.0.0:1").as_deref(), Some("0.0.0.0:1"));
        assert_eq!(bound("[::]:1").as_deref(), Some("0.0.0.0:1"));
        assert_eq!(bound("[::1]:1"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_delays_the_next_attempt_briefly() {
        let started = Instant::now();
        let attempts = [Either::Left(pending()), Either::Left(pending()), Either::Right(ready(Ok(3)))];
        assert_eq!(first_connected(attempts).await.ok(), Some(3));
        assert_eq!(started.elapsed(), 2 * ATTEMPT_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_address_does_not_delay_the_next_attempt() {
        let started = Instant::now();
        assert_eq!(first_connected([ready(Err(refused())), ready(Ok(2))]).await.ok(), Some(2));

        let all_refused: Result<(), _> =
            first_connected([ready(Err(refused())), ready(Err(refused()))]).await;
        assert_eq!(all_refused.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionRefused));

        let no_attempts: [std::future::Ready<io::Result<u8>>; 0] = [];
        assert!(first_connected(no_attempts).await.is_err());
        assert!(started.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_attempt_succeeds_after_later_ones_fail() {
        let slow = async {
            tokio::time::sleep(3 * ATTEMPT_DELAY).await;
            Ok(1)
        };
        let attempts = [Either::Left(slow), Either::Right(ready(Err(refused())))];
        assert_eq!(first_connected(attempts).await.ok(), Some(1));
    }
}
