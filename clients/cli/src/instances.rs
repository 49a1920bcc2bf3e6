//! Shows the instances of a service.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tenure_client::proto::tenure::v1::service_range::Which;
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, Error};
use tonic::Code;

use crate::duration;
use crate::failure::Failure;
use crate::output::{self, escape};

/// Maximum number of instances whose checks are requested at a time.
const CHECKS_MAX: usize = 10_000;

pub const HEADER: &[&str] = &["INSTANCE", "ENDPOINTS", "HEALTH", "WEIGHT", "ROUTABLE", "STATE"];

/// Returns the service as text and JSON, or `None` if it has no instances.
pub async fn describe(client: &Client, name: &str) -> Result<Option<(String, Value)>, Failure> {
    let services = Some(ServiceRange { which: Some(Which::Service(name.to_owned())) });
    let mut request = LookupRequest { services, ..LookupRequest::default() };
    let mut instances = Vec::new();
    loop {
        let page = client.admin().lookup(request.clone()).await?;
        instances.extend(page.instances);
        match page.next {
            Some(next) => request.after = Some(next),
            None => break,
        }
    }
    if instances.is_empty() {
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

    let text = format!("service {}\n{}", escape(name), output::format_table(&header, rows));
    Ok(Some((text, json!({ "instances": objects }))))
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
        format!("{name}{}:{}", endpoint.host, endpoint.port)
    });
    let state = match &instance.drain {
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

fn health_name(health: Health) -> String {
    health.as_str_name().trim_start_matches("HEALTH_").to_lowercase()
}

pub fn to_json(instance: &Instance) -> Value {
    let registration = instance.registration.clone().unwrap_or_default();
    let endpoint_json =
        |endpoint: &Endpoint| json!({ "name": endpoint.name, "host": endpoint.host, "port": endpoint.port });

    json!({
        "id": registration.id,
        "endpoints": registration.endpoints.iter().map(endpoint_json).collect::<Vec<_>>(),
        "labels": registration.labels,
        "version": registration.version,
        "zone": registration.zone,
        "health": health_name(instance.health()),
        "note": instance.note,
        "weight": instance.weight,
        "routable": instance.routable,
        "draining": instance.drain.is_some(),
        "maintenance": instance.maintenance,
        "stale": instance.stale,
    })
}
