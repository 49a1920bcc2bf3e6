//! The network between members, as an interface that a simulation can replace. The real
//! implementation is TCP, with TLS if the URL asks for it. It only transports bytes. Clients'
//! connections do not use it.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tenure_data::urls::{Scheme, Url};
use tenure_grpc::dial::{Lookup, Resolver, first_connected};
use tenure_nss::lookups;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};

use super::tls::{Acceptor, Connector, Schemes};

/// Maximum number of connections that wait to be accepted. The kernel has a limit of its own.
const BACKLOG: u32 = 1024;

/// A connection, made by either side.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for T {}

pub trait Net: fmt::Debug + Send + Sync + 'static {
    /// Connects to a peer within `timeout`, with TLS if its URL is `https`. An error names the step that
    /// failed.
    fn dial(&self, url: Url, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;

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
    ports_shared: bool,
    /// `None` if this member has no certificate for other members.
    tls: Option<PeerTls>,
    hosts: Hosts,
}

impl Tcp {
    pub fn new(ports_shared: bool, tls: Option<PeerTls>) -> Tcp {
        Tcp { ports_shared, tls, hosts: Hosts::default() }
    }
}

/// The last known addresses of the other members' hosts. Clones share them.
#[derive(Clone, Default)]
pub struct Hosts(Arc<Resolver<(String, u16), SocketAddr>>);

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hosts")
    }
}

impl Hosts {
    /// Looks up the host of `url`, and connects to the first of its addresses that accepts.
    pub async fn connect<S, F: Future<Output = io::Result<S>>>(
        &self,
        url: &Url,
        deadline: Instant,
        lookup: impl FnOnce() -> Lookup<SocketAddr>,
        connect: impl Fn(SocketAddr) -> F,
    ) -> io::Result<S> {
        let host = url.host();
        let resolving = self.0.resolve((host.to_owned(), url.port()), lookup);
        let addresses = step(deadline, resolving, || format!("the lookup of {host}")).await?;

        let connecting = first_connected(addresses.clone().into_iter().map(connect));
        step(deadline, connecting, || {
            let hosts: Vec<String> = addresses.iter().map(|address| address.ip().to_string()).collect();
            format!("the connection to port {} of {}", url.port(), hosts.join(" or "))
        })
        .await
    }
}

/// Runs one step of a connection, and adds its name to an error.
async fn step<T>(
    deadline: Instant,
    work: impl Future<Output = io::Result<T>>,
    name: impl FnOnce() -> String,
) -> io::Result<T> {
    match timeout_at(deadline, work).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(io::Error::new(error.kind(), format!("{} failed: {error}", name()))),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("{} timed out", name()))),
    }
}

/// Starts a lookup with the system's resolver.
fn look_up(host: &str, port: u16) -> Lookup<SocketAddr> {
    let host = host.to_owned();
    Box::pin(async move { lookups::resolve(&host, port).await })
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
    fn dial(&self, url: Url, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let tls = self.tls.clone();
        let hosts = self.hosts.clone();
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let lookup = || look_up(url.host(), url.port());
            let connection = hosts.connect(&url, deadline, lookup, TcpStream::connect).await?;
            minimize_delay(&connection)?;
            if url.scheme() != Scheme::Https {
                return Ok(Box::new(connection) as Box<dyn PeerStream>);
            }

            let Some(PeerTls { connector, .. }) = tls else {
                let text = format!("{url} needs TLS: set --peer-cert-file and --peer-key-file");
                return Err(io::Error::new(io::ErrorKind::Unsupported, text));
            };
            let handshake = connector.connect(url.host(), connection);
            let secured = step(deadline, handshake, || "the TLS handshake".to_owned()).await?;
            Ok(Box::new(secured) as Box<dyn PeerStream>)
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
    use super::*;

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
}
