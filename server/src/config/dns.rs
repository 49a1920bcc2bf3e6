//! Settings of the DNS server.

use std::net::{IpAddr, SocketAddr};

use super::http::split_list;

/// The default port, which is also Consul's.
const PORT: u16 = 8600;

#[derive(Debug, Clone)]
pub struct Dns {
    /// Addresses to listen on, for UDP and TCP. An empty list disables the DNS server.
    pub listen: Vec<SocketAddr>,
    /// The labels of the domain, in lower case.
    pub domain: Vec<String>,
    pub names: Names,
}

/// The services and elections that are exposed over DNS, which has no authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Names {
    /// All while authentication is disabled, and none otherwise.
    AllUnlessAuthEnabled,
    /// Those whose names start with one of these.
    StartingWith(Vec<String>),
}

impl Names {
    /// Returns whether the service or election `name` may be resolved over DNS.
    pub fn exposes(&self, name: &str, auth_enabled: bool) -> bool {
        match self {
            Names::AllUnlessAuthEnabled => !auth_enabled,
            Names::StartingWith(prefixes) => prefixes.iter().any(|prefix| name.starts_with(prefix)),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Addresses(pub Vec<SocketAddr>);

#[derive(Debug, Clone)]
pub(super) struct Domain(pub Vec<String>);

/// Parses a comma-separated list of `IP[:PORT]`.
pub(super) fn parse_addresses(text: &str) -> Result<Addresses, String> {
    let parse_address = |text: &str| {
        let with_default_port =
            text.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| SocketAddr::new(ip, PORT));
        text.parse()
            .or(with_default_port)
            .map_err(|_| format!("invalid address {text:?}; expected IP[:PORT], such as 127.0.0.1:{PORT}"))
    };
    split_list(text).map(parse_address).collect::<Result<_, _>>().map(Addresses)
}

/// Parses a domain of at most 128 bytes into lower-case labels.
pub(super) fn parse_domain(text: &str) -> Result<Domain, String> {
    let labels: Vec<String> = text.trim_matches('.').split('.').map(str::to_ascii_lowercase).collect();
    let is_valid = |label: &String| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };

    if labels.iter().all(is_valid) && text.len() <= 128 {
        Ok(Domain(labels))
    } else {
        Err(format!("invalid domain {text:?}; expected a DNS name such as tenure or services.example.com"))
    }
}

/// Parses a comma-separated list of name prefixes, each with an optional trailing `*`.
pub(super) fn parse_names(text: &str) -> Result<Names, String> {
    let prefixes: Vec<String> =
        split_list(text).map(|prefix| prefix.trim_end_matches('*').to_owned()).collect();
    Ok(if prefixes.is_empty() { Names::AllUnlessAuthEnabled } else { Names::StartingWith(prefixes) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn dns_addresses_and_domains_parse() {
        let listed = parse_addresses("127.0.0.1, [::1], 10.0.0.1:53").unwrap().0;
        assert_eq!(listed, ["127.0.0.1:8600", "[::1]:8600", "10.0.0.1:53"].map(|text| text.parse().unwrap()));
        assert!(parse_addresses("localhost").is_err());

        assert_eq!(parse_domain("Services.Example.com.").unwrap().0, ["services", "example", "com"]);
        assert!(parse_domain("").is_err() && parse_domain("a..b").is_err() && parse_domain("a b").is_err());
    }

    #[test]
    fn authentication_hides_unlisted_names() {
        let all = parse_names("").unwrap();
        assert!(all.exposes("web", false) && !all.exposes("web", true));

        let restricted = parse_names("web, public/*").unwrap();
        assert!(
            restricted.exposes("web-2", true)
                && restricted.exposes("public/db", true)
                && !restricted.exposes("billing", false)
        );
        assert!(parse_names("*").unwrap().exposes("billing", true));
    }
}
