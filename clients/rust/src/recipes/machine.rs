//! Decides whether an instance runs on this machine.

use std::net::{IpAddr, UdpSocket};

use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::Registration;

use crate::holder::session::host_and_pid;

/// Names this machine in a registration, unless its first endpoint is elsewhere.
pub(super) fn with_machine(mut registration: Registration) -> Registration {
    let (hostname, _) = host_and_pid();
    let is_here = registration.endpoints.first().is_none_or(|endpoint| is_local(&endpoint.host, &hostname));
    if is_here && registration.machine.is_empty() {
        registration.machine = hostname;
    }
    registration
}

/// Returns whether `host` is an address of this machine, or its name with or without a domain. Other
/// names are not resolved, so that an instance's host does not depend on DNS.
fn is_local(host: &str, hostname: &str) -> bool {
    let host = normalize_host(host);
    if let Ok(address) = host.parse::<IpAddr>() {
        // Connecting sends nothing. It fails for a foreign address that the system allows to bind.
        return UdpSocket::bind((address, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok();
    }

    let [host, own] = [host, normalize_host(hostname)].map(|name| name + ".");
    host == "localhost." || host.starts_with(&own) || own.starts_with(&host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_names_and_addresses_are_local() {
        for host in ["127.0.0.1", "localhost", "WEB-1", "web-1.example.", "web-1.example.com"] {
            assert!(is_local(host, "web-1.example"), "{host}");
        }
        for host in ["203.0.113.9", "web-10", "web", "web-1.other"] {
            assert!(!is_local(host, "web-1.example"), "{host}");
        }
    }
}
