//! Makes the registry match the list of instances: at the start, after each reload or change of this
//! machine's address, and with retries until the cluster has accepted all of it.
//!
//! A remote instance stays registered when its entry is removed from the list.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use tenure_client::{Client, Error};
use tokio::signal::unix::Signal;

use super::address::Address;
use super::description::{Name, Planned};
use super::instances::Instances;
use super::{address, file, remote};
use crate::connection::patience::Patience;
use crate::failure::Failure;
use crate::output::warn;

/// Average pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Stands in for the TTL of a service's policy, which cannot be read during an outage.
const DEFAULT_TTL: Duration = Duration::from_secs(tenure_proto::registry::DEFAULT_TTL_S.cast_unsigned());

pub struct Keeper<'a> {
    client: Client,
    instances: &'a Instances,
    takeover: bool,
    /// The local instances in the list.
    listed: BTreeMap<Name, Planned>,
    /// The entries of the list that the cluster has not accepted yet.
    due_local: Vec<Planned>,
    due_remote: Vec<Planned>,
    /// The remote instances in the list that this process has registered.
    own_remote: BTreeSet<Name>,
    /// This machine's address, once an instance has needed it.
    default_host: Option<Address>,
    /// The cluster has accepted the whole list.
    is_settled: bool,
    /// A reload has not been applied completely yet.
    is_reloading: bool,
    /// The failures of the previous attempt, which are not logged again. `None` stands for an
    /// outage, whose message varies.
    reported: Vec<Option<String>>,
}

impl<'a> Keeper<'a> {
    pub fn new(
        client: Client,
        instances: &'a Instances,
        planned: Vec<Planned>,
        takeover: bool,
    ) -> Keeper<'a> {
        let mut keeper = Keeper {
            client,
            instances,
            takeover,
            listed: BTreeMap::new(),
            due_local: Vec::new(),
            due_remote: Vec::new(),
            own_remote: BTreeSet::new(),
            default_host: None,
            is_settled: false,
            is_reloading: false,
            reported: Vec::new(),
        };
        keeper.set_list(planned);
        keeper
    }

    fn set_list(&mut self, planned: Vec<Planned>) {
        let names: BTreeSet<Name> = planned.iter().map(Planned::name).collect();
        for name in self.own_remote.difference(&names) {
            warn(&format!("the remote instance {name} stays registered until `tenure deregister`"));
        }
        self.own_remote.retain(|name| names.contains(name));

        (self.due_remote, self.due_local) = planned.into_iter().partition(|plan| plan.registration.remote);
        self.listed = self.due_local.iter().map(|plan| (plan.name(), plan.clone())).collect();
        self.is_settled = false;
        self.reported.clear();
    }

    /// Makes the instances without a host due again, except those that others have removed.
    fn move_to(&mut self, address: Address) {
        warn(&format!("this machine's address is now {}", address.host));
        self.default_host = Some(address);

        for (name, plan) in &self.listed {
            let is_due = self.due_local.iter().any(|due| due.name() == *name);
            if plan.needs_host() && self.instances.contains(name) && !is_due {
                self.due_local.push(plan.clone());
                self.is_settled = false;
            }
        }
    }

    /// Registers the instances in order, up to the first failure.
    pub async fn register(&mut self) -> Result<(), Failure> {
        self.apply_remote().await?;
        while let Some(plan) = self.due_local.first().cloned() {
            self.apply_local(&plan).await?;
            self.due_local.remove(0);
        }
        self.is_settled = true;
        Ok(())
    }

    /// Registers the instances, and outlasts an outage, a missing permission or an ID in use for the first
    /// one's TTL. After a crash, the previous process keeps the ID for that long.
    pub async fn register_patiently(&mut self) -> Result<(), Failure> {
        let ttl_s = self.due_local.first().map(|plan| plan.registration.ttl_s).filter(|ttl_s| *ttl_s > 0);
        let mut patience =
            Patience::new(ttl_s.map_or(DEFAULT_TTL, |ttl_s| Duration::from_secs(ttl_s.unsigned_abs())));
        loop {
            match self.register().await {
                Err(failure)
                    if failure.is_temporary() || failure.is_denied() || failure.is_not_acquired() =>
                {
                    patience.pause(failure).await?;
                }
                result => return result,
            }
        }
    }

    /// Retries until all instances are registered.
    pub async fn register_eventually(&mut self) {
        while !self.settle().await {
            pause().await;
        }
    }

    /// Applies the list and its reloads until other clients have deregistered or taken over every
    /// local instance. Returns the reason.
    pub async fn run(mut self, mut reloads: Option<Reloads>) -> String {
        loop {
            let is_settled = self.settle().await;
            tokio::select! {
                biased;
                Some((name, reason)) = self.instances.next_loss() => {
                    self.due_local.retain(|plan| plan.name() != name);
                    let has_several = self.listed.len() > 1;
                    if has_several {
                        warn(&format!("{name}: {reason}"));
                    }
                    if self.instances.is_empty() && self.due_local.is_empty() {
                        return if has_several { "all instances were deregistered or taken over".to_owned() } else { reason };
                    }
                }
                planned = next_list(reloads.as_mut()) => {
                    self.is_reloading = true;
                    self.default_host.take_if(|address| address.is_fallback());
                    self.set_list(planned);
                }
                address = address::next(self.default_host.as_ref()) => self.move_to(address),
                () = pause(), if !is_settled => {}
            }
        }
    }

    /// Makes one attempt if anything is due, and logs new failures. Returns whether all is done.
    async fn settle(&mut self) -> bool {
        if self.is_settled {
            return true;
        }

        let previous = std::mem::take(&mut self.reported);
        for (action, failure) in self.attempt().await {
            let message = format!("cannot {action} yet, retrying: {}", failure.message());
            let report = (!failure.had_no_response()).then(|| message.clone());
            if !previous.contains(&report) {
                warn(&message);
            }
            self.reported.push(report);
        }

        self.is_settled = self.reported.is_empty();
        if self.is_settled && std::mem::take(&mut self.is_reloading) {
            warn("reloaded the file");
        }
        self.is_settled
    }

    /// Applies the entries that are due, and returns each failed action with its cause. A refused
    /// entry does not hold up the others, but an outage ends the attempt.
    async fn attempt(&mut self) -> Vec<(String, Failure)> {
        let mut failures = Vec::new();
        if let Err(failure) = self.apply_remote().await {
            failures.push(("register the remote instances".to_owned(), failure));
        }

        for plan in std::mem::take(&mut self.due_local) {
            if failures.last().is_some_and(|(_, failure)| failure.had_no_response()) {
                self.due_local.push(plan);
            } else if let Err(failure) = self.apply_local(&plan).await {
                failures.push((format!("register {}", plan.name()), failure));
                self.due_local.push(plan);
            }
        }

        // Instances leave only after all that may replace them are registered.
        if failures.is_empty() {
            let is_removed = |name: &Name| !self.listed.contains_key(name);
            self.instances.finish(is_removed);
            if let Err(error) = self.instances.withdraw(is_removed).await {
                failures.push(("deregister the removed instances".to_owned(), error.into()));
            }
        }
        failures
    }

    async fn apply_remote(&mut self) -> Result<(), Failure> {
        // A local instance that becomes remote must give up its ID.
        let names: BTreeSet<Name> = self.due_remote.iter().map(Planned::name).collect();
        self.instances.withdraw(|name| names.contains(name)).await?;

        remote::register(&self.client, self.due_remote.clone(), self.takeover).await?;
        self.due_remote.clear();
        self.own_remote.extend(names);
        Ok(())
    }

    async fn apply_local(&mut self, plan: &Planned) -> Result<(), Failure> {
        if plan.needs_host() && self.default_host.is_none() {
            // Until the cluster responds, the network may be down and the address a wrong guess.
            if let Err(error @ (Error::Unavailable(_) | Error::Unknown(_))) =
                self.client.members().list().await
            {
                return Err(error.into());
            }
            self.default_host = Some(address::detect(&self.client, "--host").await);
        }

        let name = plan.name();
        let plan = plan.with_default_host(self.default_host.as_ref().map_or("", |address| &address.host));
        let takeover = self.takeover || self.own_remote.contains(&name);
        self.instances.apply(plan, takeover, self.is_reloading).await?;
        self.own_remote.remove(&name);
        Ok(())
    }
}

/// A file, and the signals that request to read it again.
pub struct Reloads {
    pub path: PathBuf,
    pub hangups: Signal,
}

/// Waits for a reload that finds a valid file, and returns its instances. Cancel-safe.
async fn next_list(reloads: Option<&mut Reloads>) -> Vec<Planned> {
    let Some(Reloads { path, hangups }) = reloads else { return std::future::pending().await };
    loop {
        hangups.recv().await;

        // Reading a pipe or a terminal could block the heartbeats.
        let is_special = path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
        let read = if is_special {
            Err(format!("{} is not a regular file", path.display()))
        } else {
            file::read(path)
        };
        match read {
            Ok(planned) => return planned,
            Err(reason) => warn(&format!("cannot reload, so nothing has changed: {reason}")),
        }
    }
}

/// Waits before a retry. The jitter spreads out machines that have started together.
async fn pause() {
    tokio::time::sleep(RETRY_DELAY.mul_f64(rand::random_range(0.5..1.5))).await;
}
