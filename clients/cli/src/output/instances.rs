//! Shows the instances of a service.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message;
use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, Error};
use tenure_proto::registry::traffic_shares;
use tenure_recipes::ROOT;
use tonic::Code;

use crate::failure::Failure;
use crate::output::table::{Column, Table};
use crate::output::{escape, hex};
use crate::{duration, pages};

/// Maximum number of instances whose checks are requested at a time.
const CHECKS_MAX: usize = 10_000;

pub const INSTANCES: Table<Instance> = Table(&[
    Column::both("INSTANCE", "id", |instance| json!(id(instance))),
    Column::text("ENDPOINTS", |instance| {
        registration(instance).endpoints.iter().map(format_endpoint).collect()
    }),
    Column::both("HEALTH", "health", |instance| json!(health_name(instance.health()))),
    Column::both("WEIGHT", "weight", |instance| json!(instance.weight)),
    Column::both("ROUTABLE", "routable", |instance| json!(instance.routable)),
    Column::text("STATE", |instance| json!(state(instance))),
    Column::json("endpoints", |instance| {
        registration(instance).endpoints.iter().map(endpoint_json).collect()
    }),
    Column::json("machine", |instance| json!(registration(instance).machine)),
    Column::json("labels", |instance| json!(registration(instance).labels)),
    Column::json("version", |instance| json!(registration(instance).version)),
    Column::json("zone", |instance| json!(registration(instance).zone)),
    Column::json("note", |instance| json!(instance.note)),
    Column::json("draining", |instance| json!(instance.drain.is_some())),
    Column::json("drainReason", |instance| json!(instance.drain.as_ref().map_or("", |drain| &drain.reason))),
    Column::json("maintenance", |instance| json!(instance.maintenance)),
    Column::json("stale", |instance| json!(instance.stale)),
]);

/// Maximum number of instances that [`explain`] names; there may be more.
const EXPLAINED_MAX: usize = 5;

/// Returns the registered instances of a service.
pub async fn list(client: &Client, service: &str) -> Result<Vec<Instance>, Error> {
    Ok(lookup(client, service).await?.0.into_iter().filter(|instance| !instance.absent).collect())
}

/// Returns a service's instances with the failed ones, and its mass-loss protection if that is active.
pub async fn lookup(client: &Client, service: &str) -> Result<(Vec<Instance>, Option<Protection>), Error> {
    let found = pages::instances(client, Some(service), true).await?;
    Ok((found.instances, found.protections.last().and_then(|entry| entry.protection)))
}

/// Returns whether an ID is registered, has failed or has saved overrides. Returns true if the user
/// may not read the service.
pub async fn may_exist(client: &Client, service: &str, id: &str) -> Result<bool, Error> {
    match client.kv().get(ROOT.key(&["registry", service, "overrides", id])).await {
        Ok(response) if response.pairs.is_empty() => {}
        Ok(_) | Err(Error::Refused { code: Code::PermissionDenied, .. }) => return Ok(true),
        Err(error) => return Err(error),
    }

    let (instances, _) = lookup(client, service).await?;
    Ok(instances.iter().any(|instance| self::id(instance) == id))
}

/// Returns the IDs that are not among `instances` but will be drained or in maintenance when they
/// return.
async fn list_absent(
    client: &Client,
    service: &str,
    instances: &[Instance],
) -> Result<BTreeMap<String, InstanceOverrides>, Error> {
    let (prefix, _) = ROOT.below(&["registry", service, "overrides"]);
    let response = client.kv().get(prefix).prefix().await?;
    let decode = |pair: &tenure_proto::mvccpb::KeyValue| {
        let id = ROOT.segments(&pair.key)?.pop()?;
        let overrides = InstanceOverrides::decode(&pair.value[..]).ok()?;
        Some((id, overrides))
    };

    let mut absent: BTreeMap<String, InstanceOverrides> = response.pairs.iter().filter_map(decode).collect();
    absent.retain(|_, overrides| overrides.drain.is_some() || overrides.maintenance);
    for instance in instances {
        absent.remove(id(instance));
    }
    Ok(absent)
}

/// Returns the service as text and JSON, or `None` if nothing is known about it.
pub async fn describe(client: &Client, name: &str) -> Result<Option<(String, Value)>, Failure> {
    let (instances, protection) = lookup(client, name).await?;
    let absent = list_absent(client, name, &instances).await?;
    if instances.is_empty() && absent.is_empty() {
        return Ok(None);
    }

    let checks = latest_checks(client, name, &instances).await?;
    let checks: Vec<_> = instances.iter().map(|instance| checks.get(id(instance))).collect();
    let mut listing = INSTANCES.list(&instances);
    listing
        .add_optional("LATEST-CHECK", checks.iter().map(|check| check.map(format_check).unwrap_or_default()));
    listing.add_optional(
        "HOST",
        instances.iter().map(|instance| instance.hosts.first().cloned().unwrap_or_default()),
    );
    listing.add_optional("VERSION", instances.iter().map(|instance| registration(instance).version.clone()));
    listing.add_optional("LABELS", instances.iter().map(labels));
    listing.add_optional("NOTE", instances.iter().map(note));

    let mut objects = std::mem::take(&mut listing.objects);
    if checks.iter().any(Option::is_some) {
        for (object, check) in objects.iter_mut().zip(checks) {
            object["check"] = check.map_or(Value::Null, check_json);
        }
    }

    let mut text = format!("service {}\n{}", escape(name), listing.text());
    let mut absent_objects = Vec::new();
    for (id, InstanceOverrides { drain, maintenance, .. }) in &absent {
        let state = if *maintenance { "in maintenance" } else { "drained" };
        text += &format!("\n{} is not registered, and will be {state} when it registers again", escape(id));
        absent_objects.push(json!({ "id": id, "draining": drain.is_some(), "maintenance": maintenance }));
    }
    if let Some(protection) = &protection {
        text += &format!("\n{}", escape(&explain_protection(name, &instances, protection)));
    }

    let protection = protection.as_ref().map(protection_json);
    let (failed, registered): (Vec<_>, Vec<_>) =
        instances.iter().zip(objects).partition(|(one, _)| one.absent);
    let [failed, registered] =
        [failed, registered].map(|list| Value::from_iter(list.into_iter().map(|(_, json)| json)));
    let json = json!({ "instances": registered, "failed": failed, "absent": absent_objects, "protection": protection });
    Ok(Some((text, json)))
}

fn registration(instance: &Instance) -> &Registration {
    static NONE: LazyLock<Registration> = LazyLock::new(Registration::default);
    instance.registration.as_ref().unwrap_or(&NONE)
}

pub fn id(instance: &Instance) -> &str {
    &registration(instance).id
}

/// Formats the labels as `KEY=VALUE`, and tags by their name alone.
fn labels(instance: &Instance) -> String {
    let labels = registration(instance).labels.iter();
    let labels =
        labels.map(|(key, value)| if value.is_empty() { key.clone() } else { format!("{key}={value}") });
    labels.collect::<Vec<_>>().join(",")
}

/// Returns the reasons for the instance's health and for its drain.
fn note(instance: &Instance) -> String {
    let reasons = std::iter::once(&instance.note).chain(instance.drain.as_ref().map(|drain| &drain.reason));
    reasons.filter(|reason| !reason.is_empty()).cloned().collect::<Vec<_>>().join("; ")
}

/// Explains in one paragraph how many instances receive traffic, and why the others do not.
pub fn explain(name: &str, instances: &[Instance], protection: Option<&Protection>) -> String {
    let (routable, excluded): (Vec<_>, Vec<_>) = instances.iter().partition(|instance| instance.routable);
    let silent = routable.iter().filter(|instance| instance.stale).count();
    let alive = routable.len() - silent;
    let total = instances.len();
    let mut text = match silent {
        0 => format!("The service {name} has {alive} of {total} instances routable."),
        _ => format!(
            "The service {name} has {alive} of {total} instances alive and routable, and {silent} silent but still in rotation."
        ),
    };

    if let Some(protection) = protection {
        text += &format!(" {}", explain_protection(name, instances, protection));
    }
    let warning = || routable.iter().copied().filter(|instance| instance.health() == Health::Warning);
    if warning().next().is_some() {
        text += &format!(" In rotation despite a warning: {}.", format_ids(warning()));
    }
    if traffic_shares(&routable, |instance| instance.weight).len() < routable.len() {
        let standby = format_ids(routable.into_iter().filter(|instance| instance.weight == 0));
        text += &format!(" Weight 0 keeps traffic away from {standby}.");
    }

    for instance in excluded.iter().take(EXPLAINED_MAX) {
        let id = id(instance);
        let state = if instance.maintenance {
            "in maintenance".to_owned()
        } else if instance.drain.is_some() {
            "drained".to_owned()
        } else {
            health_name(instance.health())
        };
        text += &match note(instance).as_str() {
            "" => format!(" {id} is {state}."),
            note => format!(" {id} is {state} ({note})."),
        };
    }
    if excluded.len() > EXPLAINED_MAX {
        text += &format!(" `tenure show {name}` lists {} more.", excluded.len() - EXPLAINED_MAX);
    }
    text
}

/// Explains which instances a protection keeps, for how long, and how to end it.
fn explain_protection(name: &str, instances: &[Instance], protection: &Protection) -> String {
    let kept = format_ids(instances.iter().filter(|instance| instance.stale));
    let end = format_protection_end(protection);
    format!(
        "Mass-loss protection keeps {kept} without heartbeats {end}. If they are dead, run `tenure end-protection {name}`."
    )
}

/// Formats the conditions under which a protection ends.
pub fn format_protection_end(protection: &Protection) -> String {
    let Protection { until_unix_ms, needed, alive, .. } = *protection;
    // Version 0.2.0 records neither condition.
    if until_unix_ms == 0 {
        return "for at most the policy's --max-protect".to_owned();
    }
    let verb = if needed == 1 { "is" } else { "are" };
    format!("until {}, or until {needed} {verb} alive (now {alive})", duration::format_utc(until_unix_ms))
}

pub fn protection_json(protection: &Protection) -> Value {
    json!({
        "sinceUnixMs": protection.since_unix_ms,
        "untilUnixMs": protection.until_unix_ms,
        "needed": protection.needed,
        "alive": protection.alive,
    })
}

/// Lists the first [`EXPLAINED_MAX`] IDs, and counts the others.
fn format_ids<'a>(instances: impl Iterator<Item = &'a Instance>) -> String {
    let mut ids = instances.map(id);
    let listed = ids.by_ref().take(EXPLAINED_MAX).collect::<Vec<_>>().join(", ");
    match ids.count() {
        0 => listed,
        others => format!("{listed} and {others} more"),
    }
}

/// Fetches the latest server-side health check results, keyed by instance ID. The servers check
/// only instances that are registered as remote.
async fn latest_checks(
    client: &Client,
    service: &str,
    instances: &[Instance],
) -> Result<BTreeMap<String, LatestCheck>, Failure> {
    let remote =
        instances.iter().filter_map(|instance| instance.registration.as_ref().filter(|entry| entry.remote));
    let ids: Vec<String> = remote.map(|registration| registration.id.clone()).collect();

    let mut checks = BTreeMap::new();
    for ids in ids.chunks(CHECKS_MAX) {
        let request = InspectChecksRequest { service: service.to_owned(), ids: ids.to_vec() };
        let response = client.admin().inspect_checks(request).await?;
        checks.extend(response.checks.into_iter().map(|check| (check.id.clone(), check)));
    }
    Ok(checks)
}

fn format_check(check: &LatestCheck) -> String {
    let ago = duration::format_age(check.unix_ms);
    let latency_ms = f64::from(check.latency_us) / 1_000.0;
    match check.reason.as_str() {
        "" => format!("{} in {latency_ms:.1} ms, {ago} ago", health_name(check.health())),
        reason => format!("{}: {reason}, {ago} ago", health_name(check.health())),
    }
}

fn check_json(check: &LatestCheck) -> Value {
    json!({
        "health": health_name(check.health()),
        "reason": check.reason,
        "latencyUs": check.latency_us,
        "member": hex(check.member_id),
        "unixMs": check.unix_ms,
    })
}

fn format_endpoint(endpoint: &Endpoint) -> String {
    let name = if endpoint.name.is_empty() { String::new() } else { format!("{}=", endpoint.name) };
    name + &tenure_health::format_authority(&endpoint.host, endpoint.port)
}

fn endpoint_json(endpoint: &Endpoint) -> Value {
    json!({ "name": endpoint.name, "host": endpoint.host, "port": endpoint.port })
}

fn state(instance: &Instance) -> &'static str {
    match &instance.drain {
        _ if instance.absent => "absent",
        Some(drain) if drain.over => "drained",
        Some(_) => "draining",
        None if instance.maintenance => "maintenance",
        None if instance.stale => "silent",
        None => "-",
    }
}

pub fn health_name(health: Health) -> String {
    health.as_str_name().trim_start_matches("HEALTH_").to_lowercase()
}
