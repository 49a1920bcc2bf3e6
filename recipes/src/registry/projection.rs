//! Projections: ordinary keys by which other systems find an instance, in their formats. Pure: a
//! record in, keys out.
//!
//! A key depends only on the projection and the id, so an instance that moves overwrites it. The
//! record contains the projections by which its keys were written, so that a later change knows
//! which keys to replace. The keys have no lease. An instance that goes silent stays routable until
//! it is marked as lost; on its lease, a whole service's keys would disappear at the moment when
//! the protection should keep them. CoreDNS would also request the lease of each key that it reads.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::projection::{Into, Naming, SkyDns};
use tenure_proto::tenure::v1::{Endpoint, InstanceRecord, Projection};

use super::instance;
use super::instance::StoredInstance;
use crate::check;
use crate::key::{ROOT, escape};
use crate::refusal::{Reason, Refusal};
use crate::step::Step;

pub const PROJECTIONS_MAX: usize = 4;

const TARGET_BYTES_MAX: usize = 256;
/// Leaves room for an instance's label and separators within the 253 bytes of a DNS name.
const DOMAIN_BYTES_MAX: usize = 180;
const LABEL_BYTES_MAX: usize = 63;
/// Length of the id's part in a label, before the separator and the 16 digits of the checksum.
const ID_PART_BYTES_MAX: usize = LABEL_BYTES_MAX - 17;
const DEFAULT_PATH: &str = "/skydns";
const DEFAULT_TTL_S: i64 = 30;
/// CoreDNS treats this label in a query as a wildcard.
const WILDCARD: &str = "any";

/// Returns the keys and values that an instance's projections publish. The result is empty if the
/// instance is not routable. With weight 0, `standby.rs` decides whether these keys exist.
pub fn projected_keys(record: &InstanceRecord) -> BTreeMap<Vec<u8>, String> {
    let Some(registration) = &record.registration else { return BTreeMap::new() };
    if !instance::is_routable(record) {
        return BTreeMap::new();
    }

    let to_key_value = |projection: &Projection| {
        // A projection without an endpoint name uses the instance's first endpoint.
        let mut endpoints = registration.endpoints.iter();
        let is_selected =
            |endpoint: &&Endpoint| projection.endpoint.is_empty() || endpoint.name == projection.endpoint;
        let endpoint = endpoints.find(is_selected).filter(|endpoint| is_host(&endpoint.host))?;

        let mut key = prefix(projection)?;
        let value = match projection.into.as_ref()? {
            Into::Naming(_) => {
                escape(&registration.id, &mut key);
                naming_value(endpoint)
            }
            Into::Skydns(config) => {
                key.extend(dns_label(&registration.id).into_bytes());
                skydns_value(endpoint, instance::weight(record), config)
            }
        };
        Some((key, value))
    };

    record.projections.iter().filter_map(to_key_value).collect()
}

/// Adds the changes of an instance's projected keys to `step`; `None` stands for a missing record.
/// If two instances share a key, the last change wins.
pub fn project(step: &mut Step, before: Option<&InstanceRecord>, after: Option<&InstanceRecord>) {
    let has_weight = |record: &InstanceRecord| instance::weight(record) > 0;
    let was_published = before.is_some_and(has_weight);
    let is_published = after.is_some_and(has_weight);
    let before = before.map(projected_keys).unwrap_or_default();
    let after = after.map(projected_keys).unwrap_or_default();

    for key in before.keys().filter(|key| !after.contains_key(*key)) {
        step.set(key.clone(), None);
    }
    for (key, value) in after {
        let is_current = was_published && before.get(&key) == Some(&value);
        if is_published && !is_current {
            step.set(key, Some(value));
        }
    }
}

/// Makes `step` replace a record that is unchanged, together with its projected keys.
pub(super) fn replace_record(step: &mut Step, stored: &StoredInstance, record: &InstanceRecord, lease: i64) {
    stored.require_unchanged(step);
    step.put(stored.kv.key.clone(), record, lease);
    project(step, Some(&stored.record), Some(record));
}

/// Returns the prefix of a projection's keys with its separator, or `None` for an unknown kind.
pub fn prefix(projection: &Projection) -> Option<Vec<u8>> {
    let prefix = match projection.into.as_ref()? {
        Into::Naming(Naming { target }) => format!("{target}/"),
        Into::Skydns(SkyDns { domain, path, .. }) => {
            let path = if path.is_empty() { DEFAULT_PATH } else { path };
            // SkyDNS stores a domain's labels in reverse order.
            let labels = domain.rsplit('.').collect::<Vec<_>>().join("/");
            format!("{path}/{labels}/")
        }
    };
    Some(prefix.into_bytes())
}

/// Returns whether the key prefix of either projection starts with the key prefix of the other.
pub fn overlap(left: &Projection, right: &Projection) -> bool {
    match (prefix(left), prefix(right)) {
        (Some(left), Some(right)) => left.starts_with(&right) || right.starts_with(&left),
        _ => false,
    }
}

/// Validates each projection, and that none overlaps another one or the reserved prefix.
pub fn validate(projections: &[Projection]) -> Result<(), Refusal> {
    if projections.len() > PROJECTIONS_MAX {
        let count = projections.len();
        return Err(invalid(format!("at most {PROJECTIONS_MAX} projections are allowed, got {count}")));
    }

    for (index, projection) in projections.iter().enumerate() {
        match &projection.into {
            Some(Into::Naming(config)) => validate_naming(config)?,
            Some(Into::Skydns(config)) => validate_skydns(config)?,
            None => return Err(invalid("projection has no type; set `naming` or `skydns`")),
        }
        if projection.endpoint.len() > TARGET_BYTES_MAX {
            return Err(invalid(format!(
                "a projection's endpoint name must be at most {TARGET_BYTES_MAX} bytes long, got {}",
                projection.endpoint.len()
            )));
        }

        let prefix = prefix(projection).unwrap_or_default();
        if prefix.starts_with(ROOT.as_bytes()) || ROOT.as_bytes().starts_with(&prefix) {
            let prefix = String::from_utf8_lossy(&prefix);
            let root = String::from_utf8_lossy(ROOT.as_bytes());
            return Err(invalid(format!(
                "projection prefix {prefix:?} overlaps the reserved prefix {root:?}; choose another prefix"
            )));
        }
        if projections[..index].iter().any(|other| overlap(projection, other)) {
            let prefix = String::from_utf8_lossy(&prefix);
            return Err(invalid(format!("two projections overlap at {prefix:?}; use separate prefixes")));
        }
    }
    Ok(())
}

fn validate_naming(Naming { target }: &Naming) -> Result<(), Refusal> {
    let is_bounded = (1..=TARGET_BYTES_MAX).contains(&target.len());
    if is_bounded && !target.ends_with('/') && !target.bytes().any(|byte| byte.is_ascii_control()) {
        return Ok(());
    }

    Err(invalid(format!(
        "invalid target {target:?}: expected the part after `etcd:///`, 1 to {TARGET_BYTES_MAX} bytes without a trailing `/`"
    )))
}

/// Validates a SkyDNS projection. An empty path and a TTL of 0 mean that the field is not set.
fn validate_skydns(SkyDns { domain, path, ttl_s }: &SkyDns) -> Result<(), Refusal> {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| is_name_byte(byte) && !byte.is_ascii_uppercase())
            && label != WILDCARD
    };
    if domain.len() > DOMAIN_BYTES_MAX || !domain.split('.').all(is_label) {
        return Err(invalid(format!(
            "invalid domain {domain:?}: expected at most {DOMAIN_BYTES_MAX} bytes of dot-separated labels of `a-z`, `0-9`, `-` and `_`"
        )));
    }

    let is_segment =
        |segment: &str| (1..=LABEL_BYTES_MAX).contains(&segment.len()) && segment.bytes().all(is_name_byte);
    if !path.is_empty() && !path.strip_prefix('/').is_some_and(is_segment) {
        return Err(invalid(format!("invalid path {path:?}: expected one segment, such as `/skydns`")));
    }

    if *ttl_s != 0 { check::ttl_s(*ttl_s) } else { Ok(()) }
}

/// Returns whether `host` is non-empty and has only the characters of a host name or IP address.
/// Such a host needs no escaping in JSON.
fn is_host(host: &str) -> bool {
    !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte))
}

/// Formats an endpoint for etcd's gRPC resolver. The host needs no escaping; see [`is_host`]. The
/// optional metadata is left out: grpc-go compares it with `==`, which panics for most types.
fn naming_value(Endpoint { host, port, .. }: &Endpoint) -> String {
    let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    format!(r#"{{"Op":0,"Addr":"{host}:{port}"}}"#)
}

/// Formats an endpoint as a SkyDNS record. The host needs no escaping; see [`is_host`].
fn skydns_value(Endpoint { host, port, .. }: &Endpoint, weight: u32, config: &SkyDns) -> String {
    // CoreDNS reads a weight of 0 as unset, which means 100.
    let weight = weight.max(1);
    let ttl_s = skydns_ttl_s(config);
    format!(r#"{{"host":"{host}","port":{port},"weight":{weight},"ttl":{ttl_s}}}"#)
}

fn skydns_ttl_s(config: &SkyDns) -> i64 {
    if config.ttl_s > 0 { config.ttl_s } else { DEFAULT_TTL_S }
}

/// Returns the time for which a leaving instance must keep its port open under these projections.
pub fn shutdown_delay_s(projections: &[Projection]) -> i64 {
    let dns_ttls_s = projections.iter().filter_map(|projection| match projection.into.as_ref()? {
        Into::Skydns(config) => Some(skydns_ttl_s(config)),
        Into::Naming(_) => None,
    });
    tenure_proto::registry::shutdown_delay_s(dns_ttls_s.max())
}

/// Converts an instance id to a DNS label. An id that is not a valid label, or that looks like a
/// generated label, is sanitized and suffixed with a checksum to keep labels distinct.
fn dns_label(id: &str) -> String {
    let is_allowed = |letter: &char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || *letter == '-';
    let is_label = (1..=LABEL_BYTES_MAX).contains(&id.len())
        && id.chars().all(|letter| is_allowed(&letter))
        && !id.starts_with('-')
        && !id.ends_with('-');
    if is_label && id != WILDCARD && !ends_with_checksum(id) {
        return id.to_owned();
    }

    let letters = id.chars().map(|letter| letter.to_ascii_lowercase());
    let sanitized: String = letters
        .map(|letter| if is_allowed(&letter) { letter } else { '-' })
        .take(ID_PART_BYTES_MAX)
        .collect();
    match sanitized.trim_matches('-') {
        "" => format!("i-{:016x}", checksum(id)),
        sanitized => format!("{sanitized}-{:016x}", checksum(id)),
    }
}

fn ends_with_checksum(label: &str) -> bool {
    let end = label.rsplit_once('-').map(|(_, end)| end);
    end.is_some_and(|end| end.len() == 16 && end.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Hashes an id with 64-bit FNV-1a. A deliberate collision only makes two instances of one service
/// share a key.
fn checksum(id: &str) -> u64 {
    id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn invalid(text: impl std::convert::Into<String>) -> Refusal {
    Refusal::new(Reason::Invalid, text)
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::{Health, Registration};

    use super::*;

    fn naming_projection(target: &str) -> Projection {
        Projection { into: Some(Into::Naming(Naming { target: target.to_owned() })), endpoint: String::new() }
    }

    fn skydns_projection(domain: &str, path: &str) -> Projection {
        let domain = domain.to_owned();
        let path = path.to_owned();
        Projection { into: Some(Into::Skydns(SkyDns { domain, path, ttl_s: 0 })), endpoint: String::new() }
    }

    fn project_instance(projection: Projection, id: &str, host: &str) -> Vec<(String, String)> {
        let endpoint = |name: &str, port| Endpoint {
            name: name.to_owned(),
            host: host.to_owned(),
            port,
            protocol: String::new(),
        };
        let registration = Registration {
            id: id.to_owned(),
            endpoints: vec![endpoint("http", 80), endpoint("grpc", 90)],
            ..Registration::default()
        };
        let record = InstanceRecord {
            registration: Some(registration),
            health: Health::Passing.into(),
            projections: vec![projection],
            ..InstanceRecord::default()
        };

        projected_keys(&record)
            .into_iter()
            .map(|(key, value)| (String::from_utf8(key).unwrap(), value))
            .collect()
    }

    fn pair(key: &str, value: &str) -> Vec<(String, String)> {
        vec![(key.to_owned(), value.to_owned())]
    }

    #[test]
    fn projections_use_naming_and_skydns_formats() {
        let found = project_instance(naming_projection("services/web"), "10.0.0.1:80/a", "10.0.0.1");
        assert_eq!(found, pair("services/web/10.0.0.1:80%2Fa", r#"{"Op":0,"Addr":"10.0.0.1:80"}"#));

        let grpc = Projection { endpoint: "grpc".to_owned(), ..naming_projection("web") };
        assert_eq!(
            project_instance(grpc, "a", "fd00::1"),
            pair("web/a", r#"{"Op":0,"Addr":"[fd00::1]:90"}"#)
        );

        let found = project_instance(skydns_projection("web.services.local", ""), "a-1", "10.0.0.1");
        let value = r#"{"host":"10.0.0.1","port":80,"weight":100,"ttl":30}"#;
        assert_eq!(found, pair("/skydns/local/services/web/a-1", value));
    }

    #[test]
    fn projection_omits_missing_endpoints_and_invalid_hosts() {
        let other = Projection { endpoint: "metrics".to_owned(), ..naming_projection("web") };
        assert_eq!(project_instance(other, "a", "10.0.0.1"), []);
        for host in ["a\"b", "a b", "ä", "[::1]"] {
            assert_eq!(project_instance(naming_projection("web"), "a", host), [], "{host}");
        }
    }

    #[test]
    fn ids_map_to_distinct_valid_dns_labels() {
        let long = "x".repeat(128);
        let generated = dns_label("Web-1");
        let ids = [
            "web-1", "Web-1", "WEB-1", "web.1", "web/1", "-web-1", "any", "i", "ä", "ö", "-", &long,
            &generated,
        ];
        let labels: std::collections::BTreeSet<String> = ids.iter().map(|id| dns_label(id)).collect();

        assert_eq!(labels.len(), ids.len(), "{labels:?}");
        assert!(labels.contains("web-1") && !labels.contains("any"));
        for label in &labels {
            assert!(label.len() <= LABEL_BYTES_MAX && !label.starts_with('-') && !label.ends_with('-'));
            assert!(label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'));
        }
    }

    #[test]
    fn validation_rejects_malformed_and_overlapping_prefixes() {
        let refused = |projections: &[Projection]| validate(projections).is_err();

        for target in ["", "a/", "/_tenure", "/_tenure/registry/web/instance", "a\n", &"x".repeat(257)] {
            assert!(refused(&[naming_projection(target)]), "{target:?}");
        }
        for domain in ["", ".", "a..b", "A.local", "a.any.local", "a b", &"a.".repeat(100)] {
            assert!(refused(&[skydns_projection(domain, "")]), "{domain:?}");
        }
        for path in ["skydns", "/", "/a/b", "/_tenure", "/a b"] {
            assert!(refused(&[skydns_projection("web.local", path)]), "{path:?}");
        }

        let outer = skydns_projection("local", "");
        let inner = skydns_projection("web.local", "");
        assert!(overlap(&outer, &inner) && refused(&[outer.clone(), inner.clone()]));
        assert!(overlap(&naming_projection("/skydns/local"), &inner));
        assert!(!overlap(&naming_projection("web"), &naming_projection("web2")));

        let valid = [
            naming_projection("_tenure/web"),
            naming_projection("services/web"),
            skydns_projection("web.local", "/dns"),
            inner,
        ];
        assert!(!refused(&valid));
        assert!(refused(&[&valid[..], &[naming_projection("fifth")]].concat()));
        assert!(refused(&[Projection::default()]));
    }
}
