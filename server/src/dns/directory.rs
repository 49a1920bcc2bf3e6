//! Finds instances and leaders in this member's own state, so that a member without a quorum
//! answers as well.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tenure_proto::tenure::v1::{Candidate, ElectionTerm, Instance};
use tenure_recipes::registry::Registry;
use tenure_recipes::{Error, Failure, Primitives, Root};
use tokio::sync::OnceCell;

use super::names::Selection;
use crate::clock::Clock;
use crate::node::{LocalStore, Node, registry};
use crate::{bulk, offload};

/// Time for which instances are cached. Clients cache responses for longer.
const CACHE_TTL_MS: u64 = 1_000;
/// Maximum number of services whose instances are kept for that time.
const CACHED_SERVICES_MAX: usize = 1_000;

/// The address of an instance or a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub host: Host,
    pub port: u16,
    pub weight: u16,
    /// Strings for TXT records.
    pub texts: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    Address(IpAddr),
    Name(String),
}

pub struct Directory {
    store: LocalStore,
    registry: Registry<LocalStore>,
    clock: Arc<dyn Clock>,
    /// Concurrent queries for a service share one lookup.
    cache: Mutex<BTreeMap<String, Arc<OnceCell<CachedInstances>>>>,
}

/// The instances of a service that were found last.
struct CachedInstances {
    at_ms: u64,
    instances: Arc<[Instance]>,
}

impl Directory {
    pub fn new(node: &Node) -> Directory {
        Directory {
            store: node.local_store(),
            registry: registry::open(node.local_store()),
            clock: node.clock.clone(),
            cache: Mutex::default(),
        }
    }

    /// Returns the targets of the selected instances, or `None` if the service does not exist.
    pub async fn service(&self, selection: &Selection) -> Result<Option<Vec<Target>>, Error> {
        let instances = self.instances(&selection.service).await?;
        offload::charge(instances.len()).await;
        // A service without routable instances still exists if it has a policy record.
        if instances.is_empty() && !self.exists(&["services", &selection.service]).await? {
            return Ok(None);
        }

        let is_selected =
            |instance: &&Instance| selection.tag.as_ref().is_none_or(|tag| has_tag(instance, tag));
        let targets = instances
            .iter()
            .filter(is_selected)
            .filter_map(|instance| instance_target(instance, selection.endpoint.as_deref()));
        Ok(Some(targets.collect()))
    }

    /// Returns a service's routable instances, cached for [`CACHE_TTL_MS`].
    async fn instances(&self, service: &str) -> Result<Arc<[Instance]>, Error> {
        let entry = self.entry(service);
        let cached = entry.get_or_try_init(|| async {
            let instances = self.registry.routable(service).await?.into();
            Ok::<_, Failure>(CachedInstances { at_ms: self.clock.now_ms(), instances })
        });
        Ok(cached.await?.instances.clone())
    }

    /// Returns the cache entry of a service. Replaces a missing or expired entry with an empty one.
    fn entry(&self, service: &str) -> Arc<OnceCell<CachedInstances>> {
        let mut cache = self.cache.lock();
        // Clients choose the names, so bound the cache by clearing it when it is full.
        if cache.len() >= CACHED_SERVICES_MAX {
            bulk::discard(std::mem::take(&mut *cache));
        }

        let entry = cache.entry(service.to_owned()).or_default();
        let is_expired =
            |cached: &CachedInstances| self.clock.now_ms().saturating_sub(cached.at_ms) >= CACHE_TTL_MS;
        if entry.get().is_some_and(is_expired) {
            bulk::discard(std::mem::take(entry));
        }
        entry.clone()
    }

    /// Returns the address that an election's leader publishes as its value. Returns `None` if the
    /// election does not exist, and `Some(None)` if it has no leader with a valid address.
    pub async fn leader(&self, election: &str) -> Result<Option<Option<Target>>, Failure> {
        let root = Root::server();
        let (key, range_end) = root.below(&["election", election, "term", "leader"]);
        let Some(holder) = self.read(key, range_end).await?.kvs.pop() else {
            return Ok(self.exists(&["elections", election]).await?.then_some(None));
        };

        // Once the leader has proclaimed (`seq > 0`), the term's value replaces the candidate's.
        let term = self.read(root.key(&["election", election, "term", "now"]), Vec::new()).await?;
        let term = term.kvs.first().and_then(|record| ElectionTerm::decode(&record.value[..]).ok());
        let value = match term.filter(|term| term.seq > 0) {
            Some(term) => term.value,
            None => Candidate::decode(&holder.value[..]).unwrap_or_default().value,
        };
        Ok(Some(parse_leader_value(&value)))
    }

    async fn exists(&self, segments: &[&str]) -> Result<bool, Failure> {
        Ok(!self.read(Root::server().key(segments), Vec::new()).await?.kvs.is_empty())
    }

    /// Reads a range from local state, which needs no quorum.
    async fn read(&self, key: Vec<u8>, range_end: Vec<u8>) -> Result<RangeResponse, Failure> {
        let key = key.into();
        let range_end = range_end.into();
        self.store.range(RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() }).await
    }
}

/// Returns whether `tag` matches one of an instance's label keys, its version or its zone, ignoring
/// case.
fn has_tag(instance: &Instance, tag: &str) -> bool {
    let Some(registration) = &instance.registration else { return false };
    let mut tags = registration.labels.keys().chain([&registration.version, &registration.zone]);
    tags.any(|candidate| candidate.eq_ignore_ascii_case(tag))
}

/// Builds the DNS target for the endpoint whose name or protocol is `selector`. Falls back to the
/// first endpoint if `selector` is absent, is `tcp` or `udp`, or is one of the instance's tags.
fn instance_target(instance: &Instance, selector: Option<&str>) -> Option<Target> {
    let registration = instance.registration.as_ref()?;
    let first = registration.endpoints.first();
    let endpoint = match selector {
        None => first?,
        Some(selector) => {
            let named = registration.endpoints.iter().find(|endpoint| {
                [&endpoint.name, &endpoint.protocol].iter().any(|label| label.eq_ignore_ascii_case(selector))
            });
            let accepts_first = matches!(selector, "tcp" | "udp") || has_tag(instance, selector);
            named.or(first.filter(|_| accepts_first))?
        }
    };

    // The TXT record lists the non-empty attributes, then the labels.
    let attributes =
        [("id", &registration.id), ("version", &registration.version), ("zone", &registration.zone)];
    let labels = registration.labels.iter().map(|(name, value)| (name.as_str(), value));
    let attributes = attributes.into_iter().filter(|(_, value)| !value.is_empty()).chain(labels);
    Some(Target {
        host: parse_host(&endpoint.host),
        port: u16::try_from(endpoint.port).unwrap_or_default(),
        weight: u16::try_from(instance.weight).unwrap_or(u16::MAX),
        texts: attributes.map(|(name, value)| format!("{name}={value}")).collect(),
    })
}

fn parse_host(text: &str) -> Host {
    let address = text.trim_matches(['[', ']']).parse();
    address.map_or_else(|_| Host::Name(text.to_ascii_lowercase()), Host::Address)
}

/// Parses a leader's value: `10.0.0.1:5432`, a host alone, or a URL.
fn parse_leader_value(value: &str) -> Option<Target> {
    // Strip a URL's scheme, path, query and user information.
    let address = value.split_once("://").map_or(value, |(_, rest)| rest);
    let address = address.split(['/', '?']).next().unwrap_or_default();
    let address = address.rsplit_once('@').map_or(address, |(_, host)| host);

    let (name, port) = match address.rsplit_once(':') {
        // An IPv6 address without a port has colons, too.
        Some((name, port)) if !name.contains(':') || name.ends_with(']') => (name, port.parse().ok()?),
        _ => (address, 0),
    };

    let is_host = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte))
    };
    is_host(name).then(|| Target { host: parse_host(name), port, weight: 1, texts: vec![value.to_owned()] })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tenure_proto::tenure::v1::{Endpoint, Registration};

    use super::*;

    #[test]
    fn leader_value_parses_as_address_host_or_url() {
        let parse = |value: &str| parse_leader_value(value).map(|target| (target.host, target.port));
        let ipv4 = Host::Address("10.0.0.1".parse().unwrap());

        for value in ["10.0.0.1:5432", "postgres://me:secret@10.0.0.1:5432/db?x=y"] {
            assert_eq!(parse(value), Some((ipv4.clone(), 5432)), "{value}");
        }
        assert_eq!(parse("10.0.0.1"), Some((ipv4, 0)));
        assert_eq!(parse("[::1]:80"), Some((Host::Address("::1".parse().unwrap()), 80)));
        assert_eq!(parse("2001:db8::7"), Some((Host::Address("2001:db8::7".parse().unwrap()), 0)));
        assert_eq!(parse("Node-1.example.com:80"), Some((Host::Name("node-1.example.com".to_owned()), 80)));

        for invalid in ["", "{\"a\": 1}", "a b", "a:b"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn endpoints_are_chosen_by_name_protocol_or_tag() {
        let endpoint = |name: &str, protocol: &str, port| Endpoint {
            name: name.to_owned(),
            protocol: protocol.to_owned(),
            host: "10.0.0.1".to_owned(),
            port,
        };
        let registration = Registration {
            endpoints: vec![endpoint("web", "http", 80), endpoint("Metrics", "http", 9100)],
            labels: [("canary".to_owned(), "true".to_owned())].into(),
            ..Registration::default()
        };
        let instance = Instance { registration: Some(registration), ..Instance::default() };
        let port = |selector| instance_target(&instance, selector).map(|target| target.port);

        assert_eq!([None, Some("tcp"), Some("http"), Some("canary")].map(port), [Some(80); 4]);
        assert_eq!(port(Some("metrics")), Some(9100));
        assert_eq!(port(Some("grpc")), None);
    }
}
