//! Resolves the host names of targets with this machine's resolver, so that responses contain
//! addresses. A CNAME record could name only one instance, and forwarders such as dnsmasq do not
//! follow it.
//!
//! A slow or failing resolver must not stall queries or empty a service. So each name has at most
//! one lookup in progress, queries wait for it only briefly, and the last result stays in use
//! until the resolver gives a definite answer.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dns_lookup::{AddrFamily, AddrInfoHints, LookupErrorKind, SockType};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::target::{Host, Target};
use crate::runtime::clock::Clock;

/// Time after which a query starts a new lookup. The system's resolver does not report TTLs.
const REFRESH_MS: u64 = 5_000;
/// Time from the start of a lookup for which queries wait for its result.
const WAIT_MS: u64 = 500;
/// Time without a query after which a name may be evicted.
const IDLE_MS: u64 = 60_000;
const NAMES_MAX: usize = 20_000;
/// Maximum number of lookups that run at a time, each on a blocking thread.
const LOOKUPS_MAX: usize = 16;

/// A blocking function that returns a host name's addresses of one family or of both, or `None` on
/// a temporary failure.
pub type Lookup = fn(&str, Option<AddrFamily>) -> Option<Vec<IpAddr>>;

pub struct Hosts {
    clock: Arc<dyn Clock>,
    lookup: Lookup,
    permits: Arc<Semaphore>,
    entries: Mutex<BTreeMap<String, watch::Sender<Entry>>>,
}

#[derive(Default)]
struct Entry {
    /// The last definite result, sorted with IPv4 first.
    addresses: Vec<IpAddr>,
    /// When the latest lookup was requested.
    started_ms: u64,
    in_progress: bool,
}

impl Hosts {
    pub fn new(clock: Arc<dyn Clock>, lookup: Lookup) -> Hosts {
        Hosts { clock, lookup, permits: Arc::new(Semaphore::new(LOOKUPS_MAX)), entries: Mutex::default() }
    }

    /// Fills in the addresses of the targets that have a host name. Waits until at most
    /// [`WAIT_MS`] after `since_ms`.
    pub async fn resolve(&self, targets: &mut [Cow<'_, Target>], client: IpAddr, since_ms: u64) {
        let deadline_ms = since_ms + WAIT_MS;
        self.evict_idle();

        // Start all lookups before waiting for the first.
        let mut pending = Vec::new();
        for target in targets {
            if let Host::Name(name) = &target.host
                && let Some(entry) = self.subscribe(name)
            {
                pending.push((target.to_mut(), entry));
            }
        }

        // Wait only for recent lookups, so that a slow one does not delay every query.
        for (target, mut entry) in pending {
            let until_ms = deadline_ms.min(entry.borrow().started_ms + WAIT_MS);
            let remaining = Duration::from_millis(until_ms.saturating_sub(self.clock.now_ms()));
            if !remaining.is_zero() {
                let _ = tokio::time::timeout(remaining, entry.wait_for(|entry| !entry.in_progress)).await;
            }

            // Many machines map their own name to a loopback address, which is wrong elsewhere.
            // A query from loopback may have been forwarded for another machine.
            let is_localhost =
                matches!(&target.host, Host::Name(name) if name.rsplit('.').next() == Some("localhost"));
            let allows_loopback = is_localhost && client.is_loopback();
            target.addresses.clone_from(&entry.borrow().addresses);
            target.addresses.retain(|address| allows_loopback || !address.is_loopback());
        }
    }

    /// Removes the names that are no longer queried, if the table is full.
    fn evict_idle(&self) {
        let now_ms = self.clock.now_ms();
        let mut entries = self.entries.lock();
        if entries.len() >= NAMES_MAX {
            entries.retain(|_, entry| {
                entry.borrow().in_progress || now_ms < entry.borrow().started_ms + IDLE_MS
            });
        }
    }

    /// Returns the entry of a name, and starts a lookup if one is due. Returns `None` if the table
    /// is full.
    fn subscribe(&self, name: &str) -> Option<watch::Receiver<Entry>> {
        let now_ms = self.clock.now_ms();
        let mut entries = self.entries.lock();
        let is_due = match entries.get(name).map(watch::Sender::borrow) {
            Some(entry) => !entry.in_progress && now_ms >= entry.started_ms + REFRESH_MS,
            None if entries.len() >= NAMES_MAX => return None,
            None => true,
        };

        let entry = entries.entry(name.to_owned()).or_default();
        if is_due {
            entry.send_modify(|entry| {
                entry.started_ms = now_ms;
                entry.in_progress = true;
            });
            tokio::spawn(refresh(name.to_owned(), entry.clone(), self.lookup, self.permits.clone()));
        }
        Some(entry.subscribe())
    }
}

/// Looks up a name, and stores the result in its entry. A failed lookup keeps the previous
/// addresses.
async fn refresh(name: String, entry: watch::Sender<Entry>, lookup: Lookup, permits: Arc<Semaphore>) {
    let _permit = permits.acquire().await;
    let previous = entry.borrow().addresses.clone();
    let result = tenure_nss::lookups::run(move || confirmed_lookup(&name, &previous, lookup)).await;

    entry.send_modify(|entry| {
        if let Ok(Some(mut addresses)) = result {
            addresses.sort_unstable();
            addresses.dedup();
            entry.addresses = addresses;
        }
        entry.in_progress = false;
    });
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
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::runtime::clock::ManualClock;

    const REMOTE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn query(hosts: &Hosts, client: IpAddr) -> Vec<IpAddr> {
        let mut targets = [Cow::Owned(Target::host_only(Host::parse("db")))];
        hosts.resolve(&mut targets, client, hosts.clock.now_ms()).await;
        targets[0].addresses.clone()
    }

    /// Returns the result of a query after any lookup that is due has ended.
    async fn resolve(hosts: &Hosts, client: IpAddr) -> Vec<IpAddr> {
        query(hosts, client).await;
        let mut entry = hosts.entries.lock()["db"].subscribe();
        entry.wait_for(|entry| !entry.in_progress).await.unwrap();
        query(hosts, client).await
    }

    #[tokio::test]
    async fn cached_addresses_are_kept_only_on_temporary_lookup_failures() {
        let clock = Arc::new(ManualClock::starting_at(0));
        let mut hosts = Hosts::new(clock.clone(), |_, _| Some(vec![LOOPBACK, REMOTE]));
        assert_eq!(resolve(&hosts, LOOPBACK).await, [REMOTE], "the client may be a forwarder");
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE]);

        hosts.lookup = |_, _| None;
        clock.advance(REFRESH_MS);
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE]);

        hosts.lookup = |_, _| Some(Vec::new());
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE], "the result is cached");
        clock.advance(REFRESH_MS);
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
        let clock = Arc::new(ManualClock::starting_at(0));
        let hosts = Hosts::new(clock.clone(), |_, _| Some(vec![REMOTE]));
        assert_eq!(resolve(&hosts, REMOTE).await, [REMOTE]);

        let _all_permits = hosts.permits.acquire_many(LOOKUPS_MAX as u32).await.unwrap();
        clock.advance(REFRESH_MS);
        assert_eq!(query(&hosts, REMOTE).await, [REMOTE]);
    }
}
