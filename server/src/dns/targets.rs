//! Orders the targets of a name once, so that a query examines only those of its response.
//!
//! If not all records fit, a client gets the same subset with every query and from every member,
//! because proxies such as HAProxy use a truncated response and drop the servers that it omits.
//! The targets therefore form a ring in the order of their hashes. The hash of a client's address
//! says where its subset starts. All instances thus receive traffic, and one that comes or goes
//! changes at most two records of a subset.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::rr::RecordType;
use tenure_proto::registry::traffic_shares;

use super::LEADER_TTL_S;
use super::target::{Host, Target};

/// The targets of a name that exists.
pub struct Targets {
    pub ttl_s: u32,
    /// Also those with weight 0, for SRV and TXT records.
    all: Vec<Target>,
    /// The hosts that receive traffic and may have an address of the family, with their total weights.
    ipv4: Vec<Target>,
    ipv6: Vec<Target>,
    has_addresses: bool,
}

impl Targets {
    pub fn new(mut all: Vec<Target>, ttl_s: u32) -> Arc<Targets> {
        // An address record cannot say that its target receives no traffic, so `hosts` omits those.
        let mut hosts = BTreeMap::<Host, Target>::new();
        for (weight, target) in traffic_shares(&mut all, |target| target.weight) {
            target.weight = weight;
            let unweighted = || Target { weight: 0, ..Target::host_only(target.host.clone()) };
            let host = hosts.entry(target.host.clone()).or_insert_with(unweighted);
            host.weight = host.weight.saturating_add(weight);
            host.port = host.port.or(target.port);
        }

        let mut hosts: Vec<Target> = hosts.into_values().collect();
        hosts.sort_by_cached_key(|target| hash(&target.host));
        all.sort_by_cached_key(|target| hash((&target.host, target.port)));

        let of_family = |is_of_family: fn(&IpAddr) -> bool| {
            hosts.iter().filter(|host| host.addresses.iter().all(is_of_family)).cloned().collect()
        };
        Arc::new(Targets {
            ttl_s,
            all,
            ipv4: of_family(IpAddr::is_ipv4),
            ipv6: of_family(IpAddr::is_ipv6),
            has_addresses: hosts.iter().any(|host| !host.addresses.is_empty()),
        })
    }

    /// Returns the targets of a name without records.
    pub fn none() -> Arc<Targets> {
        Targets::new(Vec::new(), LEADER_TTL_S)
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns whether a target that receives traffic has an address instead of a host name.
    pub fn has_addresses(&self) -> bool {
        self.has_addresses
    }

    /// Returns a client's first `count` targets for a type of record, or all if there are fewer.
    pub fn window(&self, kind: RecordType, client: IpAddr, count: usize) -> Vec<Cow<'_, Target>> {
        let ring = match kind {
            RecordType::SRV | RecordType::TXT => &self.all[..],
            RecordType::A => &self.ipv4,
            RecordType::AAAA => &self.ipv6,
            // Without addresses, both lists have the same host names.
            RecordType::CNAME if !self.has_addresses => &self.ipv4,
            _ => &[],
        };

        // Unlike a remainder, this index moves by at most one if the ring grows or shrinks by one.
        let start = ((u128::from(hash(client)) * ring.len() as u128) >> 64) as usize;
        ring[start..].iter().chain(&ring[..start]).take(count).map(Cow::Borrowed).collect()
    }
}

/// Hashes with fixed keys, so that all members agree on the order.
fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn address(number: u16) -> IpAddr {
        let [high, low] = number.to_be_bytes();
        IpAddr::from([10, 0, high, low])
    }

    fn service(size: u16) -> Arc<Targets> {
        let target = |number| Target::new(Host::Address(address(number)), 80, 1, Vec::new());
        Targets::new((0..size).map(target).collect(), 5)
    }

    fn subset(targets: &Targets, client: u16) -> BTreeSet<Host> {
        targets
            .window(RecordType::SRV, address(client), 20)
            .iter()
            .map(|target| target.host.clone())
            .collect()
    }

    #[test]
    fn subsets_cover_all_targets_evenly_and_survive_a_change() {
        let (before, after) = (service(200), service(201));
        let mut clients_by_host = BTreeMap::<Host, usize>::new();
        for client in 0..2_000 {
            let own = subset(&before, client);
            assert!(own.difference(&subset(&after, client)).count() <= 2);
            own.into_iter().for_each(|host| *clients_by_host.entry(host).or_default() += 1);
        }

        assert_eq!(clients_by_host.len(), 200);
        assert!(clients_by_host.values().all(|clients| (150..250).contains(clients)), "{clients_by_host:?}");
    }

    #[test]
    fn address_queries_examine_each_host_of_their_family_once() {
        let target = |host, port, weight| Target::new(Host::parse(host), port, weight, Vec::new());
        let list = vec![
            target("10.0.0.1", 80, 65_535),
            target("10.0.0.1", 81, 1),
            target("10.0.0.2", 80, 0),
            target("fd00::1", 80, 7),
        ];
        let targets = Targets::new(list, 5);
        let weights =
            |kind| Vec::from_iter(targets.window(kind, address(1), 9).iter().map(|host| host.weight));

        assert_eq!([RecordType::A, RecordType::AAAA].map(weights), [[65_536], [7]]);
        assert_eq!(weights(RecordType::SRV).len(), 4);
    }
}
