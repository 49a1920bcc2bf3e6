//! The instances whose heartbeats this process sends: adds, changes and withdraws them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use tenure_client::{Client, Error, Instance, Registered};
use tenure_proto::registry::DEFAULT_SHUTDOWN_DELAY_S;
use tenure_proto::tenure::v1::Health;

use super::description::{Name, Planned};
use crate::failure::Failure;
use crate::output::warn;

/// The local instances. No borrow lasts across an `await`, so they can be withdrawn at any time.
pub struct Instances {
    client: Client,
    entries: RefCell<BTreeMap<Name, Entry>>,
    /// The builders of registrations without a response. A retry needs their incarnation, or it
    /// would conflict with an earlier attempt that has succeeded.
    unanswered: RefCell<BTreeMap<Name, Instance>>,
}

#[derive(Clone)]
struct Entry {
    registered: Rc<Registered>,
    plan: Planned,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Published,
    /// The registry has not confirmed the latest plan.
    Changed,
    /// The heartbeats have stopped, but the registry has not confirmed the removal.
    Leaving,
}

impl Instances {
    pub fn new(client: Client) -> Instances {
        Instances { client, entries: RefCell::default(), unanswered: RefCell::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.borrow().is_empty()
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.entries.borrow().contains_key(name)
    }

    /// Registers an instance, or changes it in place. Does nothing if it is already as planned. With
    /// `checks_first`, a new check runs beforehand, so that a healthy instance is routable at once.
    pub async fn apply(&self, plan: Planned, takeover: bool, checks_first: bool) -> Result<(), Failure> {
        let name = plan.name();
        let entry = self.entries.borrow().get(&name).cloned();
        match entry {
            Some(Entry { state: State::Leaving, .. }) => self.withdraw(|other| *other == name).await?,
            Some(entry) => return Ok(self.change(entry, plan).await?),
            None => {}
        }

        let builder = self.unanswered.borrow_mut().remove(&name).unwrap_or_else(|| self.builder(&name));
        let instance = plan.describe(builder.clone());
        let instance = if checks_first { with_first_result(instance, &plan).await } else { instance };
        let instance = if takeover { instance.takeover() } else { instance };

        let result = instance.register_now().await;
        if matches!(result, Err(Error::Unavailable(_) | Error::Unknown(_))) {
            self.unanswered.borrow_mut().insert(name.clone(), builder);
        }
        let registered = result.map_err(|error| match error.reason() {
            tenure_client::ALREADY_REGISTERED => Failure::not_acquired(format!(
                "instance {name} is already registered by another process; give each replica its own \
                 --id, or after a restart wait for the TTL or pass --takeover"
            )),
            _ => Failure::from(error),
        })?;

        warn(&format!("registered as {name}"));
        let entry = Entry { registered: Rc::new(registered), plan, state: State::Published };
        self.entries.borrow_mut().insert(name, entry);
        Ok(())
    }

    fn builder(&self, name: &Name) -> Instance {
        self.client.registry().instance(&name.service, &name.id)
    }

    async fn change(&self, entry: Entry, plan: Planned) -> Result<(), Error> {
        let name = plan.name();
        let result = if !plan.has_same_check(&entry.plan) {
            let instance = with_first_result(plan.describe(self.builder(&name)), &plan).await;
            entry.registered.reconfigure(instance).await
        } else if !plan.has_same_description(&entry.plan) || entry.state == State::Changed {
            entry.registered.update(|registration| registration.clone_from(&plan.registration)).await
        } else {
            return Ok(());
        };

        // The client keeps the new plan even if it could not publish it.
        let state = if result.is_ok() { State::Published } else { State::Changed };
        self.entries.borrow_mut().insert(name.clone(), Entry { plan, state, ..entry });
        result.inspect(|()| warn(&format!("updated {name}")))
    }

    /// Makes the instances critical, so that the registry takes their departure for a failure. Those
    /// that a signal has already withdrawn were stopped on purpose.
    pub async fn report_failure(&self, note: &str) {
        let entries = self.entries.borrow().clone();
        let reports = entries.values().filter(|entry| entry.state != State::Leaving).map(|entry| {
            entry.registered.set_health(Health::Critical, note.to_owned());
            // Unlike a heartbeat, an update is not damped.
            entry.registered.update(|_| {})
        });
        join_all(reports).await;
    }

    /// Declares that the selected instances are no longer needed, unless they are leaving already.
    pub fn finish(&self, is_selected: impl Fn(&Name) -> bool) {
        let entries = self.entries.borrow();
        let selected =
            entries.iter().filter(|(name, entry)| is_selected(name) && entry.state != State::Leaving);
        selected.for_each(|(_, entry)| entry.registered.finish());
    }

    /// Returns a function that tells the longest shutdown delay of the current instances, also after their
    /// deregistration has updated it.
    pub fn shutdown_delay(&self) -> impl Fn() -> Duration + use<> {
        let current: Vec<_> = self.entries.borrow().values().map(|entry| entry.registered.clone()).collect();
        move || {
            let longest = current.iter().map(|registered| registered.shutdown_delay()).max();
            longest.unwrap_or(Duration::from_secs(DEFAULT_SHUTDOWN_DELAY_S.cast_unsigned()))
        }
    }

    /// Deregisters the selected instances. Can be repeated after a failure or a cancellation.
    pub async fn withdraw(&self, is_selected: impl Fn(&Name) -> bool) -> Result<(), Error> {
        self.unanswered.borrow_mut().retain(|name, _| !is_selected(name));
        let mut leaving = Vec::new();
        for (name, entry) in self.entries.borrow_mut().iter_mut().filter(|(name, _)| is_selected(name)) {
            entry.state = State::Leaving;
            leaving.push((name.clone(), entry.registered.clone()));
        }

        let withdrawals = leaving.iter().map(async |(name, registered)| {
            registered.withdraw().await?;
            self.entries.borrow_mut().remove(name);
            Ok(())
        });
        join_all(withdrawals).await.into_iter().collect()
    }

    /// Waits until the registration of one of the current instances has ended, as by a takeover, and
    /// forgets it. Returns its name and the reason, or `None` if there are none. Meanwhile it logs
    /// why heartbeats fail. Cancel-safe.
    pub async fn next_loss(&self) -> Option<(Name, String)> {
        let entries = self.entries.borrow().clone();
        let staying = entries.into_iter().filter(|(_, entry)| entry.state != State::Leaving);
        let losses = staying.map(async |(name, entry)| {
            loop {
                tokio::select! {
                    () = entry.registered.replaced() => break,
                    error = entry.registered.next_failure() => {
                        warn(&format!("cannot keep {name} registered, retrying: {}", Failure::from(error).message()));
                    }
                }
            }
            let reason = match entry.registered.error() {
                Some(error) => error.to_string(),
                None if entry.registered.was_removed() => "the instance was deregistered".to_owned(),
                None => "another process was registered under this ID".to_owned(),
            };
            (name, reason)
        });
        let (name, reason) = losses.collect::<FuturesUnordered<_>>().next().await?;

        self.entries.borrow_mut().remove(&name);
        Some((name, reason))
    }
}

/// Runs the plan's check once. If it passes, the instance skips the health `starting`.
async fn with_first_result(instance: Instance, plan: &Planned) -> Instance {
    let Some(check) = &plan.local_check else { return instance };
    let check = check.clone().logged(plan.name().to_string(), plan.registration.endpoints.clone());
    if check.verdict().await.health == Health::Passing { instance.health(Health::Passing) } else { instance }
}
