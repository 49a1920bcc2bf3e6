//! Gives each member of a local cluster its own ports for `--listen-dns`.

use std::net::{IpAddr, SocketAddr};

use crate::failure::Failure;

/// The server's default port for DNS.
const DEFAULT_PORT: u16 = 8600;

/// Returns the server's flags with `offset` added to the ports of `--listen-dns`.
pub fn shift_ports(flags: &[String], offset: u16) -> Result<Vec<String>, Failure> {
    // Like etcd, the server accepts flags with one dash.
    let is_dns_flag = |name: &str| matches!(name, "--listen-dns" | "-listen-dns");

    let mut shifted = flags.to_vec();
    for (index, flag) in flags.iter().enumerate() {
        if index > 0 && is_dns_flag(&flags[index - 1]) {
            shifted[index] = shift_addresses(flag, offset)?;
        } else if let Some((name, addresses)) = flag.split_once('=')
            && is_dns_flag(name)
        {
            shifted[index] = format!("{name}={}", shift_addresses(addresses, offset)?);
        }
    }
    Ok(shifted)
}

/// Adds `offset` to each port in a comma-separated list of `IP[:PORT]`.
fn shift_addresses(addresses: &str, offset: u16) -> Result<String, Failure> {
    let shifted = addresses.split(',').map(|address| shift_address(address.trim(), offset));
    Ok(shifted.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Adds `offset` to the port of `IP[:PORT]`. Leaves an invalid address for the server to report.
fn shift_address(text: &str, offset: u16) -> Result<String, Failure> {
    let address = if let Ok(address) = text.parse::<SocketAddr>() {
        address
    } else if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        SocketAddr::new(ip, DEFAULT_PORT)
    } else {
        return Ok(text.to_owned());
    };

    // With port 0, the kernel chooses a free port.
    if address.port() == 0 {
        return Ok(text.to_owned());
    }

    match address.port().checked_add(offset) {
        Some(port) => Ok(SocketAddr::new(address.ip(), port).to_string()),
        None => Err(Failure::failed(format!(
            "--listen-dns {text} plus the per-member port offset {offset} exceeds port 65535; choose a \
             lower port"
        ))),
    }
}
