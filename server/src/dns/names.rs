//! Parses query names. The names are Consul's, below a domain that the operator chooses:
//!
//! | name                       | meaning                                                          |
//! |----------------------------|------------------------------------------------------------------|
//! | `web.service.DOMAIN`       | the instances of the service `web` that receive traffic          |
//! | `TAG.web.service.DOMAIN`   | those with this label, version or zone                           |
//! | `_web._TAG.service.DOMAIN` | the same for SRV queries; an endpoint's name or protocol too     |
//! | `_web._TAG.backend.DOMAIN` | the same, but the name exists only while it has instances        |
//! | `main.db.leader.DOMAIN`    | the leader of the election `db/main`                             |
//! | `0a000007.addr.DOMAIN`     | an address, as the target of SRV records                         |
//! | `ns.DOMAIN`                | the members                                                      |
//!
//! The datacenter may precede the domain, as `dc1.DOMAIN` or `dc1.dc.DOMAIN`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::config;

/// The object that a name stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The domain itself.
    Domain,
    Members,
    Service {
        /// The labels of the service, possibly after those of a tag. Never empty.
        labels: Vec<String>,
        /// Name or protocol of an endpoint, or else a tag.
        endpoint: Option<String>,
    },
    /// A service that gets NXDOMAIN instead of an empty response, which HAProxy cannot tell from
    /// SERVFAIL.
    Backend {
        labels: Vec<String>,
        endpoint: Option<String>,
    },
    /// The leader of the election with these labels.
    Leader(Vec<String>),
    Address(IpAddr),
    /// A name without records that has names below it. NXDOMAIN would deny those too (RFC 8020).
    Intermediate,
    Unknown,
}

/// Parses the lower-case labels of a query name. Returns `None` if it is outside the domain.
pub fn parse(labels: &[String], settings: &config::Dns) -> Option<Subject> {
    let labels: Vec<&str> = labels.strip_suffix(&settings.domain[..])?.iter().map(String::as_str).collect();
    Some(match &labels[..] {
        [] => Subject::Domain,
        ["ns"] => Subject::Members,
        ["dc"] => Subject::Intermediate,
        // The name of this server's datacenter is optional.
        [rest @ .., datacenter, "dc"] | [rest @ .., datacenter] if *datacenter == settings.datacenter => {
            parse_relative(rest)
        }
        rest => parse_relative(rest),
    })
}

/// Parses the labels that precede the datacenter or the domain.
fn parse_relative(labels: &[&str]) -> Subject {
    let to_owned = |labels: &[&str]| labels.iter().map(|label| (*label).to_owned()).collect();
    match labels {
        [] | ["service" | "leader" | "addr"] => Subject::Intermediate,
        [endpoint] if endpoint.starts_with('_') => Subject::Intermediate,
        [digits, "addr"] => parse_address(digits).map_or(Subject::Unknown, Subject::Address),
        [name @ .., "leader"] => Subject::Leader(to_owned(name)),
        [name @ .., "backend"] if name.last().is_none_or(|label| label.starts_with('_')) => {
            match parse_relative(name) {
                Subject::Service { labels, endpoint } => Subject::Backend { labels, endpoint },
                _ => Subject::Intermediate,
            }
        }
        // An SRV name of the form `_service._endpoint` (RFC 2782).
        [first, parents @ .., endpoint, "service"] | [first, parents @ .., endpoint]
            if first.starts_with('_') && endpoint.starts_with('_') =>
        {
            let service = &first[1..];
            let labels = to_owned(&[&[service], parents].concat());
            Subject::Service { labels, endpoint: Some(endpoint[1..].to_owned()) }
        }
        // The parent of a name such as `_api.shop._tcp`.
        [_, .., "_tcp", "service"] | [_, .., "_tcp"] => Subject::Intermediate,
        [name @ .., "service"] => Subject::Service { labels: to_owned(name), endpoint: None },
        _ => Subject::Unknown,
    }
}

/// Encodes an IP address as a hexadecimal label.
pub fn encode_address_label(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", u32::from(address)),
        IpAddr::V6(address) => format!("{:032x}", u128::from(address)),
    }
}

/// Parses the hexadecimal label that [`encode_address_label`] returns.
fn parse_address(digits: &str) -> Option<IpAddr> {
    // `from_str_radix` would accept a sign.
    if digits.starts_with('+') {
        return None;
    }

    match digits.len() {
        8 => u32::from_str_radix(digits, 16).ok().map(|bits| Ipv4Addr::from(bits).into()),
        32 => u128::from_str_radix(digits, 16).ok().map(|bits| Ipv6Addr::from(bits).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(name: &str) -> Vec<String> {
        name.split('.').filter(|label| !label.is_empty()).map(str::to_owned).collect()
    }

    fn parse_name(name: &str) -> Option<Subject> {
        let settings = config::Dns {
            listen: Vec::new(),
            domain: labels("tenure"),
            datacenter: "dc1".to_owned(),
            names: config::Names::AllUnlessAuthEnabled,
            patroni: None,
            max_stale: None,
        };
        parse(&labels(name), &settings)
    }

    #[test]
    fn names_follow_consul_conventions() {
        let service = |name, endpoint: Option<&str>| Subject::Service {
            labels: labels(name),
            endpoint: endpoint.map(str::to_owned),
        };
        for (name, subject) in [
            ("web.service.tenure", service("web", None)),
            ("canary.web.service.dc1.tenure", service("canary.web", None)),
            ("_web._metrics.service.dc1.dc.tenure", service("web", Some("metrics"))),
            ("_api.shop._tcp.service.tenure", service("api.shop", Some("tcp"))),
            ("_web._tcp.tenure", service("web", Some("tcp"))),
            ("main.db.leader.tenure", Subject::Leader(labels("main.db"))),
            ("_tcp.backend.tenure", Subject::Intermediate),
            ("tenure", Subject::Domain),
            ("ns.tenure", Subject::Members),
        ] {
            assert_eq!(parse_name(name), Some(subject), "{name}");
        }

        for unknown in ["web.tenure", "web.service.dc2.tenure", "zz.addr.tenure", "+a000001.addr.tenure"] {
            assert_eq!(parse_name(unknown), Some(Subject::Unknown), "{unknown}");
        }

        for foreign in ["", "example.com", "tenure.com", "xtenure"] {
            assert_eq!(parse_name(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn address_labels_round_trip() {
        for address in ["10.0.0.7", "::1", "2001:db8::7"] {
            let address: IpAddr = address.parse().unwrap();
            assert_eq!(
                parse_name(&format!("{}.addr.tenure", encode_address_label(address))),
                Some(Subject::Address(address))
            );
        }
    }
}
