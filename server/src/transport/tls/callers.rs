//! Checks that a member calls from an address that its certificate names.

use std::future::ready;
use std::net::{IpAddr, SocketAddr};

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use rustls::pki_types::{CertificateDer, ServerName};
use tenure_grpc::dial::Resolver;
use tenure_nss::lookups;
use tenure_tls::Certificate;

/// The last results of the lookups, so that members can connect while a name server is slow or down.
#[derive(Default)]
pub struct Callers {
    addresses: Resolver<String, SocketAddr>,
    names: Resolver<IpAddr, String>,
}

impl Callers {
    /// Returns true if a peer's certificate matches its source address. As in etcd, a SAN must be the
    /// address, resolve to the address, or match the address's reverse DNS name. A certificate without
    /// IP or DNS SANs matches any address.
    pub async fn allows_address(&self, certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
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

        // All at once, because a name that never resolves must not delay the others.
        let checks = FuturesUnordered::new();
        for hostname in hostnames {
            checks.push(self.resolves_to(hostname, address).boxed());
        }
        // A wildcard cannot be resolved, so match it against the reverse lookup.
        checks.push(self.has_name_in(&certificate, address).boxed());
        checks.any(ready).await
    }

    async fn resolves_to(&self, hostname: &str, address: IpAddr) -> bool {
        // The lookup requires a port, but its value is irrelevant.
        let name = hostname.to_owned();
        let lookup = move || async move { lookups::resolve(&name, 0).await }.boxed();
        let found = self.addresses.resolve(hostname.to_owned(), lookup).await;
        found.is_ok_and(|found| found.iter().any(|candidate| candidate.ip() == address))
    }

    async fn has_name_in(&self, certificate: &Certificate<'_>, address: IpAddr) -> bool {
        let reverse = move || Ok(vec![dns_lookup::lookup_addr(&address)?]);
        let lookup = move || async move { lookups::run(reverse).await? }.boxed();
        let names = self.names.resolve(address, lookup).await.unwrap_or_default();
        names
            .into_iter()
            .filter_map(|name| ServerName::try_from(name).ok())
            .any(|name| certificate.is_valid_for(&name))
    }
}
