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

/// Returns the first of: this machine's address on the route to an endpoint, the same for the
/// members' advertised URLs, and an address of its hostname. Loopback is the last resort.
pub async fn detect(client: &Client) -> String {
    if let Some(address) = route_to_any(client.endpoints()).await {
        return address.to_string();
    }

    // The endpoints are on this machine, but the members may know each other by real addresses.
    let members = tokio::time::timeout(STEP_TIMEOUT, client.members().list()).await;
    let members = members.ok().and_then(Result::ok);
    let urls = members.iter().flatten().flat_map(|member| member.client_urls.iter().chain(&member.peer_urls));
    if let Some(address) = route_to_any(urls.map(String::as_str).collect()).await {
        return address.to_string();
    }

    let hostname = labels::hostname();
    match resolve(&hostname).await.first() {
        Some(address) => address.to_string(),
        // Without the member list, the cluster is not known to be on loopback.
        None if members.is_none() => hostname,
        None => {
            warn(
                "advertising 127.0.0.1, because the cluster is on loopback; pass --host to advertise an \
                 address that other machines can reach",
            );
            Ipv4Addr::LOCALHOST.to_string()
        }
    }
}

/// Returns the local address of the route to the first URL that leads off loopback.
async fn route_to_any(urls: Vec<&str>) -> Option<IpAddr> {
    for url in urls.into_iter().filter_map(|url| url.parse::<Uri>().ok()) {
        let port = url.port_u16().unwrap_or(2379);
        let addresses = resolve(strip_brackets(url.host().unwrap_or_default())).await;
        if let Some(local) = addresses.into_iter().find_map(|ip| route_to(SocketAddr::new(ip, port))) {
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
