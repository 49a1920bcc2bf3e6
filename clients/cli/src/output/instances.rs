//! Shows the instances of a service.

use std::collections::BTreeMap;

use prost::Message;
use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::service_range::Which;
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, Error};
use tenure_recipes::Root;
use tenure_recipes::registry::traffic_shares;
use tonic::Code;

use crate::duration;
use crate::failure::Failure;
use crate::output::{self, escape};

/// Maximum number of instances whose checks are requested at a time.
const CHECKS_MAX: usize = 10_000;

pub const HEADER: &[&str] = &["INSTANCE", "ENDPOINTS", "HEALTH", "WEIGHT", "ROUTABLE", "STATE"];

/// Maximum number of instances that [`explain`] names; there may be more.
const EXPLAINED_MAX: usize = 5;

/// Returns the cell of an optional column.
type Cell = fn(&Instance) -> String;

/// Columns that `show` adds if any instance has a value for them.
const OPTIONAL_COLUMNS: [(&str, Cell); 4] =
    [("HOST", host), ("VERSION", version), ("LABELS", labels), ("NOTE", note)];

/// Returns the registered instances of a service.
pub async fn list(client: &Client, service: &str) -> Result<Vec<Instance>, Error> {
    Ok(lookup(client, service).await?.0.into_iter().filter(|instance| !instance.absent).collect())
}

/// Returns a service's instances with the failed ones, and its mass-loss protection if that is active.
pub async fn lookup(client: &Client, service: &str) -> Result<(Vec<Instance>, Option<Protection>), Error> {
    let services = Some(ServiceRange { which: Some(Which::Service(service.to_owned())) });
    let mut request = LookupRequest { services, detail: true, ..LookupRequest::default() };
    let mut instances = Vec::new();
    loop {
        let page = client.admin().lookup(request.clone()).await?;
        instances.extend(page.instances);
        match page.next {
            Some(next) => request.after = Some(next),
            None => return Ok((instances, page.protections.first().and_then(|entry| entry.protection))),
        }
    }
}

/// Returns whether an ID is registered, has failed or has saved overrides. Returns true if the user
/// may not read the service.
pub async fn may_exist(client: &Client, service: &str, id: &str) -> Result<bool, Error> {
    match client.kv().get(Root::server().key(&["registry", service, "overrides", id])).await {
        Ok(response) if response.pairs.is_empty() => {}
        Ok(_) | Err(Error::Refused { code: Code::PermissionDenied, .. }) => return Ok(true),
        Err(error) => return Err(error),
    }

    let (instances, _) = lookup(client, service).await?;
    Ok(instances.iter().flat_map(|instance| &instance.registration).any(|registration| registration.id == id))
}

/// Returns the IDs that are not among `instances` but will be drained or in maintenance when they
/// return.
async fn list_absent(
    client: &Client,
    service: &str,
    instances: &[Instance],
) -> Result<BTreeMap<String, InstanceOverrides>, Error> {
    let root = Root::server();
    let (prefix, _) = root.below(&["registry", service, "overrides"]);
    let response = client.kv().get(prefix).prefix().await?;
    let decode = |pair: &tenure_proto::mvccpb::KeyValue| {
        let id = root.segments(&pair.key)?.pop()?;
        let overrides = InstanceOverrides::decode(&pair.value[..]).ok()?;
        Some((id, overrides))
    };

    let mut absent: BTreeMap<String, InstanceOverrides> = response.pairs.iter().filter_map(decode).collect();
    absent.retain(|_, overrides| overrides.drain.is_some() || overrides.maintenance);
    for registration in instances.iter().filter_map(|instance| instance.registration.as_ref()) {
        absent.remove(&registration.id);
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
    let mut rows: Vec<Vec<String>> = instances.iter().map(row).collect();
    let mut objects: Vec<Value> = instances.iter().map(to_json).collect();
    let mut header = HEADER.to_vec();
    if !checks.is_empty() {
        header.push("LATEST-CHECK");
        for (row, object) in rows.iter_mut().zip(&mut objects) {
            // The first cell is the instance ID.
            let check = row.first().and_then(|id| checks.get(id));
            row.push(check.map_or_else(|| "-".into(), format_check));
            object["check"] = check.map_or(Value::Null, check_json);
        }
    }
    add_optional_columns(&mut header, &mut rows, &instances);

    let mut text = format!("service {}\n{}", escape(name), output::format_table(&header, rows));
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

/// Appends each of [`OPTIONAL_COLUMNS`] for which any instance has a value. `rows` has one row per
/// instance, in the same order.
fn add_optional_columns(header: &mut Vec<&'static str>, rows: &mut [Vec<String>], instances: &[Instance]) {
    for (title, format_cell) in OPTIONAL_COLUMNS {
        let cells: Vec<String> = instances.iter().map(format_cell).collect();
        if cells.iter().all(String::is_empty) {
            continue;
        }

        header.push(title);
        for (row, cell) in rows.iter_mut().zip(cells) {
            row.push(if cell.is_empty() { "-".into() } else { cell });
        }
    }
}

fn host(instance: &Instance) -> String {
    instance.hosts.first().cloned().unwrap_or_default()
}

fn version(instance: &Instance) -> String {
    instance.registration.as_ref().map(|registration| registration.version.clone()).unwrap_or_default()
}

/// Formats the labels as `KEY=VALUE`, and tags by their name alone.
fn labels(instance: &Instance) -> String {
    let labels = instance.registration.iter().flat_map(|registration| &registration.labels);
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
        let id = instance.registration.as_ref().map_or("", |registration| &registration.id);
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
    format!("until {}, or until {needed} are alive (now {alive})", duration::format_utc(until_unix_ms))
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
    let mut ids = instances.filter_map(|instance| Some(instance.registration.as_ref()?.id.as_str()));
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
        match client.admin().inspect_checks(request).await {
            Ok(response) => checks.extend(response.checks.into_iter().map(|check| (check.id.clone(), check))),
            // Earlier server versions do not have this RPC.
            Err(Error::Refused { code: Code::Unimplemented, .. }) => break,
            Err(error) => return Err(error.into()),
        }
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
        "member": format!("{:x}", check.member_id),
        "unixMs": check.unix_ms,
    })
}

/// Returns the cells for the columns of [`HEADER`].
pub fn row(instance: &Instance) -> Vec<String> {
    let registration = instance.registration.clone().unwrap_or_default();
    let endpoints = registration.endpoints.iter().map(|endpoint| {
        let name = if endpoint.name.is_empty() { String::new() } else { format!("{}=", endpoint.name) };
        name + &tenure_health::format_authority(&endpoint.host, endpoint.port)
    });
    let state = match &instance.drain {
        _ if instance.absent => "absent",
        Some(drain) if drain.over => "drained",
        Some(_) => "draining",
        None if instance.maintenance => "maintenance",
        None if instance.stale => "stale",
        None => "-",
    };

    vec![
        registration.id.clone(),
        endpoints.collect::<Vec<_>>().join(","),
        health_name(instance.health()),
        instance.weight.to_string(),
        if instance.routable { "yes".into() } else { "no".into() },
        state.into(),
    ]
}

pub fn health_name(health: Health) -> String {
    health.as_str_name().trim_start_matches("HEALTH_").to_lowercase()
}

pub fn to_json(instance: &Instance) -> Value {
    let registration = instance.registration.clone().unwrap_or_default();
    let endpoint_json =
        |endpoint: &Endpoint| json!({ "name": endpoint.name, "host": endpoint.host, "port": endpoint.port });

    json!({
        "id": registration.id,
        "endpoints": registration.endpoints.iter().map(endpoint_json).collect::<Vec<_>>(),
        "machine": registration.machine,
        "labels": registration.labels,
        "version": registration.version,
        "zone": registration.zone,
        "health": health_name(instance.health()),
        "note": instance.note,
        "weight": instance.weight,
        "routable": instance.routable,
        "draining": instance.drain.is_some(),
        "drainReason": instance.drain.as_ref().map_or("", |drain| &drain.reason),
        "maintenance": instance.maintenance,
        "stale": instance.stale,
    })
}
