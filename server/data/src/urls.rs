//! URLs of members. They keep the text that etcd would print, because member IDs are hashes of it.
//! A general URL type would normalize it, for example drop `:80` and convert the host to lower
//! case. No host name is resolved here.

use std::fmt;
use std::net::IpAddr;

/// The reason why a text is not a URL. Each variant holds that text.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("URL scheme must be http or https: {0}")]
    Scheme(String),
    #[error("URL must contain a socket path such as unix:///run/tenure.sock: {0}")]
    SocketPath(String),
    #[error("URL must not contain {1}: {0}")]
    ExtraPart(String, &'static str),
    #[error("URL address does not have the form \"host:port\": {0}")]
    Address(String),
    #[error("unexpected empty host ({0})")]
    EmptyHost(String),
    #[error("a peer URL must use http:// or https://, because other members cannot reach a Unix socket: {0}")]
    UnixPeer(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    Http,
    Https,
    /// A Unix socket in the file system.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

/// The address of a member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    scheme: Scheme,
    host: String,
    port: u16,
}

impl Url {
    /// Parses an advertised URL: `http(s)://host:port` or `unix(s)://path`.
    pub fn parse_advertised(text: &str) -> Result<Url, Error> {
        let text = text.trim();
        let (scheme, address) = split_scheme(text)?;

        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            // As in etcd, everything after `://` is the socket path, which may be relative.
            if address.is_empty() || address.contains(['?', '#', '\0']) {
                return Err(Error::SocketPath(text.into()));
            }
            return Ok(Url { text: text.to_owned(), scheme, host: address.to_owned(), port: 0 });
        }

        if let Some(index) = address.find(['/', '?', '#', '@']) {
            let part = if address[index..].starts_with('/') { "a path" } else { "a user, query or fragment" };
            return Err(Error::ExtraPart(text.into(), part));
        }
        let (host, port) = split_host_port(address).ok_or_else(|| Error::Address(text.into()))?;
        if host.is_empty() {
            return Err(Error::EmptyHost(text.into()));
        }
        Ok(Url { text: text.to_owned(), scheme, host: host.to_owned(), port })
    }

    /// Parses a peer URL, which must be HTTP or HTTPS.
    pub fn parse_peer(text: &str) -> Result<Url, Error> {
        let url = Url::parse_advertised(text)?;
        match url.scheme {
            Scheme::Http | Scheme::Https => Ok(url),
            Scheme::Unix | Scheme::Unixs => Err(Error::UnixPeer(url.text)),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns a host name or an IP address, IPv6 without brackets. For a Unix socket, returns the
    /// path of its file.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns whether the host is the unspecified address (`0.0.0.0` or `::`), which other
    /// machines cannot connect to.
    pub fn is_unspecified(&self) -> bool {
        self.host.parse().is_ok_and(|address: IpAddr| address.is_unspecified())
    }

    /// Returns whether both URLs have the same scheme, host and port. Host names are not resolved,
    /// but `localhost` equals `127.0.0.1`.
    pub fn same_address(&self, other: &Url) -> bool {
        self.scheme == other.scheme && self.same_socket(other)
    }

    fn same_socket(&self, other: &Url) -> bool {
        self.port == other.port && self.canonical_host().eq_ignore_ascii_case(other.canonical_host())
    }

    fn canonical_host(&self) -> &str {
        if self.host == "localhost" { "127.0.0.1" } else { &self.host }
    }
}

/// The peer URLs of one member. Two are equal if they have the same addresses, in any order.
#[derive(Clone, Debug)]
pub struct Address(pub Vec<Url>);

impl Address {
    /// Parses stored peer URLs, and omits invalid ones.
    pub fn parse(urls: &[impl AsRef<str>]) -> Address {
        Address(urls.iter().filter_map(|url| Url::parse_peer(url.as_ref()).ok()).collect())
    }

    pub fn to_strings(&self) -> Vec<String> {
        self.0.iter().map(Url::to_string).collect()
    }

    /// Returns whether both have a host and port in common, with or without TLS.
    pub fn overlaps(&self, other: &Address) -> bool {
        self.0.iter().any(|url| other.0.iter().any(|other| other.same_socket(url)))
    }

    /// Returns whether only the member's own host can connect to these URLs.
    pub fn is_loopback(&self) -> bool {
        self.0.iter().all(|url| url.canonical_host().parse().is_ok_and(|host: IpAddr| host.is_loopback()))
    }

    /// Orders addresses in a way on which all members agree, however they spell them.
    pub fn precedes(&self, other: &Address) -> bool {
        let lowest = |address: &Address| {
            address.0.iter().map(|url| (url.canonical_host().to_ascii_lowercase(), url.port)).min()
        };
        lowest(self) < lowest(other)
    }

    /// Lists addresses for a message.
    pub fn join(addresses: &[Address]) -> String {
        addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(", ")
    }
}

impl PartialEq for Address {
    fn eq(&self, other: &Address) -> bool {
        let is_subset =
            |some: &[Url], all: &[Url]| some.iter().all(|url| all.iter().any(|a| a.same_address(url)));
        is_subset(&self.0, &other.0) && is_subset(&other.0, &self.0)
    }
}

impl Eq for Address {}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_strings().join(","))
    }
}

impl AsRef<str> for Url {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses comma-separated peer URLs.
pub fn parse_peer_urls(text: &str) -> Result<Vec<Url>, String> {
    parse_list(text, Url::parse_peer)
}

/// Parses comma-separated URLs. Returns them sorted and without duplicates, like etcd.
pub fn parse_list<U: Ord, E: fmt::Display>(
    text: &str,
    parse: fn(&str) -> Result<U, E>,
) -> Result<Vec<U>, String> {
    const EXAMPLE: &str = "expected a URL such as http://10.0.0.1:2379";
    if text.trim().is_empty() {
        return Err(format!("no URL given; {EXAMPLE}"));
    }

    let urls = text.split(',').map(parse).collect::<Result<Vec<_>, _>>();
    let mut urls = urls.map_err(|reason| format!("{reason}; {EXAMPLE}"))?;
    urls.sort();
    urls.dedup();
    Ok(urls)
}

fn split_scheme(text: &str) -> Result<(Scheme, &str), Error> {
    let unknown = || Error::Scheme(text.into());
    let (scheme, address) = text.split_once("://").ok_or_else(unknown)?;
    match scheme.to_ascii_lowercase().as_str() {
        "http" => Ok((Scheme::Http, address)),
        "https" => Ok((Scheme::Https, address)),
        "unix" => Ok((Scheme::Unix, address)),
        "unixs" => Ok((Scheme::Unixs, address)),
        _ => Err(unknown()),
    }
}

/// Splits `host:port` or `[ipv6]:port`. Returns `None` for any other form.
fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    // `parse` alone would accept a leading `+`.
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let port = port.parse().ok()?;

    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let is_valid = !host.contains(|c: char| c.is_whitespace() || c.is_control() || c == '[' || c == ']');
    is_valid.then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_keeps_its_original_text() {
        for text in
            ["http://127.0.0.1:2379", "http://EXAMPLE.com:80", "https://[::1]:443", "http://node-1.x:0"]
        {
            assert_eq!(Url::parse_advertised(text).unwrap().to_string(), text);
        }

        let url = Url::parse_advertised(" http://[fe80::1]:2380 ").unwrap();
        assert_eq!((url.as_str(), url.host(), url.port()), ("http://[fe80::1]:2380", "fe80::1", 2380));
        assert_eq!(url.scheme(), Scheme::Http);
        assert_eq!(Url::parse_advertised("unixs:///run/a").unwrap().scheme(), Scheme::Unixs);
    }

    #[test]
    fn url_errors_match_etcd() {
        let cases = [
            ("localhost:2379", "URL scheme must be http or https: localhost:2379"),
            ("ftp://localhost:2379", "URL scheme must be http or https: ftp://localhost:2379"),
            ("http://localhost", "URL address does not have the form \"host:port\": http://localhost"),
            ("http://localhost:x", "URL address does not have the form \"host:port\": http://localhost:x"),
            (
                "http://localhost:70000",
                "URL address does not have the form \"host:port\": http://localhost:70000",
            ),
            ("http://::1:2379", "URL address does not have the form \"host:port\": http://::1:2379"),
            ("http://localhost:2379/", "URL must not contain a path: http://localhost:2379/"),
            ("http://u@localhost:1", "URL must not contain a user, query or fragment: http://u@localhost:1"),
            ("http://:2379", "unexpected empty host (http://:2379)"),
            ("unix://", "URL must contain a socket path such as unix:///run/tenure.sock: unix://"),
        ];

        for (text, expected) in cases {
            assert_eq!(Url::parse_advertised(text).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn url_lists_are_sorted_and_deduplicated() {
        let urls = parse_peer_urls("http://b:1, http://a:1,http://b:1").unwrap();
        assert_eq!(urls.iter().map(Url::as_str).collect::<Vec<_>>(), ["http://a:1", "http://b:1"]);
        assert!(parse_peer_urls("").unwrap_err().contains("no URL given"));
        assert!(parse_peer_urls("http://a:1,").is_err());
    }

    #[test]
    fn same_address_ignores_case_and_localhost_alias() {
        let same = |a: &str, b: &str| Url::parse_peer(a).unwrap().same_address(&Url::parse_peer(b).unwrap());
        assert!(same("http://localhost:1", "http://127.0.0.1:1"));
        assert!(same("http://Node:1", "http://node:1"));
        assert!(!same("http://a:1", "http://a:2"));
        assert!(Url::parse_peer("http://0.0.0.0:1").unwrap().is_unspecified());
        assert!(!Url::parse_peer("http://localhost:1").unwrap().is_unspecified());
    }
}
