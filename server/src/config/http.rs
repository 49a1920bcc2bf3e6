//! CORS origins and Host names accepted for plain HTTP. Both protect against web pages that an
//! operator has open: a page can send requests to 127.0.0.1 and to every machine that the browser
//! reaches. Browsers cannot send gRPC, so it is not checked.

use std::net::IpAddr;

use tenure_data::urls::Url;

/// Settings of the client port for plain HTTP.
#[derive(Debug, Clone)]
pub struct Http {
    /// Serve RPCs as JSON.
    pub gateway: bool,
    /// Serve etcd's v2 API.
    pub v2: bool,
    /// `None`: [`Console::Full`] if authentication is enabled, otherwise [`Console::Read`].
    pub console: Option<Console>,
    pub origins: Origins,
    pub hosts: Hosts,
    /// Hosts of `--advertise-client-urls`, in lower case.
    pub advertised_hosts: Vec<String>,
}

impl Http {
    /// Returns whether the web console is served. It needs the JSON API.
    pub fn has_console(&self) -> bool {
        self.gateway && self.console != Some(Console::Off)
    }

    /// Returns whether a request with these `Origin` and `Host` headers is allowed. Either `--cors`
    /// must permit the origin, or it must be a same-origin request to a trusted host name.
    pub fn allows_origin(&self, origin: &str, host: &str) -> bool {
        let origin = origin.to_ascii_lowercase();
        match &self.origins {
            Origins::All => true,
            Origins::Listed(listed) if listed.contains(&origin) => true,
            Origins::Listed(_) | Origins::SameOrigin => {
                let same_origin = origin
                    .split_once("://")
                    .is_some_and(|(_, origin_host)| origin_host.eq_ignore_ascii_case(host));
                same_origin && self.is_trusted_host(host)
            }
        }
    }

    /// Returns whether a `Host` header is `localhost`, an IP address or a configured name of this
    /// member. Other names are not trusted, to prevent DNS rebinding attacks.
    pub fn is_trusted_host(&self, host: &str) -> bool {
        let host = without_port(host).to_ascii_lowercase();
        let is_listed = matches!(&self.hosts, Hosts::Listed(names) if names.contains(&host));
        host == "localhost"
            || host.parse::<IpAddr>().is_ok()
            || self.advertised_hosts.contains(&host)
            || is_listed
    }
}

/// The mode of the web console.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Console {
    /// Disabled.
    Off,
    /// Read-only.
    Read,
    /// Allows changes, with the permissions of the console's user.
    Full,
}

/// Origins whose web pages may send requests and read the responses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origins {
    /// Only pages that this member itself has served.
    SameOrigin,
    All,
    /// A list of `scheme://host[:port]` in lower case.
    Listed(Vec<String>),
}

/// Host names that requests may be addressed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hosts {
    Any,
    /// Names without ports in lower case, and IPv6 addresses without brackets.
    Listed(Vec<String>),
}

impl Hosts {
    /// Returns whether a request may be addressed to `authority`, a host with or without a port.
    pub fn allows(&self, authority: &str) -> bool {
        match self {
            Hosts::Any => true,
            Hosts::Listed(names) => names.contains(&without_port(authority).to_ascii_lowercase()),
        }
    }
}

/// Returns the host of `HOST[:PORT]`, without the brackets of an IPv6 address.
fn without_port(authority: &str) -> &str {
    match authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
    }
}

/// Parses `--cors`. An empty list allows only the same origin.
pub(super) fn parse_origins(text: &str) -> Result<Origins, String> {
    let mut origins = Vec::new();
    for origin in split_list(text) {
        if origin == "*" {
            return Ok(Origins::All);
        }

        // An origin may omit the port, but the URL parser requires one, so retry with a port.
        if let Err(reason) = Url::parse_advertised(origin)
            && Url::parse_advertised(&format!("{origin}:80")).is_err()
        {
            return Err(format!("{reason}; expected an origin such as http://example.com"));
        }
        origins.push(origin.to_ascii_lowercase());
    }
    Ok(if origins.is_empty() { Origins::SameOrigin } else { Origins::Listed(origins) })
}

/// Parses `--host-whitelist`. An empty list allows any host.
pub(super) fn parse_hosts(text: &str) -> Result<Hosts, String> {
    let mut hosts = Vec::new();
    for host in split_list(text) {
        match host {
            "*" => return Ok(Hosts::Any),
            _ if host.contains(['/', ' ', '@']) => {
                return Err(format!(
                    "invalid host {host:?}; expected a name or address such as db.example.com"
                ));
            }
            _ => hosts.push(host.trim_matches(['[', ']']).to_ascii_lowercase()),
        }
    }

    Ok(if hosts.is_empty() { Hosts::Any } else { Hosts::Listed(hosts) })
}

/// Splits a comma-separated list into trimmed, non-empty items.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn origin_parser_requires_scheme_and_host() {
        for all in ["*", "http://a:1,*"] {
            assert_eq!(parse_origins(all).unwrap(), Origins::All, "{all}");
        }
        assert_eq!(parse_origins("").unwrap(), Origins::SameOrigin);

        let listed = parse_origins("https://App.example.com, http://localhost:3000").unwrap();
        let expected = ["https://app.example.com", "http://localhost:3000"].map(str::to_owned).to_vec();
        assert_eq!(listed, Origins::Listed(expected));

        for invalid in ["example.com", "ftp://a", "http://a/path", "http://"] {
            assert!(parse_origins(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn cross_origin_requests_require_a_listed_origin() {
        let http = |cors: &str, names: &str| Http {
            gateway: true,
            v2: false,
            console: None,
            origins: parse_origins(cors).unwrap(),
            hosts: parse_hosts(names).unwrap(),
            advertised_hosts: vec!["node-1.example.com".to_owned()],
        };

        let default = http("", "*");
        for host in ["127.0.0.1:2379", "localhost:2379", "[::1]:2379", "Node-1.example.com:2379", "10.0.0.1"]
        {
            assert!(default.allows_origin(&format!("http://{host}"), host), "{host}");
            assert!(!default.allows_origin("http://evil.example", host), "{host}");
            assert!(!default.allows_origin("null", host), "{host}");
        }

        // A page of another program on the same machine.
        assert!(!default.allows_origin("http://127.0.0.1:8000", "127.0.0.1:2379"));
        // The page's host name resolves to this member but is not configured as its name.
        assert!(!default.allows_origin("http://evil.example:2379", "evil.example:2379"));
        assert!(http("", "evil.example").allows_origin("http://evil.example:2379", "evil.example:2379"));

        let listed = http("https://app.example.com", "*");
        assert!(listed.allows_origin("https://App.example.com", "10.0.0.1:2379"));
        assert!(listed.allows_origin("http://10.0.0.1:2379", "10.0.0.1:2379"));
        assert!(!listed.allows_origin("http://app.example.com", "10.0.0.1:2379"));
        assert!(http("*", "*").allows_origin("http://evil.example", "10.0.0.1:2379"));
    }

    #[test]
    fn hosts_are_compared_without_ports() {
        assert_eq!(parse_hosts("").unwrap(), Hosts::Any);
        assert_eq!(parse_hosts("a,*").unwrap(), Hosts::Any);

        let listed = parse_hosts("Db.example.com,127.0.0.1,[::1]").unwrap();
        for allowed in ["db.example.com", "DB.example.com:2379", "127.0.0.1:1", "[::1]:2379", "[::1]"] {
            assert!(listed.allows(allowed), "{allowed}");
        }
        for refused in ["", "example.com", "evil.db.example.com:2379", "[::2]:1", "127.0.0.2"] {
            assert!(!listed.allows(refused), "{refused}");
        }
        assert!(parse_hosts("http://a").is_err());
    }
}
