//! Validates requests before anything is sent to the store.

use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{
    DeregisterRequest, Drain, Endpoint, Health, Heartbeat, InstanceSelector, ListServicesRequest,
    LookupRequest, RegisterRequest, Registration, ServicePolicy, ServiceRange, SetHostDrainRequest,
    SetInstanceRequest, SetServicePolicyRequest, WatchInstancesRequest,
};

use super::{HEARTBEATS_MAX, policy};
use crate::check;
use crate::refusal::{Reason, Refusal};

const TEXT_BYTES_MAX: usize = 256;
const ENDPOINTS_MAX: usize = 16;
const PORT_MAX: u32 = 65_535;
pub const WEIGHT_MAX: u32 = 65_535;
const LOOKUP_MAX: u32 = 10_000;
const SERVICES_MAX: u32 = 1_000;
const COALESCE_MS_MAX: u32 = 60_000;
/// Maximum number of values per condition of a selector.
const SELECTED_MAX: usize = 64;

type Validation = Result<(), Refusal>;

/// Validates a request and returns its registration.
pub fn register(request: &RegisterRequest) -> Result<&Registration, Refusal> {
    let Some(registration) = &request.registration else {
        return Err(invalid("`registration` is required"));
    };

    check_names(&registration.service, &registration.id)?;
    check_incarnation(registration.incarnation, 1)?;
    if registration.sequence < 0 {
        return Err(invalid(format!("sequence must not be negative, got {}", registration.sequence)));
    }

    check::labels(&registration.labels)?;
    check_length("the version", &registration.version)?;
    check_length("the zone", &registration.zone)?;
    check_length("the machine", &registration.machine)?;
    if registration.ttl_s != 0 {
        check::ttl_s(registration.ttl_s)?;
    }
    if let Some(weight) = registration.weight.filter(|weight| *weight > WEIGHT_MAX) {
        return Err(invalid(format!("weight must be between 0 and {WEIGHT_MAX}, got {weight}")));
    }

    if registration.endpoints.len() > ENDPOINTS_MAX {
        let count = registration.endpoints.len();
        return Err(invalid(format!("at most {ENDPOINTS_MAX} endpoints are allowed, got {count}")));
    }
    registration.endpoints.iter().try_for_each(check_endpoint)?;

    if registration.remote && registration.session != 0 {
        return Err(invalid(
            "a remote instance cannot have a session, because the cluster keeps it registered",
        ));
    }
    if registration.remote && registration.endpoints.is_empty() {
        return Err(invalid("a remote instance requires an endpoint for health checks"));
    }

    check_health(request.health)?;
    check::note(&request.note)?;
    Ok(registration)
}

/// Refuses control characters in the texts of a registration, except in those that are `stored`.
pub fn printable(registration: &Registration, stored: Option<&Registration>) -> Validation {
    let is_stored = |text| stored.is_some_and(|stored| texts(stored).any(|(.., other)| other == text));
    let mut suspects = texts(registration).filter(|(.., text)| text.contains(char::is_control));
    suspects.try_for_each(
        |(reason, field, text)| if is_stored(text) { Ok(()) } else { check::printable(reason, field, text) },
    )
}

fn texts(registration: &Registration) -> impl Iterator<Item = (Reason, &'static str, &String)> {
    let Registration { service, id, zone, version, machine, endpoints, labels, .. } = registration;
    let own = [
        (Reason::NameInvalid, "the service name", service),
        (Reason::IdInvalid, "the instance id", id),
        (Reason::Invalid, "the zone", zone),
        (Reason::Invalid, "the version", version),
        (Reason::Invalid, "the machine", machine),
    ];

    let of_endpoints =
        endpoints.iter().flat_map(|Endpoint { name, host, protocol, .. }| [name, host, protocol]);
    own.into_iter()
        .chain(of_endpoints.map(|text| (Reason::Invalid, "an endpoint", text)))
        .chain(labels.keys().map(|name| (Reason::LabelsInvalid, "a label name", name)))
}

fn check_endpoint(endpoint: &Endpoint) -> Validation {
    for (field, value) in
        [("name", &endpoint.name), ("host", &endpoint.host), ("protocol", &endpoint.protocol)]
    {
        check_length(&format!("an endpoint's {field}"), value)?;
    }

    if endpoint.host.is_empty() {
        return Err(invalid("an endpoint's host is required"));
    }
    if !(1..=PORT_MAX).contains(&endpoint.port) {
        return Err(invalid(format!(
            "an endpoint's port must be between 1 and {PORT_MAX}, got {}",
            endpoint.port
        )));
    }
    Ok(())
}

pub fn heartbeats(heartbeats: &[Heartbeat]) -> Validation {
    if heartbeats.len() > HEARTBEATS_MAX {
        let count = heartbeats.len();
        return Err(invalid(format!(
            "at most {HEARTBEATS_MAX} heartbeats are allowed per message, got {count}"
        )));
    }

    for beat in heartbeats {
        check_names(&beat.service, &beat.id)?;
        check_incarnation(beat.incarnation, 1)?;
        check_health(beat.health)?;
        check::note(&beat.note)?;
    }
    Ok(())
}

pub fn deregister(request: &DeregisterRequest) -> Validation {
    check::note(&request.failure)?;
    check_names(&request.service, &request.id)?;
    // The incarnation 0 is allowed here, and matches any instance.
    check_incarnation(request.incarnation, 0)
}

/// Validates a request and returns its change.
pub fn set_instance(request: &SetInstanceRequest) -> Result<&Change, Refusal> {
    check_names(&request.service, &request.id)?;
    let Some(change) = &request.change else {
        return Err(invalid("the request specifies no change; set drain, undrain, maintenance or weight"));
    };

    match change {
        Change::Drain(drain) => check_drain(drain)?,
        Change::Undrain(false) => {
            return Err(invalid("`undrain` must be true; to start a drain, set `drain`"));
        }
        Change::Undrain(true) | Change::Maintenance(_) | Change::Weight(_) => {}
    }
    Ok(change)
}

fn check_drain(drain: &Drain) -> Validation {
    // A deadline of 0 selects the default.
    if drain.deadline_s != 0 {
        check::ttl_s(drain.deadline_s)?;
    }
    if tenure_proto::tenure::v1::drain::End::try_from(drain.end).is_err() {
        return Err(invalid(format!("invalid drain end action {}", drain.end)));
    }
    check::host(&drain.host)?;
    check::note(&drain.reason)
}

pub fn set_host_drain(request: &SetHostDrainRequest) -> Validation {
    if request.elections && !request.service.is_empty() {
        return Err(Refusal::new(Reason::Invalid, "a drain for one service cannot include elections"));
    }
    check::hosts(&request.aliases, crate::drained_hosts::NAMES_MAX - 1)?;
    check::host(&request.host)?;
    if normalize_host(&request.host).is_empty() {
        return Err(invalid("`host` is required"));
    }
    check_length("the service name", &request.service)?;
    check::note(&request.reason)
}

pub fn lookup(request: &LookupRequest) -> Validation {
    check_services(request.services.as_ref())?;
    check_selector(request.selector.as_ref())?;

    if request.limit > LOOKUP_MAX {
        return Err(invalid(format!("limit must be between 1 and {LOOKUP_MAX}, got {}", request.limit)));
    }
    if request.after.as_ref().is_some_and(|after| after.revision <= 0) {
        return Err(invalid("`after` has no revision; pass `next` from the previous response unchanged"));
    }
    Ok(())
}

pub fn watch(request: &WatchInstancesRequest) -> Validation {
    check_services(request.services.as_ref())?;
    check_selector(request.selector.as_ref())?;

    if request.after_revision < 0 {
        return Err(invalid(format!("after_revision must not be negative, got {}", request.after_revision)));
    }
    if request.coalesce_ms > COALESCE_MS_MAX {
        let ms = request.coalesce_ms;
        return Err(invalid(format!("coalesce_ms must be between 0 and {COALESCE_MS_MAX}, got {ms}")));
    }
    Ok(())
}

pub fn list_services(request: &ListServicesRequest) -> Validation {
    check_length("the prefix", &request.prefix)?;
    check_length("`after`", &request.after)?;
    if request.limit > SERVICES_MAX {
        return Err(invalid(format!("limit must be between 1 and {SERVICES_MAX}, got {}", request.limit)));
    }
    Ok(())
}

/// Validates a request and returns its policy.
pub fn set_policy(request: &SetServicePolicyRequest) -> Result<&ServicePolicy, Refusal> {
    service(&request.service)?;
    match &request.policy {
        Some(policy) => policy::validate(policy).map(|()| policy),
        None => Err(invalid("`policy` is required; an empty policy selects all defaults")),
    }
}

pub fn service(service: &str) -> Validation {
    check::name("service", service)
}

fn check_names(service: &str, id: &str) -> Validation {
    check::name("service", service)?;
    check::id("instance", id)
}

fn check_services(services: Option<&ServiceRange>) -> Validation {
    match services.and_then(|services| services.which.as_ref()) {
        Some(Which::Service(service)) => check::name("service", service),
        Some(Which::Prefix(prefix)) => check_length("the prefix", prefix),
        None => Ok(()),
    }
}

fn check_selector(selector: Option<&InstanceSelector>) -> Validation {
    let Some(selector) = selector else { return Ok(()) };
    check::labels(&selector.labels)?;

    for (field, count) in [
        ("zones", selector.zones.len()),
        ("versions", selector.versions.len()),
        ("healths", selector.healths.len()),
    ] {
        if count > SELECTED_MAX {
            return Err(invalid(format!(
                "a selector can have at most {SELECTED_MAX} values in `{field}`, got {count}"
            )));
        }
    }
    Ok(())
}

fn check_incarnation(incarnation: i64, min: i64) -> Validation {
    if incarnation >= min {
        return Ok(());
    }
    Err(invalid(format!(
        "incarnation must be at least {min}, got {incarnation}; use the start time of the process"
    )))
}

/// Validates a reported health. Only the registry may set LOST.
fn check_health(health: i32) -> Validation {
    match Health::try_from(health) {
        Ok(Health::Lost) => Err(invalid("an instance cannot report the health LOST; deregister it instead")),
        Ok(_) => Ok(()),
        Err(_) => Err(invalid(format!("invalid health status {health}"))),
    }
}

fn check_length(field: &str, text: &str) -> Validation {
    if text.len() <= TEXT_BYTES_MAX {
        return Ok(());
    }
    Err(invalid(format!("{field} must be at most {TEXT_BYTES_MAX} bytes long, got {}", text.len())))
}

fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::new(Reason::Invalid, text)
}
