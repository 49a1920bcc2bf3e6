//! Turns instances and leaders into what DNS records say about them. DNS has no authentication, so
//! this is also where credentials are left out.

use std::net::IpAddr;

use tenure_proto::tenure::v1::{Instance, Registration};
use tenure_recipes::election::placement::Address;
use tenure_recipes::registry::has_tag;

/// The address of an instance, a leader or a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub host: Host,
    /// Empty for a host name until it is resolved.
    pub addresses: Vec<IpAddr>,
    /// `None` if the target has only address records.
    pub port: Option<u16>,
    pub weight: u32,
    /// Strings for the TXT record.
    pub texts: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    Address(IpAddr),
    /// In lower case, without a trailing dot.
    Name(String),
}

impl Host {
    pub fn parse(text: &str) -> Host {
        match text.trim_matches(['[', ']']).parse() {
            Ok(address) => Host::Address(address),
            Err(_) => Host::Name(text.trim_end_matches('.').to_ascii_lowercase()),
        }
    }
}

impl Target {
    pub fn new(host: Host, port: u16, weight: u16, texts: Vec<String>) -> Target {
        Target { port: Some(port), weight: weight.into(), texts, ..Target::host_only(host) }
    }

    /// Returns a target that has only address records.
    pub fn host_only(host: Host) -> Target {
        let addresses = match host {
            Host::Address(address) => vec![address],
            Host::Name(_) => Vec::new(),
        };
        Target { host, addresses, port: None, weight: 1, texts: Vec::new() }
    }

    /// Returns the target for the endpoint whose name or protocol is `selector`. Falls back to the
    /// first endpoint if `selector` is absent, is `tcp` or `udp`, or is one of the instance's tags.
    /// Returns `None` if no endpoint matches.
    pub fn of_instance(instance: &Instance, selector: Option<&str>) -> Option<Target> {
        let registration = instance.registration.as_ref()?;
        let first = registration.endpoints.first();
        let endpoint = match selector {
            None => first?,
            Some(selector) => {
                let named = registration.endpoints.iter().find(|endpoint| {
                    endpoint.name.eq_ignore_ascii_case(selector)
                        || endpoint.protocol.eq_ignore_ascii_case(selector)
                });
                let accepts_first = matches!(selector, "tcp" | "udp") || has_tag(instance, selector);
                named.or(first.filter(|_| accepts_first))?
            }
        };

        let port = u16::try_from(endpoint.port).unwrap_or_default();
        let weight = u16::try_from(instance.weight).unwrap_or(u16::MAX);
        let mut texts = txt_strings(registration);
        texts.extend(instance.stale.then(|| "stale=true".to_owned()));
        Some(Target::new(Host::parse(&endpoint.host), port, weight, texts))
    }

    /// Returns the target for the [`Address`] in a published value, if it has one.
    pub fn of_address(value: &str) -> Option<Target> {
        let Address { text, host, port } = Address::parse(value)?;
        let weight = 1;
        Some(Target::new(Host::parse(host), port, weight, vec![text.to_owned()]))
    }
}

/// Returns the strings of an instance's TXT record. They have no labels, which may be secret.
fn txt_strings(registration: &Registration) -> Vec<String> {
    let attributes =
        [("id", &registration.id), ("version", &registration.version), ("zone", &registration.zone)];
    let set_attributes = attributes.into_iter().filter(|(_, value)| !value.is_empty());
    set_attributes.map(|(name, value)| format!("{name}={value}")).collect()
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::{Endpoint, Registration};

    use super::*;

    #[test]
    fn leader_value_is_reduced_to_host_and_port() {
        for (value, host, port, text) in [
            ("10.0.0.1:5432", "10.0.0.1", 5432, "10.0.0.1:5432"),
            ("postgres://me:s@cret@10.0.0.1:5432/db?password=x@y", "10.0.0.1", 5432, "10.0.0.1:5432"),
            ("https://db#token", "db", 0, "db"),
            ("[::1]:80", "::1", 80, "[::1]:80"),
            ("2001:db8::7", "2001:db8::7", 0, "2001:db8::7"),
            ("Node-1.example.com:80", "node-1.example.com", 80, "Node-1.example.com:80"),
        ] {
            let expected = Target::new(Host::parse(host), port, 1, vec![text.to_owned()]);
            assert_eq!(Target::of_address(value), Some(expected), "{value}");
        }

        for invalid in
            ["", "{\"a\": 1}", "a b", "a:b", "me:pass:word", "pg://me:12/34@db", "pg://me:a@b/c@db"]
        {
            assert_eq!(Target::of_address(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn endpoints_are_chosen_by_name_protocol_or_tag() {
        let endpoint = |name: &str, protocol: &str, port| Endpoint {
            name: name.to_owned(),
            protocol: protocol.to_owned(),
            host: "10.0.0.1".to_owned(),
            port,
        };
        let registration = Registration {
            endpoints: vec![endpoint("web", "http", 80), endpoint("Metrics", "http", 9100)],
            labels: [("canary".to_owned(), "true".to_owned())].into(),
            ..Registration::default()
        };
        let instance = Instance { registration: Some(registration), ..Instance::default() };
        let port = |selector| Target::of_instance(&instance, selector).and_then(|target| target.port);

        assert_eq!([None, Some("tcp"), Some("http"), Some("canary")].map(port), [Some(80); 4]);
        assert_eq!(port(Some("metrics")), Some(9100));
        assert_eq!(port(Some("grpc")), None);
    }
}
