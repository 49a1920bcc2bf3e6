//! A member as `--hosts` names it.

use std::net::IpAddr;

pub const CLIENT_PORT: u16 = 2379;

#[derive(Clone, Debug, PartialEq)]
pub struct Host {
    pub name: String,
    pub address: String,
    pub port: u16,
}

impl Host {
    pub fn client_url(&self, address: &str) -> String {
        format!("https://{}", with_port(address, self.port))
    }

    pub fn peer_url(&self, address: &str) -> String {
        format!("https://{}", with_port(address, self.port + 1))
    }

    pub fn metrics_address(&self, address: &str) -> String {
        with_port(address, self.port + 2)
    }

    /// Returns the address on which the member listens.
    pub fn wildcard(&self) -> &'static str {
        if self.address.contains(':') { "::" } else { "0.0.0.0" }
    }
}

fn with_port(address: &str, port: u16) -> String {
    let is_ipv6 = address.contains(':');
    if is_ipv6 { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// Splits `HOST[:PORT]` into the host, without brackets, and the port, by default [`CLIENT_PORT`].
fn parse_address(text: &str) -> Result<(String, u16), String> {
    // Try a bare IP address first, because the colons of IPv6 do not introduce a port.
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((ip.to_string(), CLIENT_PORT));
    }
    let Some((host, port)) = text.rsplit_once(':') else { return Ok((text.to_owned(), CLIENT_PORT)) };

    match port.parse::<u16>() {
        Ok(port) if (1..u16::MAX).contains(&port) => Ok((host.trim_matches(['[', ']']).to_owned(), port)),
        _ => Err("the port must be between 1 and 65534; the next port is used for peers".to_owned()),
    }
}

/// Parses `[NAME=]HOST[:PORT]`. The name defaults to the host.
pub fn parse_host(text: &str) -> Result<Host, String> {
    let (name, rest) = match text.split_once('=') {
        Some((name, rest)) => (Some(name), rest),
        None => (None, text),
    };
    let (address, port) = parse_address(rest)?;

    let is_name = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    if !is_name(&address) && address.parse::<IpAddr>().is_err() {
        return Err("expected NAME, ADDRESS or NAME=HOST:PORT".to_owned());
    }

    let name = name.unwrap_or(&address).to_owned();
    // The name is also used as a directory name.
    if name.starts_with('.')
        || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte))
    {
        return Err("a member's name may contain only letters, digits, `-`, `_` and `.`".to_owned());
    }
    Ok(Host { name, address, port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_parser_accepts_all_forms() {
        let new_host =
            |name: &str, address: &str, port| Host { name: name.into(), address: address.into(), port };
        for (text, expected) in [
            ("10.0.0.1", new_host("10.0.0.1", "10.0.0.1", 2379)),
            ("a=db1.example:4001", new_host("a", "db1.example", 4001)),
            ("b=[::1]:4001", new_host("b", "::1", 4001)),
            ("fd00::1", new_host("fd00::1", "fd00::1", 2379)),
        ] {
            assert_eq!(parse_host(text), Ok(expected));
        }

        for invalid in ["", "a=", "a b", "../x=h", "h:65535", "h:x", "https://h:1"] {
            assert!(parse_host(invalid).is_err(), "{invalid}");
        }
    }
}
