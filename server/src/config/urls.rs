//! URLs that members listen on, and the lists of URLs that flags take.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use tenure_data::urls::{self, Scheme, Url};

/// A URL that this member listens on. Its host is an IP address or `localhost`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenUrl {
    url: Url,
    address: ListenAddress,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ListenAddress {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Tcp(address) => address.fmt(f),
            ListenAddress::Unix(path) => path.display().fmt(f),
        }
    }
}

impl ListenUrl {
    /// Parses a URL to listen on for clients, which may also be a Unix socket.
    pub fn for_clients(text: &str) -> Result<ListenUrl, String> {
        match Url::parse_advertised(text) {
            Ok(url) if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) => {
                Ok(ListenUrl { address: ListenAddress::Unix(url.host().into()), url })
            }
            _ => ListenUrl::parse(text),
        }
    }

    /// Parses a TCP listen URL, whose host must be an IP address or `localhost`.
    pub fn parse(text: &str) -> Result<ListenUrl, String> {
        let url = Url::parse_peer(text).map_err(|error| match error {
            // etcd reports an empty host differently for listen URLs.
            urls::Error::EmptyHost(url) => format!("expected IP in URL for binding ({url})"),
            error => error.to_string(),
        })?;

        // Like etcd, `localhost` is the only name that can be bound, and it means IPv4.
        let ip = match url.host() {
            "localhost" => Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            host => host.parse::<IpAddr>(),
        };
        match ip {
            Ok(ip) => Ok(ListenUrl { address: ListenAddress::Tcp(SocketAddr::new(ip, url.port())), url }),
            Err(_) => Err(format!("expected IP in URL for binding ({url})")),
        }
    }

    pub fn address(&self) -> &ListenAddress {
        &self.address
    }

    /// Returns the address to bind, or `None` for a Unix socket.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        match self.address {
            ListenAddress::Tcp(address) => Some(address),
            ListenAddress::Unix(_) => None,
        }
    }

    pub fn url(&self) -> &Url {
        &self.url
    }
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.url.fmt(f)
    }
}

/// The comma-separated URLs of one flag, sorted and without duplicates like in etcd. This is a
/// separate type because clap treats a `Vec` as a flag that may be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlList<U>(pub Vec<U>);

pub fn parse_listen_peer_urls(text: &str) -> Result<UrlList<ListenUrl>, String> {
    parse_list(text, ListenUrl::parse)
}

pub fn parse_listen_client_urls(text: &str) -> Result<UrlList<ListenUrl>, String> {
    parse_list(text, ListenUrl::for_clients)
}

pub fn parse_peer_urls(text: &str) -> Result<UrlList<Url>, String> {
    parse_list(text, Url::parse_peer)
}

pub fn parse_advertised_urls(text: &str) -> Result<UrlList<Url>, String> {
    parse_list(text, Url::parse_advertised)
}

fn parse_list<U: Ord, E: fmt::Display>(
    text: &str,
    parse: fn(&str) -> Result<U, E>,
) -> Result<UrlList<U>, String> {
    urls::parse_list(text, parse).map(UrlList)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_url_requires_an_ip_or_localhost() {
        let address = |text| ListenUrl::parse(text).map(|url| url.address().to_string());
        assert_eq!(address("http://localhost:2379").unwrap(), "127.0.0.1:2379");
        assert_eq!(address("http://0.0.0.0:1").unwrap(), "0.0.0.0:1");
        assert_eq!(address("http://[::1]:1").unwrap(), "[::1]:1");

        let expected_error = "expected IP in URL for binding (http://example.com:1)";
        assert_eq!(address("http://example.com:1").unwrap_err(), expected_error);
        assert_eq!(address("http://:1").unwrap_err(), "expected IP in URL for binding (http://:1)");
        assert_eq!(address("https://127.0.0.1:1").unwrap(), "127.0.0.1:1");
    }

    #[test]
    fn client_listen_url_accepts_unix_sockets() {
        let address = |text| ListenUrl::for_clients(text).map(|url| url.address().to_string());
        assert_eq!(address("unix:///run/tenure.sock").unwrap(), "/run/tenure.sock");
        assert_eq!(address("unix://localhost:2379").unwrap(), "localhost:2379");
        assert_eq!(address("http://127.0.0.1:1").unwrap(), "127.0.0.1:1");
        assert_eq!(address("unixs:///run/tenure.sock").unwrap(), "/run/tenure.sock");
        assert!(ListenUrl::parse("unix:///run/a").unwrap_err().contains("other members cannot reach"));
    }
}
