//! Finds instances and leaders in this member's own state, so that a member without a quorum answers
//! as well.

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

/// Time for which found instances are used again. Clients keep answers for longer.
const FRESH_MS: u64 = 1_000;
/// Maximum number of services whose instances are kept for that time.
const KEPT_MAX: usize = 1_000;

/// The address of an instance or a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub host: Host,
    pub port: u16,
    pub weight: u16,
    /// Facts for TXT records.
    pub texts: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    Address(IpAddr),
    Name(String),
}

pub struct Directory {
    here: LocalStore,
    registry: Registry<LocalStore>,
    clock: Arc<dyn Clock>,
    /// Concurrent queries for a service share one lookup.
    recent: Mutex<BTreeMap<String, Arc<OnceCell<Found>>>>,
}

/// The instances of a service that were found last.
struct Found {
    at_ms: u64,
    instances: Arc<[Instance]>,
}

impl Directory {
    pub fn new(node: &Node) -> Directory {
        Directory {
            here: node.here(),
            registry: registry::at(node.here()),
            clock: node.clock.clone(),
            recent: Mutex::default(),
        }
    }

    /// Returns where the selected instances are reached, or `None` if there is no such service.
    pub async fn service(&self, wanted: &Selection) -> Result<Option<Vec<Place>>, Error> {
        let instances = self.instances(&wanted.service).await?;
        offload::charge(instances.len()).await;
        if instances.is_empty() && !self.exists(&["services", &wanted.service]).await? {
            return Ok(None);
        }
        let has_tag = |instance: &&Instance| wanted.tag.as_ref().is_none_or(|tag| has_tag(instance, tag));
        let places =
            instances.iter().filter(has_tag).filter_map(|one| place(one, wanted.endpoint.as_deref()));
        Ok(Some(places.collect()))
    }

    /// Returns the instances that get work.
    async fn instances(&self, service: &str) -> Result<Arc<[Instance]>, Error> {
        let entry = self.entry(service);
        let found = entry.get_or_try_init(|| async {
            let instances = self.registry.routable(service).await?.into();
            Ok::<_, Failure>(Found { at_ms: self.clock.now_ms(), instances })
        });
        Ok(found.await?.instances.clone())
    }

    /// Returns the cache entry of a service, which is empty or fresh.
    fn entry(&self, service: &str) -> Arc<OnceCell<Found>> {
        let mut recent = self.recent.lock();
        if recent.len() >= KEPT_MAX {
            bulk::discard(std::mem::take(&mut *recent));
        }

        let entry = recent.entry(service.to_owned()).or_default();
        if entry.get().is_some_and(|found| self.clock.now_ms().saturating_sub(found.at_ms) >= FRESH_MS) {
            bulk::discard(std::mem::take(entry));
        }
        entry.clone()
    }

    /// Returns where the leader of an election is reached: at the value that it publishes. The outer
    /// `None`: there is no such election.
    pub async fn leader(&self, election: &str) -> Result<Option<Option<Place>>, Failure> {
        let root = Root::server();
        let (key, range_end) = root.below(&["election", election, "term", "leader"]);
        let Some(holder) = self.read(key, range_end).await?.kvs.pop() else {
            return Ok(self.exists(&["elections", election]).await?.then_some(None));
        };
        let term = self.read(root.key(&["election", election, "term", "now"]), Vec::new()).await?;
        let term = term.kvs.first().and_then(|record| ElectionTerm::decode(&record.value[..]).ok());
        let value = match term.filter(|term| term.seq > 0) {
            Some(term) => term.value,
            None => Candidate::decode(&holder.value[..]).unwrap_or_default().value,
        };
        Ok(Some(published(&value)))
    }

    async fn exists(&self, segments: &[&str]) -> Result<bool, Failure> {
        Ok(!self.read(Root::server().key(segments), Vec::new()).await?.kvs.is_empty())
    }

    async fn read(&self, key: Vec<u8>, range_end: Vec<u8>) -> Result<RangeResponse, Failure> {
        let key = key.into();
        let range_end = range_end.into();
        self.here.range(RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() }).await
    }
}

/// Returns whether an instance has this label, version or zone. Questions are in lower case.
fn has_tag(instance: &Instance, tag: &str) -> bool {
    let Some(registration) = &instance.registration else { return false };
    let mut own = registration.labels.keys().chain([&registration.version, &registration.zone]);
    own.any(|own| own.eq_ignore_ascii_case(tag))
}

/// Returns where an instance is reached. `wanted`: at the endpoint with this name or protocol, or at
/// its first one if this is a tag or names only the transport.
fn place(instance: &Instance, wanted: Option<&str>) -> Option<Place> {
    let registration = instance.registration.as_ref()?;
    let first = registration.endpoints.first();
    let endpoint = match wanted {
        None => first?,
        Some(wanted) => {
            let named = registration.endpoints.iter().find(|endpoint| {
                [&endpoint.name, &endpoint.protocol].iter().any(|own| own.eq_ignore_ascii_case(wanted))
            });
            let is_any = matches!(wanted, "tcp" | "udp") || has_tag(instance, wanted);
            named.or(first.filter(|_| is_any))?
        }
    };
    let facts = [("id", &registration.id), ("version", &registration.version), ("zone", &registration.zone)];
    let labels = registration.labels.iter().map(|(name, value)| (name.as_str(), value));
    let facts = facts.into_iter().filter(|(_, value)| !value.is_empty()).chain(labels);
    Some(Place {
        host: host(&endpoint.host),
        port: u16::try_from(endpoint.port).unwrap_or_default(),
        weight: u16::try_from(instance.weight).unwrap_or(u16::MAX),
        texts: facts.map(|(name, value)| format!("{name}={value}")).collect(),
    })
}

fn host(text: &str) -> Host {
    let address = text.trim_matches(['[', ']']).parse();
    address.map_or_else(|_| Host::Name(text.to_ascii_lowercase()), Host::Address)
}

/// Returns the place that a leader's value names: `10.0.0.1:5432`, a host alone, or a URL.
fn published(value: &str) -> Option<Place> {
    let address = value.split_once("://").map_or(value, |(_, rest)| rest);
    let address = address.split(['/', '?']).next().unwrap_or_default();
    let address = address.rsplit_once('@').map_or(address, |(_, host)| host);
    let (name, port) = match address.rsplit_once(':') {
        // An address of version 6 without a port has colons, too.
        Some((name, port)) if !name.contains(':') || name.ends_with(']') => (name, port.parse().ok()?),
        _ => (address, 0),
    };
    let is_host = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte))
    };
    is_host(name).then(|| Place { host: host(name), port, weight: 1, texts: vec![value.to_owned()] })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tenure_proto::tenure::v1::{Endpoint, Registration};

    use super::*;

    #[test]
    fn a_leader_publishes_its_address_in_many_ways() {
        let at = |value: &str| published(value).map(|place| (place.host, place.port));
        let ten = Host::Address("10.0.0.1".parse().unwrap());
        for value in ["10.0.0.1:5432", "postgres://me:secret@10.0.0.1:5432/db?x=y"] {
            assert_eq!(at(value), Some((ten.clone(), 5432)), "{value}");
        }
        assert_eq!(at("10.0.0.1"), Some((ten, 0)));
        assert_eq!(at("[::1]:80"), Some((Host::Address("::1".parse().unwrap()), 80)));
        assert_eq!(at("2001:db8::7"), Some((Host::Address("2001:db8::7".parse().unwrap()), 0)));
        assert_eq!(at("Node-1.example.com:80"), Some((Host::Name("node-1.example.com".to_owned()), 80)));
        for nonsense in ["", "{\"a\": 1}", "a b", "a:b"] {
            assert_eq!(at(nonsense), None, "{nonsense}");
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
        let port = |wanted| place(&instance, wanted).map(|place| place.port);
        assert_eq!([None, Some("tcp"), Some("http"), Some("canary")].map(port), [Some(80); 4]);
        assert_eq!(port(Some("metrics")), Some(9100));
        assert_eq!(port(Some("grpc")), None);
    }
}
