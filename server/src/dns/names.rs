//! Parses query names. The names are Consul's, below a domain that the operator chooses:
//!
//! | name                       | meaning                                                          |
//! |----------------------------|------------------------------------------------------------------|
//! | `web.service.DOMAIN`       | the instances of the service `web` that receive traffic          |
//! | `TAG.web.service.DOMAIN`   | those with this label, version or zone                           |
//! | `_web._TAG.service.DOMAIN` | the same for SRV queries; an endpoint's name or protocol too     |
//! | `main.db.leader.DOMAIN`    | the leader of the election `db/main`                             |
//! | `0a000007.addr.DOMAIN`     | an address, as the target of SRV records                         |
//! | `ns.DOMAIN`                | the members                                                      |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The object that a name stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The domain itself.
    Domain,
    Members,
    /// The first of these services that exists.
    Service(Vec<Selection>),
    /// The leader of this election.
    Leader(String),
    Address(IpAddr),
    Unknown,
}

/// Instances of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub service: String,
    /// A label, version or zone.
    pub tag: Option<String>,
    /// Name or protocol of an endpoint, or else a tag.
    pub endpoint: Option<String>,
}

/// Parses a query name. Returns `None` if it is outside `domain`. Both arguments must be lowercase.
pub fn parse(labels: &[String], domain: &[String]) -> Option<Subject> {
    let labels: Vec<&str> = labels.strip_suffix(domain)?.iter().map(String::as_str).collect();
    Some(match &labels[..] {
        [] => Subject::Domain,
        ["ns"] => Subject::Members,
        [digits, "addr"] => parse_address(digits).map_or(Subject::Unknown, Subject::Address),
        [name @ .., "leader"] if !name.is_empty() => Subject::Leader(to_path(name)),
        [service, endpoint, "service"] | [service, endpoint]
            if service.starts_with('_') && endpoint.starts_with('_') =>
        {
            let endpoint = Some(endpoint[1..].to_owned());
            Subject::Service(vec![Selection { service: service[1..].to_owned(), tag: None, endpoint }])
        }
        [name @ .., "service"] if !name.is_empty() => Subject::Service(parse_selections(name)),
        _ => Subject::Unknown,
    })
}

/// Lists the possible interpretations of a service name, in lookup order. For example, `a.b` may
/// mean the service `a.b`, the service `b/a`, or the instances of `b` that have the tag `a`.
fn parse_selections(labels: &[&str]) -> Vec<Selection> {
    let mut candidates = Vec::new();
    for (tag, name) in [(None, labels), (Some(labels[0]), &labels[1..])] {
        let tag = tag.map(str::to_owned);
        if !name.is_empty() {
            candidates.push(Selection { service: name.join("."), tag: tag.clone(), endpoint: None });
        }
        if name.len() > 1 {
            candidates.push(Selection { service: to_path(name), tag, endpoint: None });
        }
    }
    candidates
}

/// Joins labels with `/` in reverse order: `main.db` becomes `db/main`.
fn to_path(labels: &[&str]) -> String {
    labels.iter().rev().copied().collect::<Vec<_>>().join("/")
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
    match digits.len() {
        8 => u32::from_str_radix(digits, 16).ok().map(|bits| Ipv4Addr::from(bits).into()),
        32 => u128::from_str_radix(digits, 16).ok().map(|bits| Ipv6Addr::from(bits).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn parse_name(name: &str) -> Option<Subject> {
        let labels =
            |name: &str| name.split('.').filter(|label| !label.is_empty()).map(str::to_owned).collect();
        let name: Vec<String> = labels(name);
        let domain: Vec<String> = labels("tenure");
        parse(&name, &domain)
    }

    /// Returns the selections that a name parses to, each as `service|tag|endpoint`.
    fn services(name: &str) -> Vec<String> {
        let Some(Subject::Service(candidates)) = parse_name(name) else {
            panic!("{name} is not a service name")
        };
        let text = |selection: &Selection| {
            [Some(selection.service.as_str()), selection.tag.as_deref(), selection.endpoint.as_deref()]
                .map(Option::unwrap_or_default)
                .join("|")
        };
        candidates.iter().map(text).collect()
    }

    #[test]
    fn names_follow_consul_conventions() {
        assert_eq!(services("web.service.tenure"), ["web||"]);
        assert_eq!(services("canary.web.service.tenure"), ["canary.web||", "web/canary||", "web|canary|"]);
        assert_eq!(services("_web._metrics.service.tenure"), ["web||metrics"]);
        assert_eq!(services("_web._tcp.tenure"), ["web||tcp"]);
        assert_eq!(parse_name("main.db.leader.tenure"), Some(Subject::Leader("db/main".to_owned())));
        assert_eq!(parse_name("tenure"), Some(Subject::Domain));
        assert_eq!(parse_name("ns.tenure"), Some(Subject::Members));

        for unknown in
            ["web.tenure", "service.tenure", "leader.tenure", "zz.addr.tenure", "0a0000zz.addr.tenure"]
        {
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
