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

    /// Returns whether a `Host` header is safe from DNS rebinding, by which a foreign page reaches
    /// this member under a name of its own. A browser never omits the header.
    pub fn is_trusted_host(&self, authority: &str) -> bool {
        let Hosts::Listed(names) = &self.hosts else { return true };
        let host = host_name(authority);
        matches!(host.as_str(), "" | "localhost")
            || host.parse::<IpAddr>().is_ok()
            || names.iter().chain(&self.advertised_hosts).any(|name| name.trim_end_matches('.') == host)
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

/// Host names that requests may be addressed to, besides the member's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hosts {
    Any,
    /// Names without ports in lower case.
    Listed(Vec<String>),
}

/// Returns the host of `HOST[:PORT]` in lower case, without brackets or a final dot.
fn host_name(authority: &str) -> String {
    let host = match authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
    };
    host.trim_end_matches('.').to_ascii_lowercase()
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

/// Parses `--host-whitelist`.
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
            _ => hosts.push(host_name(host)),
        }
    }

    Ok(Hosts::Listed(hosts))
}

/// Splits a comma-separated list into trimmed, non-empty items.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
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
}
