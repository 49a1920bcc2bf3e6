//! Turns the addresses of a flag into those that are bound, in the order of binding.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use tenure_data::urls::Scheme;

use crate::config::{ListenAddress, ListenUrl};
use crate::transport::tls::Schemes;

/// Returns the addresses to bind for these URLs. An address that is listed with and without TLS is
/// bound once; the first byte of each connection selects the scheme.
///
/// The result is sorted in descending order. `0.0.0.0` also listens on IPv6 if it can, so it must
/// be bound after any specific IPv6 address with the same port.
pub fn addresses(urls: &[ListenUrl]) -> Vec<(&ListenAddress, Schemes)> {
    let mut addresses = BTreeMap::new();
    for url in urls {
        // If both wildcards are listed with one port, `[::]` shares the socket of `0.0.0.0`.
        let covers_url = |other: &&ListenUrl| match (other.tcp_address(), url.tcp_address()) {
            (Some(other), Some(address)) => covers(other, address),
            _ => false,
        };
        let bound_url = urls.iter().find(covers_url).unwrap_or(url);

        let schemes = addresses.entry(bound_url.address()).or_insert(Schemes { plain: false, tls: false });
        match url.url().scheme() {
            Scheme::Http | Scheme::Unix => schemes.plain = true,
            Scheme::Https | Scheme::Unixs => schemes.tls = true,
        }
    }
    addresses.into_iter().rev().collect()
}

/// Returns the socket addresses to bind, in descending order so that `0.0.0.0` comes last. Omits
/// `[::]` if `0.0.0.0` is listed with the same port.
pub fn socket_addresses(listed: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut addresses = listed.to_vec();
    addresses.retain(|address| !listed.iter().any(|other| covers(*other, *address)));
    addresses.sort_unstable_by(|a, b| b.cmp(a));
    addresses
}

/// Returns whether these are `0.0.0.0` and `[::]` with the same port, which share one socket.
fn covers(v4: SocketAddr, v6: SocketAddr) -> bool {
    v4.is_ipv4() && v4.ip().is_unspecified() && v6 == SocketAddr::from((Ipv6Addr::UNSPECIFIED, v4.port()))
}
