//! Remote instances: the members check their health and send their heartbeats. This module
//! validates a policy's health check, and follows the services that have one.

use std::collections::BTreeMap;

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::{HealthCheck, Registration, ServicePolicy};

use super::Registry;
use super::keys;
use super::lookup::{LATEST, Scan};
use super::policy;
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::Freshness;
use crate::refusal::{Reason, Refusal};

const DEFAULT_INTERVAL_S: u32 = 10;
const INTERVAL_S_MAX: u32 = 3_600;
const DEFAULT_TIMEOUT_MS: u32 = 2_000;
const TIMEOUT_MS_MAX: u32 = 60_000;
const TEXT_BYTES_MAX: usize = 256;
const HEADER_BYTES_MAX: usize = 4_096;
const CA_BYTES_MAX: usize = 8_192;
/// Headers that decide where a request ends. The check sets them itself.
const RESERVED_HEADERS: [&str; 3] = ["connection", "content-length", "transfer-encoding"];

/// Returns the time between two checks, in milliseconds.
pub fn interval_ms(check: &HealthCheck) -> u64 {
    1_000 * u64::from(if check.every_s == 0 { DEFAULT_INTERVAL_S } else { check.every_s })
}

/// Refuses a limited user's registration if it would direct the headers of the check to a new address.
pub(super) fn check_recipient(
    policy: &ServicePolicy,
    registration: &Registration,
    stored: Option<&Registration>,
) -> Result<(), Failure> {
    let has_headers = policy.check.as_ref().is_some_and(|check| !check.headers.is_empty());
    let is_known = stored.is_some_and(|stored| stored.remote && stored.endpoints == registration.endpoints);
    if !has_headers || !registration.remote || is_known {
        return Ok(());
    }

    Err(Failure::Denied(format!(
        "the health check of service {:?} has headers, which the instance's host would receive, so registering \
         or moving a remote instance needs the role root",
        registration.service
    )))
}

/// Returns the minimum TTL of a remote instance in seconds: six check intervals, capped at two
/// minutes. With six intervals, reporting every second check result suffices to renew the lease.
pub(super) fn ttl_min_s(check: &HealthCheck) -> i64 {
    const TTL_MIN_S_MAX: u64 = 120;
    i64::try_from((6 * interval_ms(check) / 1_000).min(TTL_MIN_S_MAX)).unwrap_or_default()
}

/// Returns the time after which a check without a response has failed, in milliseconds.
pub fn timeout_ms(check: &HealthCheck) -> u64 {
    u64::from(if check.timeout_ms == 0 { DEFAULT_TIMEOUT_MS } else { check.timeout_ms.min(TIMEOUT_MS_MAX) })
}

/// Validates a health check. Errors never contain the value of a header.
pub fn validate(check: &HealthCheck) -> Result<(), Refusal> {
    let invalid = |text: String| Err(Refusal::new(Reason::Invalid, text));
    match &check.question {
        Some(Question::Http(path)) if !is_path(path) => {
            return invalid(format!(
                "invalid health check path {path:?}: expected a path such as /healthz, at most {TEXT_BYTES_MAX} bytes long"
            ));
        }
        Some(Question::Grpc(service)) if service.len() > TEXT_BYTES_MAX => {
            return invalid(format!("the health check's gRPC service name exceeds {TEXT_BYTES_MAX} bytes"));
        }
        None | Some(Question::Tcp(false)) => {
            return invalid("the health check has no type; set `http`, `tcp` or `grpc`".to_owned());
        }
        Some(_) => {}
    }

    if check.endpoint.len() > TEXT_BYTES_MAX {
        return invalid(format!("the health check's endpoint name exceeds {TEXT_BYTES_MAX} bytes"));
    }

    for (name, value, max) in [
        ("every_s", check.every_s, INTERVAL_S_MAX),
        ("timeout_ms", check.timeout_ms, TIMEOUT_MS_MAX),
        ("port", check.port, u16::MAX.into()),
    ] {
        if value > max {
            return invalid(format!("health check field {name} must be between 0 and {max}, got {value}"));
        }
    }
    validate_request(check).or_else(invalid)
}

/// Validates the settings that become part of the request.
fn validate_request(check: &HealthCheck) -> Result<(), String> {
    let is_http = matches!(check.question, Some(Question::Http(_)));
    if !is_http && (check.tls.is_some() || !check.headers.is_empty()) {
        return Err("only an HTTP health check can have headers or use TLS".to_owned());
    }

    let name = &check.server_name;
    if name.len() > TEXT_BYTES_MAX || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("invalid health check server name {name:?}: expected a host name or an address"));
    }

    let ca_bytes = check.tls.as_ref().map_or(0, |tls| tls.ca_pem.len());
    if ca_bytes > CA_BYTES_MAX {
        return Err(format!(
            "the health check's CA certificates must be at most {CA_BYTES_MAX} bytes long, got {ca_bytes}"
        ));
    }

    let header_bytes: usize = check.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    if header_bytes > HEADER_BYTES_MAX {
        return Err(format!(
            "the health check's headers must be at most {HEADER_BYTES_MAX} bytes long, got {header_bytes}"
        ));
    }
    check.headers.iter().try_for_each(|(name, value)| validate_header(name, value))
}

fn validate_header(name: &str, value: &str) -> Result<(), String> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_token) {
        return Err("invalid name of a health check header: expected letters, digits and `-`".to_owned());
    }
    if RESERVED_HEADERS.iter().any(|reserved| name.eq_ignore_ascii_case(reserved)) {
        return Err(format!("a health check cannot set the header {name}; remove it"));
    }
    if value.chars().any(|character| character.is_control() && character != '\t') {
        return Err(format!("the value of the health check header {name} contains a control character"));
    }
    Ok(())
}

fn is_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= TEXT_BYTES_MAX && path.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The policies of all services that have a check, followed as they change.
pub struct CheckedServices<P: Primitives> {
    policies: BTreeMap<String, ServicePolicy>,
    changes: P::Changes,
}

impl<P: Primitives> Registry<P> {
    /// Reads the policies that have a health check, and watches for changes.
    pub async fn checked_services(&self) -> Result<CheckedServices<P>, Failure> {
        let range = keys::policies("");
        let mut policies = BTreeMap::new();
        let collect = |kv| {
            apply_event(&mut policies, &kv, EventType::Put);
        };
        let revision = self.scan(&range, LATEST, Freshness::Linearizable, Scan::WithValues, collect).await?;

        let changes = self.primitives.watch(range.0, range.1, revision + 1).await?;
        Ok(CheckedServices { policies, changes })
    }
}

impl<P: Primitives> CheckedServices<P> {
    pub fn policies(&self) -> &BTreeMap<String, ServicePolicy> {
        &self.policies
    }

    /// Waits until [`CheckedServices::policies`] change. Services without a health check do not
    /// count, because the caller compares all policies. Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Failure> {
        let mut has_changed = false;
        while !has_changed {
            for event in &self.changes.next().await?.events {
                if let Some(kv) = &event.kv {
                    has_changed |= apply_event(&mut self.policies, kv, event.r#type());
                }
            }
        }
        Ok(())
    }
}

/// Applies a policy event to `policies`, keeping only the services that have a health check.
/// Returns whether the event concerns such a service.
fn apply_event(policies: &mut BTreeMap<String, ServicePolicy>, kv: &KeyValue, event_type: EventType) -> bool {
    let Some(service) = keys::parse_policy_key(&kv.key) else { return false };
    let policy = policy::decode(Some(kv));
    if event_type == EventType::Put && policy.check.is_some() {
        policies.insert(service, policy);
        true
    } else {
        policies.remove(&service).is_some()
    }
}
