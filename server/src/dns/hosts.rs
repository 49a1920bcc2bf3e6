//! Resolves the host names of targets with this machine's resolver, so that responses contain
//! addresses. A CNAME record could name only one instance, and forwarders such as dnsmasq do not
//! follow it.
//!
//! A slow or failing resolver must not stall queries or empty a service. So each name has at most
//! one lookup in progress, queries wait for it only briefly, and the last result stays in use
//! until the resolver gives a definite answer.
//!
//! Loopback addresses are returned only for `localhost` and names below it, and only to clients on
//! loopback, because many machines map their own name to one.

use std::borrow::Cow;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dns_lookup::{AddrFamily, AddrInfoHints, LookupErrorKind, SockType};
use futures::FutureExt;
use futures::future::join_all;
use tenure_grpc::dial::Resolver;
use tokio::sync::Semaphore;

use super::target::{Host, Target};

/// Time after which a query starts a new lookup. The system's resolver does not report TTLs.
const REFRESH: Duration = Duration::from_secs(5);
/// Time for which a query waits for names without an earlier result.
pub const PATIENCE: Duration = Duration::from_millis(500);
/// Maximum number of lookups that run at a time, each on a blocking thread.
const LOOKUPS_MAX: usize = 16;

/// A blocking function that returns a host name's addresses of one family or of both, or `None` on
/// a temporary failure.
pub type Lookup = fn(&str, Option<AddrFamily>) -> Option<Vec<IpAddr>>;

pub struct Hosts {
    lookup: Lookup,
    permits: Arc<Semaphore>,
    names: Resolver<String, IpAddr>,
}

impl Hosts {
    pub fn new(lookup: Lookup) -> Hosts {
        Hosts { lookup, permits: Arc::new(Semaphore::new(LOOKUPS_MAX)), names: Resolver::default() }
    }

    /// Fills in the addresses of the targets that have a host name, sorted with IPv4 first. Waits for
    /// at most `patience`.
    pub async fn resolve(&self, targets: &mut [Cow<'_, Target>], client: IpAddr, patience: Duration) {
        let named = targets.iter_mut().filter_map(|target| match &target.host {
            Host::Name(name) => Some((name.clone(), target.to_mut())),
            _ => None,
        });
        join_all(named.map(|(name, target)| async move {
            // Many machines map their own name to a loopback address, which is wrong elsewhere.
            // A query from loopback may have been forwarded for another machine.
            let allows_loopback = name.rsplit('.').next() == Some("localhost") && client.is_loopback();
            target.addresses = self.addresses(name, patience).await;
            target.addresses.retain(|address| allows_loopback || !address.is_loopback());
            target.addresses.sort_unstable();
        }))
        .await;
    }

    async fn addresses(&self, name: String, patience: Duration) -> Vec<IpAddr> {
        let entry = self.names.entry(name.clone());
        let start = || {
            let (lookup, permits, previous) = (self.lookup, self.permits.clone(), entry.known().clone());
            async move {
                let _permit = permits.acquire().await;
                let found =
                    tenure_nss::lookups::run(move || confirmed_lookup(&name, &previous, lookup)).await?;
                found.ok_or_else(|| io::Error::other("the lookup has failed"))
            }
            .boxed()
        };
        entry.recent(REFRESH, patience, start).await
    }
}

/// Looks up a name, and keeps the `previous` addresses of a family unless they are definitely gone.
/// A lookup of both families does not report that the query for one of them has failed.
fn confirmed_lookup(name: &str, previous: &[IpAddr], lookup: Lookup) -> Option<Vec<IpAddr>> {
    let mut addresses = lookup(name, None)?;

    for (family, is_ipv4) in [(AddrFamily::Inet, true), (AddrFamily::Inet6, false)] {
        let is_of_family = |address: &IpAddr| address.is_ipv4() == is_ipv4;
        if previous.iter().any(is_of_family) && !addresses.iter().any(is_of_family) {
            let confirmed = lookup(name, Some(family)).unwrap_or_else(|| previous.to_vec());
            addresses.extend(confirmed.into_iter().filter(is_of_family));
        }
    }
    Some(addresses)
}

/// Looks up a host name with `getaddrinfo`. Returns an empty list if the name has no addresses,
/// and `None` if the lookup failed and the previous addresses should be kept.
pub fn system_lookup(name: &str, family: Option<AddrFamily>) -> Option<Vec<IpAddr>> {
    // A leader's value may be a number, which `getaddrinfo` would take for an IPv4 address.
    if name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return Some(Vec::new());
    }

    // A link-local IPv6 address is useless without its interface.
    let is_usable = |address: &IpAddr| !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let hints = AddrInfoHints {
        socktype: SockType::Stream.into(),
        address: family.map_or(0, Into::into),
        ..AddrInfoHints::default()
    };
    match dns_lookup::getaddrinfo(Some(name), None, Some(hints)) {
        Ok(entries) => Some(entries.flatten().map(|entry| entry.sockaddr.ip()).filter(is_usable).collect()),
        Err(error) => {
            tracing::debug!(name, "cannot resolve a host name for a DNS response: {error}");
            match error.kind() {
                LookupErrorKind::NoName | LookupErrorKind::NoData => Some(Vec::new()),
                _ => None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn query(hosts: &Hosts, client: IpAddr) -> Vec<IpAddr> {
        let mut targets = [Cow::Owned(Target::host_only(Host::parse("db")))];
        hosts.resolve(&mut targets, client, PATIENCE).await;
        targets[0].addresses.clone()
    }

    /// Returns the result of a query after any lookup that is due has ended.
    async fn resolve(hosts: &Hosts, client: IpAddr) -> Vec<IpAddr> {
        query(hosts, client).await;
        drop(hosts.permits.acquire_many(LOOKUPS_MAX as u32).await.unwrap());
        query(hosts, client).await
    }

    #[tokio::test(start_paused = true)]
    async fn cached_addresses_are_kept_only_on_temporary_lookup_failures() {
        let mut hosts = Hosts::new(|_, _| Some(vec![LOOPBACK, REMOTE]));
        assert_eq!(resolve(&hosts, LOOPBACK).await, [REMOTE], "the client may be a forwarder");
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE]);

        hosts.lookup = |_, _| None;
        tokio::time::advance(REFRESH).await;
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE]);

        hosts.lookup = |_, _| Some(Vec::new());
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE], "the result is cached");
        tokio::time::advance(REFRESH).await;
        assert!(resolve(&hosts, REMOTE).await.is_empty());
    }

    #[test]
    fn failure_of_one_family_keeps_its_addresses() {
        const IPV6: IpAddr = IpAddr::V6(std::net::Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1));

        let nothing: Lookup = |_, family| family.is_none().then(Vec::new);
        assert_eq!(confirmed_lookup("db", &[REMOTE], nothing).unwrap(), [REMOTE]);

        let only_ipv6: Lookup = |_, family| family.is_none().then(|| vec![IPV6]);
        assert_eq!(confirmed_lookup("db", &[REMOTE, IPV6], only_ipv6).unwrap(), [IPV6, REMOTE]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_lookup_does_not_stall_queries() {
        let hosts = Hosts::new(|_, _| Some(vec![REMOTE]));
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE]);

        let _all_permits = hosts.permits.acquire_many(LOOKUPS_MAX as u32).await.unwrap();
        tokio::time::advance(REFRESH).await;
        assert_eq!(query(&hosts, REMOTE).await, [REMOTE]);
    }
}
