//! Finds the address to advertise for an instance without `--host`. A hostname would not do: DNS can
//! return it only as a CNAME, which many clients cannot resolve.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tenure_client::Client;
use tenure_health::strip_brackets;
use tonic::codegen::http::Uri;

use crate::labels;
use crate::output::warn;

/// Time limit for each step of the search.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the route is looked up again.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const DEFAULT_PORT: u16 = 2379;

/// This machine's address.
pub struct Address {
    pub host: String,
    /// The destination of the route from which `host` was taken; `None` for a fallback.
    peer: Option<SocketAddr>,
}

impl Address {
    fn towards(peer: SocketAddr) -> Option<Address> {
        Some(Address { host: route_to(peer)?.to_string(), peer: Some(peer) })
    }

    pub fn is_fallback(&self) -> bool {
        self.peer.is_none()
    }
}

/// Waits until the route has another source than `current`, as after a new DHCP lease. While there
/// is no route, the address stays. Cancel-safe.
pub async fn next(current: Option<&Address>) -> Address {
    let Some(Address { host, peer: Some(peer) }) = current else { return std::future::pending().await };
    loop {
        match Address::towards(*peer) {
            Some(address) if address.host != *host => return address,
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the first of: this machine's address on the route to an endpoint, the same for the
/// members' advertised URLs, and an address of its hostname. Loopback is the last resort, whose warning
/// names `flag`.
pub async fn detect(client: &Client, flag: &str) -> Address {
    if let Some(address) = route_to_any(client.endpoints()).await {
        return address;
    }

    // The endpoints are on this machine, but the members may know each other by real addresses.
    let members = tokio::time::timeout(STEP_TIMEOUT, client.members().list()).await;
    let members = members.ok().and_then(Result::ok);
    let urls = members.iter().flatten().flat_map(|member| member.client_urls.iter().chain(&member.peer_urls));
    if let Some(address) = route_to_any(urls.map(String::as_str).collect()).await {
        return address;
    }

    let hostname = labels::hostname();
    let host = match resolve(&hostname).await.first() {
        // The route to an address of this machine starts there for as long as the machine has it.
        Some(&address) => match Address::towards(SocketAddr::new(address, DEFAULT_PORT)) {
            Some(own) if own.host == address.to_string() => return own,
            _ => address.to_string(),
        },
        // Without the member list, the cluster is not known to be on loopback.
        None if members.is_none() => hostname,
        None => {
            warn(&format!(
                "advertising 127.0.0.1, because the cluster is on loopback; pass {flag} to advertise an \
                 address that other machines can reach",
            ));
            Ipv4Addr::LOCALHOST.to_string()
        }
    };
    Address { host, peer: None }
}

/// Returns the local address of the route to the first URL that leads off loopback.
async fn route_to_any(urls: Vec<&str>) -> Option<Address> {
    for url in urls.into_iter().filter_map(|url| url.parse::<Uri>().ok()) {
        let port = url.port_u16().unwrap_or(DEFAULT_PORT);
        let addresses = resolve(strip_brackets(url.host().unwrap_or_default())).await;
        if let Some(local) = addresses.into_iter().find_map(|ip| Address::towards(SocketAddr::new(ip, port)))
        {
            return Some(local);
        }
    }
    None
}

/// Asks the kernel for the source address towards `peer`. Connecting a UDP socket sends nothing.
fn route_to(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(is_advertisable)
}

/// Returns the addresses of a host that other machines can use, IPv4 first.
async fn resolve(host: &str) -> Vec<IpAddr> {
    let resolved = tokio::time::timeout(STEP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    let resolved = resolved.ok().and_then(Result::ok).into_iter().flatten();
    let mut addresses: Vec<IpAddr> = resolved.map(|address| address.ip()).filter(is_advertisable).collect();
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses
}

fn is_advertisable(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified()
}
