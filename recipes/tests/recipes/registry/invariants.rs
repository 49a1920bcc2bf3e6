//! Invariants of the registry's keys, which must hold at every revision. They are checked on the
//! raw keys.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::projection::Into;
use tenure_proto::tenure::v1::{Endpoint, Health, InstanceRecord, Projection, Tombstone};

use crate::support::Store;

pub fn check(store: &Store, seed: u64) {
    let is_settled = false;
    check_projections(store, is_settled, seed);

    let mut instances: BTreeMap<String, (InstanceRecord, KeyValue)> = BTreeMap::new();
    let mut by_kind: BTreeMap<String, BTreeMap<String, KeyValue>> = BTreeMap::new();
    for kv in store.keys(b"/_tenure/registry/") {
        let key = String::from_utf8(kv.key.to_vec()).unwrap();
        let segments: Vec<&str> = key.split('/').collect();
        let kind = segments[4];
        let id = segments.get(5).copied().unwrap_or_default();
        if kind == "instance" {
            let record = InstanceRecord::decode(kv.value.clone()).unwrap();
            instances.insert(id.to_owned(), (record, kv));
        } else {
            by_kind.entry(kind.to_owned()).or_default().insert(id.to_owned(), kv);
        }
    }

    let empty = BTreeMap::new();
    let keys = |kind: &str| by_kind.get(kind).unwrap_or(&empty);
    let timers: BTreeSet<&str> =
        ["alive", "tombstone", "loss", "drain-timer", "overrides", "protection-timer"].into_iter().collect();
    for (kind, keys) in &by_kind {
        for (id, kv) in keys {
            assert_eq!(kv.lease != 0, timers.contains(kind.as_str()), "seed {seed}: lease of {kind} {id}");
        }
    }

    for (id, (record, kv)) in &instances {
        assert_eq!(record.lost, kv.lease != 0, "seed {seed}: {id} must have a lease exactly if it is lost");
        if let Some(alive) = keys("alive").get(id) {
            assert!(!record.lost, "seed {seed}: {id} is lost and alive");
            assert_eq!(alive.lease, record.lease, "seed {seed}: the lease of {id} differs from its record");
        }
        if let Some(tombstone) = keys("tombstone").get(id) {
            let deregistered = Tombstone::decode(tombstone.value.clone()).unwrap().incarnation;
            let incarnation = record.registration.as_ref().unwrap().incarnation;
            assert!(incarnation > deregistered, "seed {seed}: {id} exists despite its tombstone");
        }
        let is_draining = record.drain.as_ref().is_some_and(|drain| !drain.over);
        assert!(
            !is_draining || keys("draining").contains_key(id),
            "seed {seed}: the drain of {id} is not tracked"
        );
    }

    for id in keys("alive").keys() {
        assert!(instances.contains_key(id), "seed {seed}: {id} is alive but has no record");
    }
}

/// Checks that the keys outside the registry are exactly the projections of its records. Those of
/// instances with weight 0 may lag until the registry is settled.
fn check_projections(store: &Store, is_settled: bool, seed: u64) {
    let mut expected = BTreeMap::new();
    let mut standby = BTreeMap::new();
    for kv in store.keys(b"/_tenure/registry/") {
        if !String::from_utf8(kv.key.to_vec()).unwrap().contains("/instance/") {
            continue;
        }
        let record = InstanceRecord::decode(kv.value).unwrap();
        let healthy = matches!(record.health(), Health::Passing | Health::Warning) && !record.lost;
        if healthy && record.drain.is_none() && !record.maintenance {
            let weight = record.weight.or(record.registration.as_ref().unwrap().weight);
            let entries = if weight == Some(0) { &mut standby } else { &mut expected };
            entries.extend(
                record.projections.iter().filter_map(|projection| projected_entry(projection, &record)),
            );
        }
    }

    let mut actual = BTreeMap::new();
    for kv in store.keys(b"").into_iter().filter(|kv| !kv.key.starts_with(b"/_tenure/")) {
        assert_eq!(kv.lease, 0, "seed {seed}: {kv:?}");
        actual.insert(
            String::from_utf8(kv.key.to_vec()).unwrap(),
            String::from_utf8(kv.value.to_vec()).unwrap(),
        );
    }

    if is_settled {
        let parent = |key: &str| key.rsplit_once('/').unwrap().0.to_owned();
        standby.retain(|key, _| expected.keys().all(|other| parent(other) != parent(key)));
        expected.extend(standby);
    } else {
        actual.retain(|key, _| !standby.contains_key(key));
    }
    assert_eq!(actual, expected, "seed {seed}");
}

/// Returns the key and value of a projection. Supports only ids that are DNS labels and hosts that
/// need no brackets.
fn projected_entry(projection: &Projection, record: &InstanceRecord) -> Option<(String, String)> {
    let registration = record.registration.as_ref().unwrap();
    let name = &projection.endpoint;
    let chosen = registration.endpoints.iter().find(|endpoint| name.is_empty() || endpoint.name == *name);
    let Endpoint { host, port, .. } = chosen?;
    let weight = record.weight.or(registration.weight).unwrap_or(100).max(1);

    Some(match projection.into.as_ref().unwrap() {
        Into::Naming(config) => (
            format!("{}/{}", config.target, registration.id),
            format!(r#"{{"Op":0,"Addr":"{host}:{port}"}}"#),
        ),
        Into::Skydns(config) => {
            let mut labels: Vec<&str> = config.domain.split('.').collect();
            labels.reverse();
            let value =
                format!(r#"{{"host":"{host}","port":{port},"weight":{weight},"ttl":{}}}"#, config.ttl_s);
            (format!("/skydns/{}/{}", labels.join("/"), registration.id), value)
        }
    })
}

/// Checks that every record has the projections of the service's policy. This holds only when no
/// task has anything left to do.
pub fn assert_projections_applied(store: &Store, projections: &[Projection], seed: u64) {
    let is_settled = true;
    check_projections(store, is_settled, seed);

    for kv in store.keys(b"/_tenure/registry/") {
        let key = String::from_utf8(kv.key.to_vec()).unwrap();
        assert!(!key.ends_with("/projecting"), "seed {seed}: {key} was leaked");
        if key.contains("/instance/") {
            let record = InstanceRecord::decode(kv.value).unwrap();
            assert_eq!(record.projections, projections, "seed {seed}: {key}");
        }
    }
}
