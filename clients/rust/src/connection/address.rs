//! Parses members' client addresses in the usual notations.

use std::net::Ipv6Addr;

use super::error::Error;

/// Default port on which members serve clients.
const DEFAULT_PORT: u16 = 2379;

/// Splits a list of addresses at commas and white space.
pub(crate) fn split(addresses: &str) -> impl Iterator<Item = &str> {
    addresses.split([',', ' ', '\t', '\n', '\r']).filter(|address| !address.is_empty())
}

/// Normalizes a member's address to a URL, such as `http://10.0.0.1:2379`. The scheme defaults to
/// `https` if `tls` is set and to `http` otherwise. The port defaults to 2379. An IPv6 address may
/// be written with or without brackets.
pub fn url(address: &str, tls: bool) -> Result<String, Error> {
    // Do not repeat a password in the error.
    if let Some((_, host)) = address.rsplit_once('@') {
        let text = format!("invalid endpoint for {host:?}: pass the user and password separately");
        return Err(Error::Setup(text));
    }

    let invalid = |reason: &str| Error::Setup(format!("invalid endpoint {address:?}: {reason}"));

    let text = address.trim();
    let (scheme, rest) = match text.split_once("://") {
        Some((scheme, rest)) => (scheme.to_ascii_lowercase(), rest),
        None => (if tls { "https" } else { "http" }.to_owned(), text),
    };
    if !matches!(scheme.as_str(), "http" | "https") {
        return Err(invalid("the scheme must be http or https"));
    }

    let (host, port_text) = split_port(rest.trim_end_matches('/'));
    let port = match port_text {
        None => DEFAULT_PORT,
        Some(port) => match port.parse() {
            Ok(port @ 1..) => port,
            _ => return Err(invalid("the port must be a number from 1 to 65535")),
        },
    };
    if !is_valid_host(&host) {
        return Err(invalid("expected host:port, such as 127.0.0.1:2379 or [::1]:2379"));
    }

    Ok(format!("{scheme}://{host}:{port}"))
}

/// Splits `host:port` into the host and the port, if any. Adds brackets to a bare IPv6 address.
fn split_port(authority: &str) -> (String, Option<&str>) {
    if authority.parse::<Ipv6Addr>().is_ok() {
        return (format!("[{authority}]"), None);
    }

    // The last colon separates the port, unless it is inside the brackets of an IPv6 address.
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host.to_owned(), Some(port)),
        _ => (authority.to_owned(), None),
    }
}

/// Returns whether `host` is an IPv6 address in brackets, or consists of host name characters.
fn is_valid_host(host: &str) -> bool {
    let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    match host.strip_circumfix('[', ']') {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(is_host_byte),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_accepts_common_notations_and_rejects_others() {
        for (address, expected) in [
            ("127.0.0.1:2379", "http://127.0.0.1:2379"),
            (" db-1.example ", "http://db-1.example:2379"),
            ("http://db-1:2389/", "http://db-1:2389"),
            ("HTTP://db-1", "http://db-1:2379"),
            ("https://db-1:1", "https://db-1:1"),
            ("::1", "http://[::1]:2379"),
            ("[::1]", "http://[::1]:2379"),
            ("[fe80::1]:2389", "http://[fe80::1]:2389"),
            ("http://[::1]:2389/", "http://[::1]:2389"),
        ] {
            assert_eq!(url(address, false).as_deref(), Ok(expected), "{address:?}");
        }
        assert_eq!(url("db-1", true).as_deref(), Ok("https://db-1:2379"));

        for address in
            ["", ":2379", "db:", "db:0", "db:http", "db:99999", "unix:///run/x", "a b", "db/path", "[db]"]
        {
            assert!(url(address, false).is_err(), "{address:?}");
        }

        let error = url("http://root:secret@db:2379", false).unwrap_err().to_string();
        assert!(error.contains("db:2379") && !error.contains("secret"), "{error}");

        assert_eq!(split(" a:1, b:2 c:3,,\n").collect::<Vec<_>>(), ["a:1", "b:2", "c:3"]);
    }
}
