//! Connects to the leader. A new connection waits through a change of leader, and through that
//! leader's start.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::route::Route;

/// Covers the default TTL of a dead leader, and as much again for the start of its successor.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Time limit for one address, after which another or a new attempt may do better.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

enum Failure {
    /// A retry may succeed.
    Temporary(String),
    /// The leader's address is one that must not be used.
    Refused(String),
}

/// Returns a connection to the leader with the token of its term, or the cause of the last failure.
pub async fn to_leader(
    routes: &mut watch::Receiver<Route>,
    listener: SocketAddr,
) -> Result<(TcpStream, i64), String> {
    let mut cause = "the leader does not respond".to_owned();
    let attempts = async {
        let mut pause = PAUSE_MIN;
        loop {
            let route = routes.borrow_and_update().clone();
            let attempt = async {
                match connect(&route, listener).await {
                    Ok(stream) => return Some(Ok((stream, route.token))),
                    Err(Failure::Refused(cause)) => return Some(Err(cause)),
                    Err(Failure::Temporary(text)) => cause = text,
                }
                sleep(pause).await;
                None
            };

            pause = tokio::select! {
                biased;
                Ok(()) = routes.changed() => PAUSE_MIN,
                result = attempt => match result {
                    Some(result) => return result,
                    None => PAUSE_MAX.min(pause * 2),
                },
            };
        }
    };
    let result = timeout(WAIT_MAX, attempts).await;
    result.unwrap_or_else(|_| Err(format!("{cause}, after a wait of {WAIT_MAX:?}")))
}

async fn connect(route: &Route, listener: SocketAddr) -> Result<TcpStream, Failure> {
    let (host, port) = route.address().map_err(|cause| Failure::Temporary(cause.to_owned()))?;
    let failure = |error: &dyn std::fmt::Display| {
        Failure::Temporary(format!("cannot connect to the leader at {host}, port {port}: {error}"))
    };

    let mut last_failure = failure(&"the name has no address");
    for address in lookup_host((host, port)).await.map_err(|error| failure(&error))? {
        check(address, route, listener).map_err(Failure::Refused)?;
        last_failure = match timeout(ATTEMPT_TIMEOUT, TcpStream::connect(address)).await {
            // Linux can connect a socket to itself if nothing listens on a local port in the ephemeral range.
            Ok(Ok(stream)) if stream.local_addr().is_ok_and(|local| local != address) => return Ok(stream),
            Ok(Ok(_)) => failure(&"nothing listens there"),
            Ok(Err(error)) => failure(&error),
            Err(_) => failure(&"no response"),
        };
    }
    Err(last_failure)
}

/// Fails if `address` would lead to this host in place of the leader's, or to the forwarder itself.
fn check(address: SocketAddr, route: &Route, listener: SocketAddr) -> Result<(), String> {
    let ip = address.ip().to_canonical();
    let is_loopback = ip.is_loopback() || ip.is_unspecified();
    if let Some(host) = route.other_host.as_ref().filter(|_| is_loopback) {
        return Err(format!(
            "the leader on {host} has published the loopback address {address}; give it an address that other \
             hosts can reach"
        ));
    }

    let own = listener.ip().to_canonical();
    let is_own_ip = || {
        if own.is_unspecified() { is_loopback || is_local(address) } else { ip == own || ip.is_unspecified() }
    };
    if address.port() == listener.port() && is_own_ip() {
        return Err(format!(
            "the leader's address {address} is this forwarder's own; publish the port of the server"
        ));
    }
    Ok(())
}

/// Returns whether the route to `address` starts at that address. Connecting a UDP socket sends nothing.
fn is_local(address: SocketAddr) -> bool {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source =
        UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(address).and(socket.local_addr()));
    source.is_ok_and(|source| source.ip() == address.ip())
}
