//! Addresses that the members may connect to for health checks.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use super::http::split_list;

/// Networks in which members check remote instances. Users who may register an instance choose its
/// address, so it must not lead to services that trust this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckNetworks {
    /// All except loopback, link-local and multicast addresses.
    Routed,
    /// These only.
    Listed(Vec<IpNet>),
}

impl CheckNetworks {
    /// Returns whether health checks may connect to `address`.
    pub fn allows(&self, address: IpAddr) -> bool {
        // An IPv4-mapped IPv6 address is checked as the IPv4 address that it reaches.
        let address = address.to_canonical();
        match self {
            CheckNetworks::Routed => is_routed(address),
            CheckNetworks::Listed(networks) => networks.iter().any(|network| network.contains(&address)),
        }
    }
}

/// Returns whether `address` is a routable unicast address, which excludes loopback and link-local.
fn is_routed(address: IpAddr) -> bool {
    let is_special = match address {
        // 0.0.0.0/8 means "this network", and is not a valid destination.
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast() || v4.octets()[0] == 0,
        IpAddr::V6(v6) => v6.is_unicast_link_local() || embeds_v4(v6),
    };
    !is_special && !address.is_loopback() && !address.is_multicast() && !address.is_unspecified()
}

/// Returns whether `address` embeds an IPv4 address and may therefore be translated to IPv4.
fn embeds_v4(address: Ipv6Addr) -> bool {
    // The prefixes of NAT64, 6to4 and IPv4-compatible addresses.
    matches!(address.segments(), [0x64, 0xff9b, ..] | [0x2002, ..] | [0, 0, 0, 0, 0, 0, ..])
}

/// Parses `--check-networks`. An empty list selects the default.
pub(super) fn parse_networks(text: &str) -> Result<CheckNetworks, String> {
    let parse_network = |text: &str| {
        let single_host = text.parse::<IpAddr>().map(IpNet::from);
        text.parse::<IpNet>().or(single_host).map_err(|_| {
            format!("invalid network {text:?}; expected a CIDR block such as 10.0.0.0/8, or an IP address")
        })
    };

    let listed: Vec<IpNet> = split_list(text).map(parse_network).collect::<Result<_, _>>()?;
    Ok(if listed.is_empty() { CheckNetworks::Routed } else { CheckNetworks::Listed(listed) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn include(networks: &CheckNetworks, address: &str) -> bool {
        networks.allows(address.parse().unwrap())
    }

    #[test]
    fn loopback_and_link_local_require_explicit_listing() {
        let routed = parse_networks("").unwrap();
        for address in ["10.0.0.9", "192.168.1.1", "203.0.113.7", "2001:db8::1", "fd00::1"] {
            assert!(include(&routed, address), "{address}");
        }

        for address in [
            "127.0.0.1",
            "127.8.9.1",
            "0.0.0.0",
            "0.1.2.3",
            "169.254.169.254",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "fe80::1",
            "ff02::1",
            "::ffff:127.0.0.1",
            "::7f00:1",
            "64:ff9b::7f00:1",
            "2002:7f00:1::",
        ] {
            assert!(!include(&routed, address), "{address}");
        }

        let listed = parse_networks("127.0.0.1, 10.1.0.0/16").unwrap();
        assert!(include(&listed, "127.0.0.1") && include(&listed, "::ffff:10.1.2.3"));
        assert!(!include(&listed, "127.0.0.2") && !include(&listed, "10.2.0.1") && !include(&listed, "::1"));
        assert!(parse_networks("localhost").is_err() && parse_networks("10.0.0.0/33").is_err());
    }
}
