//! Settings of the DNS server.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::http::split_list;

/// The default port, which is also Consul's.
const PORT: u16 = 8600;

#[derive(Debug, Clone)]
pub struct Dns {
    /// Addresses to listen on, for UDP and TCP. An empty list disables the DNS server.
    pub listen: Vec<SocketAddr>,
    /// The labels of the domain, in lower case.
    pub domain: Vec<String>,
    /// The label that may precede the domain, as Consul's datacenter does.
    pub datacenter: String,
    pub names: Names,
    /// The key prefix of Patroni's clusters, with a slash at both ends.
    pub patroni: Option<String>,
    /// Time without a leader after which queries fail, if one was chosen. Zero means never.
    pub max_stale: Option<Duration>,
}

/// The services, elections and Patroni scopes that are exposed over DNS, which has no
/// authentication.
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
        self.prefixes(auth_enabled).iter().any(|prefix| name.starts_with(prefix))
    }

    /// Returns the prefixes of the exposed names.
    pub fn prefixes(&self, auth_enabled: bool) -> &[String] {
        static ALL: [String; 1] = [String::new()];
        match self {
            Names::AllUnlessAuthEnabled if auth_enabled => &[],
            Names::AllUnlessAuthEnabled => &ALL,
            Names::StartingWith(prefixes) => prefixes,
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
    const DOMAIN_BYTES_MAX: usize = 128;

    let labels: Vec<String> = text.trim_matches('.').split('.').map(str::to_ascii_lowercase).collect();
    if labels.iter().all(|label| is_label(label)) && text.len() <= DOMAIN_BYTES_MAX {
        Ok(Domain(labels))
    } else {
        Err(format!("invalid domain {text:?}; expected a DNS name such as tenure or services.example.com"))
    }
}

/// Parses a datacenter into a lower-case label.
pub(super) fn parse_datacenter(text: &str) -> Result<String, String> {
    const RESERVED: [&str; 5] = ["service", "leader", "addr", "ns", "dc"];
    let label = text.to_ascii_lowercase();

    // Consul allows underscores. A leading one would be ambiguous in SRV names.
    if !is_label(&label.replace('_', "-")) || label.starts_with('_') {
        return Err(format!("invalid datacenter {text:?}; expected one DNS label, such as dc1"));
    }
    if RESERVED.contains(&label.as_str()) {
        return Err(format!(
            "the datacenter cannot be {text:?}, because DNS names use that label; choose another"
        ));
    }
    Ok(label)
}

fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Parses Patroni's `namespace` into a key prefix. Like Patroni, adds and merges slashes.
pub(super) fn parse_namespace(text: &str) -> Result<String, String> {
    let segments = text.split('/').filter(|segment| !segment.is_empty());
    let prefix = segments.fold("/".to_owned(), |prefix, segment| format!("{prefix}{segment}/"));

    // Keys under `/_tenure/` are reserved for the server's own services.
    if text.is_empty() || prefix.starts_with("/_tenure/") {
        return Err(format!(
            "invalid namespace {text:?}; expected `namespace` from patroni.yml, by default /service"
        ));
    }
    Ok(prefix)
}

#[derive(Clone, Debug)]
pub(super) struct Prefixes(pub Vec<String>);

/// Parses a comma-separated list of name prefixes, each with an optional trailing `*`.
pub(super) fn parse_prefixes(text: &str) -> Result<Prefixes, String> {
    Ok(Prefixes(split_list(text).map(|prefix| prefix.trim_end_matches('*').to_owned()).collect()))
}

pub(super) fn parse_names(text: &str) -> Result<Names, String> {
    let Prefixes(prefixes) = parse_prefixes(text)?;
    Ok(if prefixes.is_empty() { Names::AllUnlessAuthEnabled } else { Names::StartingWith(prefixes) })
}

#[cfg(test)]
mod tests {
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
    fn datacenter_is_one_unreserved_label() {
        assert_eq!(parse_datacenter("EU_West-1").unwrap(), "eu_west-1");
        for invalid in ["", "a.b", "_a", "Service"] {
            assert!(parse_datacenter(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn patroni_namespace_is_normalized() {
        for text in ["service", "/service", "//service/"] {
            assert_eq!(parse_namespace(text).unwrap(), "/service/");
        }
        assert_eq!(parse_namespace("/").unwrap(), "/");
        assert!(parse_namespace("").is_err() && parse_namespace("/_tenure/lock").is_err());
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
