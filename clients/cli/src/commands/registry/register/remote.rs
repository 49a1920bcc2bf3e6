//! Registers remote instances, and stores their health check in the service's policy.

use std::collections::BTreeMap;

use tenure_client::Client;
use tenure_health::format_probe;
use tenure_proto::tenure::v1::register_response::Outcome;
use tenure_proto::tenure::v1::{Health, HealthCheck, RegisterRequest, ServicePolicy};

use super::description::Planned;
use crate::commands::inspection::policy;
use crate::failure::Failure;
use crate::output::{escape, instances, print_line};

/// Stores the instances' health check in their service's policy, and registers them. Changes
/// nothing if their checks conflict, or if a running process has one of their IDs and `takeover` is
/// not set.
pub async fn register(client: &Client, planned: Vec<Planned>, takeover: bool) -> Result<(), Failure> {
    let mut services: BTreeMap<&str, Vec<&Planned>> = BTreeMap::new();
    for plan in &planned {
        services.entry(&plan.registration.service).or_default().push(plan);
    }

    let mut changes = Vec::new();
    for (service, plans) in &services {
        if !takeover {
            require_unused_ids(client, service, plans).await?;
        }
        if let Some(change) = plan_policy(client, service, plans).await? {
            changes.push((*service, change));
        }
    }

    // All services have passed their checks, so writing can start.
    for (service, (policy, revision)) in changes {
        policy::set_service(client, service, policy, revision).await?;
    }

    for Planned { registration, .. } in planned {
        let name = escape(&format!("{} of {}", registration.id, registration.service));
        // Replace any earlier registration with this ID, because it describes the same instance.
        let request =
            RegisterRequest { registration: Some(registration), takeover: true, ..Default::default() };
        let response = client.admin().register(request).await?;
        match response.outcome() {
            Outcome::Registered => {
                print_line(&format!("registered {name}; `tenure show` displays its health"))?
            }
            _ => {
                return Err(Failure::failed(format!("{name} was registered or removed concurrently; retry")));
            }
        }
    }
    Ok(())
}

/// Fails if a process keeps an instance with one of the planned IDs alive. Replacing that instance
/// would stop the process.
async fn require_unused_ids(client: &Client, service: &str, plans: &[&Planned]) -> Result<(), Failure> {
    let existing = instances::list(client, service).await?;
    let alive = existing.iter().filter(|instance| instance.health() != Health::Lost);
    let mut processes =
        alive.filter_map(|instance| instance.registration.as_ref()).filter(|other| !other.remote);

    match processes.find(|other| plans.iter().any(|plan| plan.registration.id == other.id)) {
        None => Ok(()),
        Some(other) => Err(Failure::not_acquired(format!(
            "{} of {service} is registered by a running process; choose another --id, or pass --takeover",
            other.id
        ))),
    }
}

/// Returns the policy that gives the instances their check, with the revision that it replaces.
/// Returns `None` if the policy can stay as it is. Fails if the check of the service's other remote
/// instances would change.
async fn plan_policy(
    client: &Client,
    service: &str,
    plans: &[&Planned],
) -> Result<Option<(ServicePolicy, i64)>, Failure> {
    let Some(requested) = plans.iter().find_map(|plan| plan.remote_check.as_ref()) else { return Ok(None) };

    // Settings without a flag are 0 in `requested`, and keep their current values.
    let (mut policy, revision) = policy::get_service(client, service).await?;
    let current = policy.check.clone().unwrap_or_default();
    let or_current = |requested: u32, current: u32| if requested == 0 { current } else { requested };
    let check = HealthCheck {
        endpoint: current.endpoint.clone(),
        every_s: or_current(requested.every_s, current.every_s),
        timeout_ms: or_current(requested.timeout_ms, current.timeout_ms),
        ..requested.clone()
    };
    if check == current {
        return Ok(None);
    }

    // Registering one instance must not change how the others are checked.
    let existing = instances::list(client, service).await?;
    let is_planned = |id: &str| plans.iter().any(|plan| plan.registration.id == id);
    let mut registrations = existing.iter().filter_map(|instance| instance.registration.as_ref());
    let other_remote =
        registrations.find(|registration| registration.remote && !is_planned(&registration.id));
    if policy.check.is_some()
        && let Some(other) = other_remote
    {
        return Err(Failure::failed(format!(
            "{} of {service} has different health check settings ({}), which apply to all remote instances; \
             omit --check, or change them with `tenure policy service {service}`",
            other.id,
            format_probe(&current)
        )));
    }

    policy.check = Some(check);
    Ok(Some((policy, revision)))
}
