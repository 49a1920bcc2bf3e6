//! Reads the instances with their hosts, and the kept drains of hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tenure_client::{Client, Error};
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::{
    Drain, HostDrain, Instance, ListHostDrainsRequest, LookupRequest, Registration, ServiceRange,
};
use tenure_recipes::registry::{HostIndex, host_names};
use tonic::Code;

use crate::duration;

pub const HEADER: &[&str] = &["HOST", "ALIASES", "INSTANCES", "ROUTABLE", "KEPT-DRAIN"];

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
    let services = Some(ServiceRange { which: service.map(Which::Service) });
    let mut request = LookupRequest { services, detail: true, ..LookupRequest::default() };
    let mut index = HostIndex::default();
    let mut placed = Vec::new();

    loop {
        let page = client.admin().lookup(request.clone()).await?;
        for Instance { registration, drain, routable, absent, .. } in page.instances {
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
        request.after = page.next;
        if request.after.is_none() {
            break;
        }
    }

    for instance in &mut placed {
        instance.host = index.host_of(&instance.names).unwrap_or_default().to_owned();
    }
    Ok(placed)
}

/// Returns all kept drains, or those that name `service`. A server without the method has none.
pub async fn kept_drains(client: &Client, service: Option<String>) -> Result<Vec<HostDrain>, Error> {
    let request = ListHostDrainsRequest { service: service.unwrap_or_default() };
    match client.admin().list_host_drains(request).await {
        Err(Error::Refused { code: Code::Unimplemented, .. }) => Ok(Vec::new()),
        response => Ok(response?.drains),
    }
}

#[derive(Default)]
struct Host {
    aliases: BTreeSet<String>,
    instances: usize,
    routable: usize,
    drains: Vec<HostDrain>,
}

/// Returns the table rows and the JSON of the hosts that have instances or a kept drain.
pub async fn list(client: &Client, prefix: &str) -> Result<(Vec<Vec<String>>, Vec<Value>), Error> {
    let mut hosts: BTreeMap<String, Host> = BTreeMap::new();
    for instance in place_instances(client, None).await? {
        let host = hosts.entry(instance.host.clone()).or_default();
        host.aliases.extend(instance.names.into_iter().filter(|name| *name != instance.host));
        host.instances += usize::from(!instance.is_absent);
        host.routable += usize::from(instance.is_routable);
    }

    for drain in kept_drains(client, None).await? {
        let owner = hosts.iter().find(|(_, host)| host.aliases.contains(&drain.host));
        let name = owner.map_or(&drain.host, |(name, _)| name).clone();
        hosts.entry(name).or_default().drains.push(drain);
    }

    hosts.retain(|name, _| !name.is_empty() && name.starts_with(prefix));
    Ok(hosts.iter().map(|(name, host)| (host.row(name), host.json(name))).unzip())
}

impl Host {
    fn row(&self, name: &str) -> Vec<String> {
        let cell = |items: Vec<String>| if items.is_empty() { "-".to_owned() } else { items.join(", ") };
        let drains = self.drains.iter().map(|HostDrain { host, service, reason, since_unix_ms }| {
            let service = if service.is_empty() { "all services" } else { service };
            let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
            format!("{service} on {host} for {}{reason}", duration::format_age(*since_unix_ms))
        });

        let aliases = cell(self.aliases.iter().cloned().collect());
        vec![
            name.to_owned(),
            aliases,
            self.instances.to_string(),
            self.routable.to_string(),
            cell(drains.collect()),
        ]
    }

    fn json(&self, name: &str) -> Value {
        let drains = self.drains.iter().map(|HostDrain { host, service, reason, since_unix_ms }| {
            json!({ "host": host, "service": service, "reason": reason, "sinceUnixMs": since_unix_ms })
        });
        json!({
            "name": name,
            "aliases": self.aliases,
            "instances": self.instances,
            "routable": self.routable,
            "keptDrains": drains.collect::<Vec<_>>(),
        })
    }
}
