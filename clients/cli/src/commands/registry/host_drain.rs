//! Drains a host: its instances, its leaders and, with `--keep`, whatever starts there later.

use std::time::Duration;

use tenure_client::{Client, Error};
use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::{Drain, LockHolder, SetHostDrainRequest};
use tenure_recipes::drained_hosts::NAMES_MAX;
use tenure_recipes::registry::HostIndex;
use tokio::time::Instant;
use tonic::Code;

use super::selection::{Selection, drained_host, name_of, not_found, update_all, warn_of_neighbours};
use crate::commands::elections::host_leaders::HostElections;
use crate::failure::Failure;
use crate::output::hosts::Placed;
use crate::output::{escape, print_line, warn};
use crate::pages;

/// Time between two checks whether the instances have left.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct HostDrain {
    pub client: Client,
    pub selection: Selection,
    /// Normalized.
    pub host: String,
    pub drain: Drain,
    pub keep: bool,
    pub force: bool,
    pub with_leaders: bool,
    /// With `--wait`: the time that the instances get to finish their requests.
    pub wait: Option<Duration>,
    /// The time that each leader gets to hand over, or 0 for that of a transfer.
    pub move_deadline_s: i64,
}

impl HostDrain {
    pub async fn run(self) -> Result<(), Failure> {
        let (mut found, mut others) = self.selection.find(&self.client, &self.host).await?;
        let mut names = self.names(&found, &others);
        names.extend(self.machine_name(&found, &others).await);
        names.truncate(NAMES_MAX);
        let mut elections = self.read_elections(&names).await?;
        if found.is_empty() && elections.as_ref().is_none_or(HostElections::is_empty) {
            self.check_unknown_host(&names).await?;
        }

        // The drain is stored first, so that no instance or leader can start unseen in between.
        if self.keep {
            self.store(&names, elections.is_some()).await?;
            (found, others) = self.selection.find(&self.client, &self.host).await?;
            if elections.is_some() {
                elections = self.read_elections(&names).await?;
            }
        }

        warn_of_neighbours(&found, &others);
        let drained = self.drain_instances(&found).await;
        if drained.as_ref().is_err_and(Failure::had_no_response) {
            return drained;
        }
        let drained_at = Instant::now();
        if let Some(elections) = &elections {
            elections.leave(&self.client, self.wait.is_some()).await?;
        }
        drained?;

        match self.wait {
            Some(grace) => self.wait_until_idle(&names, drained_at + grace).await,
            None => Ok(()),
        }
    }

    /// Returns the host's name, and the addresses that its instances, and no others, publish.
    fn names(&self, found: &[Placed], others: &[Placed]) -> Vec<String> {
        let mut index = HostIndex::default();
        found.iter().chain(others).for_each(|instance| index.add(&instance.names));

        // A label does not show that an address is the host's own: it may be that of a load balancer.
        let showing = found.iter().filter(|one| {
            !one.registration.machine.is_empty() || !one.registration.labels.contains_key("host")
        });
        let mut names = vec![self.host.clone()];
        for address in showing.filter_map(|instance| instance.names.last()) {
            if index.host_of(std::slice::from_ref(address)) == Some(&self.host) && !names.contains(address) {
                names.push(address.clone());
            }
        }
        names
    }

    /// Returns the name of the machine, if the host is given by the only address that is known of that.
    /// Candidates without a value have no other sign of their host.
    async fn machine_name(&self, found: &[Placed], others: &[Placed]) -> Option<String> {
        let mut machines = found
            .iter()
            .filter(|one| !one.registration.machine.is_empty())
            .filter_map(|one| one.names.first());
        let name = machines.next().filter(|name| self.with_leaders && **name != self.host)?;
        if machines.any(|other| other != name) || others.iter().any(|other| other.names.contains(name)) {
            return None;
        }

        let elections = HostElections::read(&self.client, std::slice::from_ref(name)).await.ok()?;
        elections.known_names().all(|known| [name, &self.host].contains(&known)).then(|| name.clone())
    }

    /// Returns the host's elections, or `None` if they are left alone. `--wait` fails if it cannot see them.
    async fn read_elections(&self, names: &[String]) -> Result<Option<HostElections>, Failure> {
        if !self.with_leaders {
            return Ok(None);
        }

        let obstacle = match HostElections::read(&self.client, names).await {
            Ok(mut elections) if elections.is_complete => {
                elections.deadline_s = self.move_deadline_s;
                return Ok(Some(elections));
            }
            Ok(_) => "the member's version cannot find the leaders on a host",
            Err(Error::Refused { code: Code::PermissionDenied, .. }) => {
                "this user may not read all elections"
            }
            Err(error) => return Err(error.into()),
        };
        if self.wait.is_some() {
            return Err(Failure::failed(format!(
                "cannot tell whether {} leads: {obstacle}; nothing was drained",
                self.host
            )));
        }
        warn(&format!(
            "leaders on {} stay, because {obstacle}; --services-only omits this warning",
            self.host
        ));
        Ok(None)
    }

    /// Fails for a host without instances and candidates, whose name may be mistyped.
    async fn check_unknown_host(&self, names: &[String]) -> Result<(), Failure> {
        let candidates = if self.with_leaders { "; no candidate is there either" } else { "" };
        let text = format!("{}{candidates}", not_found(&self.host));
        match self.wait {
            Some(_) if self.held_locks(names).await?.is_empty() => Err(Failure::failed(text)),
            Some(_) => Ok(()),
            None if self.keep => {
                warn(&text);
                Ok(())
            }
            None => Err(Failure::failed(format!("{text}; pass --keep if the host is absent"))),
        }
    }

    async fn store(&self, names: &[String], elections: bool) -> Result<(), Failure> {
        let request = SetHostDrainRequest {
            host: self.host.clone(),
            service: self.selection.service.clone().unwrap_or_default(),
            reason: self.drain.reason.clone(),
            undrain: false,
            elections,
            aliases: names[1..].to_vec(),
            condition: None,
        };
        self.client.admin().set_host_drain(request).await.map_err(|error| match error {
            Error::Refused { code: Code::PermissionDenied, .. } if elections => Failure::failed(format!(
                "cannot keep the drain of all services and elections: {error}; add --services-only, or name a service"
            )),
            error => self.selection.explain(error),
        })?;
        print_line(&format!("{} stays drained until `tenure undrain`", escape(&self.host)))
    }

    async fn drain_instances(&self, found: &[Placed]) -> Result<(), Failure> {
        let change = |instance: &Placed| {
            let is_covered = self.keep && instance.names.contains(&self.host);
            if self.keep && !is_covered {
                warn(&format!(
                    "{} does not name its machine, so only its ID stays drained; also drain its address",
                    name_of(instance)
                ));
            }
            let host = if is_covered { &self.host } else { drained_host(instance).unwrap_or_default() };
            Change::Drain(Drain { host: host.to_owned(), ..self.drain.clone() })
        };
        update_all(&self.client, &self.host, found, change, "drained", self.force).await
    }

    /// Waits until `grace_end` unless the instances leave earlier, checks the result, and names the locks.
    async fn wait_until_idle(&self, names: &[String], grace_end: Instant) -> Result<(), Failure> {
        let host = &self.host;
        loop {
            let (found, _) = self.selection.find(&self.client, host).await?;
            if let Some(serving) = found.iter().find(|instance| instance.is_routable) {
                return Err(Failure::failed(format!(
                    "{} has started on {host} and receives traffic; add --keep",
                    name_of(serving)
                )));
            }
            let may_be_busy = |instance: &Placed| instance.drain.as_ref().is_some_and(|drain| !drain.over);
            if Instant::now() >= grace_end || !found.iter().any(may_be_busy) {
                break;
            }
            tokio::time::sleep_until(grace_end.min(Instant::now() + POLL_INTERVAL)).await;
        }

        // A leader elsewhere may have failed meanwhile.
        let Some(elections) = self.read_elections(names).await? else {
            return print_line(&format!("the drained instances on {} receive no traffic", escape(host)));
        };
        if !elections.led().is_empty() {
            elections.leave(&self.client, true).await?;
        }

        for (name, holder) in self.held_locks(names).await? {
            let process = holder.labels.get("pid").map(|pid| format!(", process {pid}")).unwrap_or_default();
            print_line(&escape(&format!(
                "{host} still holds the lock or run {name} (token {}{process})",
                holder.token
            )))?;
        }
        print_line(&format!("{} serves no traffic and leads nothing", escape(host)))
    }

    /// Returns the locks with their holders on the host, including revoked ones that may still work.
    async fn held_locks(&self, names: &[String]) -> Result<Vec<(String, LockHolder)>, Failure> {
        let locks = match pages::locks(&self.client, "").await {
            Err(Error::Refused { code: Code::PermissionDenied, .. }) => {
                warn(&format!("{} may still hold locks or runs, which this user may not list", self.host));
                return Ok(Vec::new());
            }
            locks => locks?,
        };

        let mut held = Vec::new();
        for mut lock in locks {
            if lock.holder_count > (lock.holders.len() + lock.revoked.len()) as i64 {
                lock.holders = self.client.lock(&lock.name).inspect().await?.holders;
            }
            let is_there = |holder: &LockHolder| {
                holder.labels.get("host").is_some_and(|host| names.contains(&normalize_host(host)))
            };
            let holders = lock.holders.into_iter().chain(lock.revoked).filter(is_there);
            held.extend(holders.map(|holder| (lock.name.clone(), holder)));
        }
        Ok(held)
    }
}
