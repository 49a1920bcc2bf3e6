//! Checks that a member calls from an address that its certificate names.

use std::net::IpAddr;

use rustls::pki_types::{CertificateDer, ServerName};
use tenure_nss::lookups;
use tenure_tls::Certificate;

/// Returns true if a peer's certificate matches its source address. As in etcd, a SAN must be the
/// address, resolve to the address, or match the address's reverse DNS name. A certificate without
/// IP or DNS SANs matches any address.
pub async fn allows_address(certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
    // A dual-stack listener reports IPv4 peers with IPv4-mapped addresses.
    let address = address.to_canonical();
    let Ok(certificate) = Certificate::parse(certificate) else { return false };
    let addresses: Vec<IpAddr> = certificate.addresses().collect();
    let hostnames: Vec<&str> = certificate.hostnames().collect();
    if addresses.contains(&address) {
        return true;
    }
    if hostnames.is_empty() {
        return addresses.is_empty();
    }

    for hostname in hostnames {
        // The lookup requires a port, but its value is irrelevant.
        let Ok(resolved) = lookups::resolve(hostname, 0).await else { continue };
        if resolved.iter().any(|candidate| candidate.ip() == address) {
            return true;
        }
    }

    // A wildcard cannot be resolved, so match it against the reverse lookup.
    let lookup = lookups::run(move || dns_lookup::lookup_addr(&address)).await;
    let Ok(Ok(hostname)) = lookup else { return false };
    ServerName::try_from(hostname).is_ok_and(|hostname| certificate.is_valid_for(&hostname))
}
