//! The instances that `drain` and `undrain` apply to: one by its ID, or all on a host.

use std::collections::BTreeSet;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tenure_client::{Client, Error};
use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{HostDrain, Registration, SetHostDrainRequest, SetInstanceRequest};
use tonic::Code;

use super::instance::{apply_change, update_instance};
use crate::commands::elections::host_leaders::HostElections;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::hosts::{Placed, kept_drains, place_instances};
use crate::output::{escape, print_line, warn};

#[derive(Args)]
pub struct Selection {
    /// Name of the service; optional with --host
    #[arg(required_unless_present = "host")]
    pub(super) service: Option<String>,
    /// ID of the instance
    #[arg(required_unless_present = "host", conflicts_with = "host")]
    id: Option<String>,
    /// Select all instances on the host with this name or address; see `tenure ls hosts`
    #[arg(long, value_name = "HOST", value_parser = NonEmptyStringValueParser::new())]
    host: Option<String>,
}

impl Selection {
    /// Returns the normalized name of the host, if one is selected.
    pub(super) fn host(&self) -> Option<String> {
        self.host.as_deref().map(normalize_host)
    }

    /// Ends the drains of the instances, and the kept drains of the host.
    pub async fn undrain(self, endpoints: &Endpoints) -> Result<(), Failure> {
        let force = false;
        let Some(host) = self.host() else {
            return self.update_one(endpoints, Change::Undrain(true), force).await;
        };
        let client = endpoints.client()?;

        let all_kept =
            kept_drains(&client, self.service.clone()).await.map_err(|error| self.explain(error))?;
        let (kept, of_others): (Vec<_>, Vec<_>) =
            all_kept.into_iter().partition(|drain| drain.host == host || drain.aliases.contains(&host));
        let was_kept = !kept.is_empty();
        let ended: BTreeSet<String> = kept.iter().map(|drain| drain.host.clone()).collect();
        for HostDrain { host, service, .. } in kept {
            let request = SetHostDrainRequest { host, service, undrain: true, ..Default::default() };
            client.admin().set_host_drain(request).await.map_err(|error| self.explain(error))?;
        }
        if was_kept {
            print_line(&format!("ended the kept drain of {}", escape(&host)))?;
        }

        let (found, _) = self.find(&client, &host).await?;
        if found.is_empty() && !was_kept {
            return self.explain_idle_undrain(&client, &host, &of_others).await;
        }

        // A drain can be kept under another name of the host, or for more services than were named.
        let is_ended = |name: &str| ended.contains(name) || name == host && self.service.is_none();
        let remaining: BTreeSet<&str> =
            found.iter().filter_map(drained_host).filter(|name| !is_ended(name)).collect();
        for name in remaining {
            warn(&format!("instances that restart are drained again, until `tenure undrain --host {name}`"));
        }
        update_all(&client, &host, &found, |_| Change::Undrain(true), "undrained", force).await
    }

    /// Handles a host without instances and without a kept drain of its own. `kept` has all other drains.
    async fn explain_idle_undrain(
        &self,
        client: &Client,
        host: &str,
        kept: &[HostDrain],
    ) -> Result<(), Failure> {
        let elections = HostElections::read(client, &[host.to_owned()]).await.ok();
        let Some(elections) = elections.filter(|found| self.service.is_none() && !found.is_empty()) else {
            return Err(Failure::failed(format!(
                "{}. A drained instance that is away returns drained: repeat this command then, or run `tenure \
                 undrain SERVICE ID` now",
                not_found(host)
            )));
        };

        match kept.iter().find(|drain| elections.known_names().any(|name| *name == drain.host)) {
            Some(HostDrain { host: other, .. }) => {
                Err(Failure::failed(format!("{host} stays drained until `tenure undrain --host {other}`")))
            }
            // A drain that was not kept has only moved the host's leaders.
            None => Ok(()),
        }
    }

    pub(super) async fn update_one(
        self,
        endpoints: &Endpoints,
        change: Change,
        force: bool,
    ) -> Result<(), Failure> {
        let service = self.service.unwrap_or_default();
        update_instance(endpoints, service, self.id.unwrap_or_default(), change, force).await
    }

    /// Returns the instances on `host`, and all others.
    pub(super) async fn find(
        &self,
        client: &Client,
        host: &str,
    ) -> Result<(Vec<Placed>, Vec<Placed>), Failure> {
        let mut all =
            place_instances(client, self.service.clone()).await.map_err(|error| self.explain(error))?;
        all.retain(|placed| !placed.is_absent);

        // Remote instances and those of earlier clients may have only an address. A label does not
        // show that an address is the host's own: it may be that of a load balancer.
        let shows_address = |Placed { registration, names, .. }: &&Placed| {
            let is_only_labelled =
                registration.machine.is_empty() && registration.labels.contains_key("host");
            !is_only_labelled && names.first().is_some_and(|name| name == host)
        };
        let addresses: BTreeSet<String> =
            all.iter().filter(shows_address).filter_map(|instance| instance.names.last().cloned()).collect();

        Ok(all.into_iter().partition(|instance| {
            let selects = |name: &String| name == host || instance.host == host && addresses.contains(name);
            instance.names.iter().any(selects) || drained_host(instance) == Some(host)
        }))
    }

    pub(super) fn explain(&self, error: Error) -> Failure {
        match error {
            Error::Refused { code: Code::PermissionDenied, .. } if self.service.is_none() => {
                Failure::failed(format!("cannot select all services: {error}; name a service before --host"))
            }
            error => error.into(),
        }
    }
}

/// Changes each instance. If one is refused, continues and fails at the end.
pub(super) async fn update_all(
    client: &Client,
    host: &str,
    instances: &[Placed],
    change: impl Fn(&Placed) -> Change,
    done: &str,
    force: bool,
) -> Result<(), Failure> {
    let mut refused = 0;
    for instance in instances {
        let Registration { service, id, .. } = instance.registration.clone();
        let change = Some(change(instance));
        let request = SetInstanceRequest { service, id, change, force, for_host: true, ..Default::default() };
        match apply_change(client, request).await {
            Ok(updated) if updated.drain.as_ref().is_some_and(|drain| drain.own) => {
                warn(&format!(
                    "{} keeps its own drain, until `tenure undrain SERVICE ID`",
                    name_of(instance)
                ));
            }
            Ok(_) => print_line(&format!("{done} {}", escape(&name_of(instance))))?,
            Err(failure) if failure.had_no_response() => return Err(failure),
            Err(failure) => {
                warn(&format!("{}: {}", name_of(instance), failure.message()));
                refused += 1;
            }
        }
    }

    if refused > 0 {
        let total = instances.len();
        return Err(Failure::failed(format!("{refused} of {total} instances on {host} could not be {done}")));
    }
    Ok(())
}

/// Warns of instances that keep their traffic although they share a host with a selected one, as
/// those at the machine's second address do.
pub(super) fn warn_of_neighbours(selected: &[Placed], others: &[Placed]) {
    let hosts: BTreeSet<&String> = selected.iter().map(|instance| &instance.host).collect();
    for other in others.iter().filter(|other| other.is_routable && hosts.contains(&other.host)) {
        warn(&format!(
            "{} is also on {} and still receives traffic; to drain it, use --host {}",
            name_of(other),
            other.host,
            other.names.first().unwrap_or(&other.host)
        ));
    }
}

/// Returns the host whose kept drain the instance has.
pub(super) fn drained_host(instance: &Placed) -> Option<&str> {
    instance.drain.as_ref().map(|drain| drain.host.as_str()).filter(|host| !host.is_empty())
}

pub(super) fn name_of(Placed { registration, .. }: &Placed) -> String {
    format!("{} of {}", registration.id, registration.service)
}

pub(super) fn not_found(host: &str) -> String {
    format!("no registered instance is on {host}; check the name with `tenure ls hosts`")
}
