//! Reads the instances with their hosts, and the kept drains of hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tenure_client::{Client, Error};
use tenure_proto::tenure::v1::{Drain, HostDrain, Instance, ListHostDrainsRequest, Registration};
use tenure_recipes::registry::{HostIndex, host_names};

use super::table::{Column, Listing, Table};
use super::warn;
use crate::{duration, pages};

/// Each host has its name.
const HOSTS: Table<(String, Host)> = Table(&[
    Column::both("HOST", "name", |(name, _)| json!(name)),
    Column::text("ALIASES", |(_, host)| join(host.aliases.iter().cloned().collect())),
    Column::both("INSTANCES", "instances", |(_, host)| json!(host.instances)),
    Column::both("ROUTABLE", "routable", |(_, host)| json!(host.routable)),
    Column::both("ELECTIONS", "elections", |(_, host)| json!(host.elections.len())),
    Column::both("LEADS", "leads", |(_, host)| json!(host.leads)),
    Column::text("KEPT-DRAIN", |(_, host)| join(host.drains.iter().map(describe_drain).collect())),
    Column::json("aliases", |(_, host)| json!(host.aliases)),
    Column::json("keptDrains", |(_, host)| host.drains.iter().map(drain_json).collect()),
]);

/// An instance with its host.
pub struct Placed {
    pub registration: Registration,
    pub drain: Option<Drain>,
    pub is_routable: bool,
    /// It has failed, and is no longer registered.
    pub is_absent: bool,
    /// The names that the instance itself gives for its host.
    pub names: Vec<String>,
    /// The host under which it is listed; empty if it has neither a name nor an endpoint.
    pub host: String,
}

/// Returns the instances of one service or of all, with the failed ones.
pub async fn place_instances(client: &Client, service: Option<String>) -> Result<Vec<Placed>, Error> {
    let mut index = HostIndex::default();
    let mut placed = Vec::new();

    let found = pages::instances(client, service.as_deref(), true).await?;
    for Instance { registration, drain, routable, absent, .. } in found.instances {
        let registration = registration.unwrap_or_default();
        let names = host_names(&registration);
        index.add(&names);
        placed.push(Placed {
            registration,
            drain,
            is_routable: routable,
            is_absent: absent,
            names,
            host: String::new(),
        });
    }

    for instance in &mut placed {
        instance.host = index.host_of(&instance.names).unwrap_or_default().to_owned();
    }
    Ok(placed)
}

/// Returns all kept drains, or those that name `service`.
pub async fn kept_drains(client: &Client, service: Option<String>) -> Result<Vec<HostDrain>, Error> {
    let request = ListHostDrainsRequest { service: service.unwrap_or_default() };
    Ok(client.admin().list_host_drains(request).await?.drains)
}

#[derive(Default)]
struct Host {
    aliases: BTreeSet<String>,
    instances: usize,
    routable: usize,
    /// The elections in which it stands or leads.
    elections: BTreeSet<String>,
    leads: usize,
    drains: Vec<HostDrain>,
}

/// Returns the hosts that have instances, candidates or a kept drain.
pub async fn list(client: &Client, prefix: &str) -> Result<Listing, Error> {
    let mut hosts: BTreeMap<String, Host> = BTreeMap::new();
    for instance in place_instances(client, None).await? {
        let host = hosts.entry(instance.host.clone()).or_default();
        host.aliases.extend(instance.names.into_iter().filter(|name| *name != instance.host));
        host.instances += usize::from(!instance.is_absent);
        host.routable += usize::from(instance.is_routable);
    }

    let elections = match pages::elections_with_placements(client).await {
        Err(Error::Refused { code: tonic::Code::PermissionDenied, .. }) => {
            warn("this user may not read all elections, so candidates and leaders are not counted");
            Vec::new()
        }
        elections => elections?,
    };
    for election in elections {
        for placement in election.placements {
            let Some(name) = placement.hosts.first() else { continue };
            let host = owner_of(&mut hosts, name);
            host.elections.insert(election.name.clone());
            host.leads += usize::from(placement.leads);
        }
    }

    for drain in kept_drains(client, None).await? {
        owner_of(&mut hosts, &drain.host.clone()).drains.push(drain);
    }

    hosts.retain(|name, _| !name.is_empty() && name.starts_with(prefix));
    Ok(HOSTS.list(&Vec::from_iter(hosts)))
}

/// Returns the host that has this name as an alias, or else as its own.
fn owner_of<'a>(hosts: &'a mut BTreeMap<String, Host>, name: &str) -> &'a mut Host {
    let owner =
        hosts.iter().find(|(_, host)| host.aliases.contains(name)).filter(|_| !hosts.contains_key(name));
    let name = owner.map_or(name, |(name, _)| name).to_owned();
    hosts.entry(name).or_default()
}

fn join(items: Vec<String>) -> Value {
    if items.is_empty() { Value::Null } else { items.join(", ").into() }
}

fn describe_drain(HostDrain { host, service, reason, since_unix_ms, elections, .. }: &HostDrain) -> String {
    let service = match service.as_str() {
        "" if *elections => "all services and elections",
        "" => "all services",
        service => service,
    };
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    format!("{service} on {host} for {}{reason}", duration::format_age(*since_unix_ms))
}

fn drain_json(HostDrain { host, service, reason, since_unix_ms, elections, .. }: &HostDrain) -> Value {
    json!({ "host": host, "service": service, "reason": reason, "sinceUnixMs": since_unix_ms, "elections": elections })
}
