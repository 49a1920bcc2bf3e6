//! Deletes what remains of a service or host that will not return.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::HostDrain;
use tenure_proto::tenure::v1::retire_response::Outcome;

use super::host_drains::host_drain_range;
use super::hosts::{HostIndex, host_names, normalize_host};
use super::instance::StoredInstance;
use super::keys::{InstanceKey, ParsedKey, Range};
use super::lookup::{LATEST, Scan};
use super::transition::{Freshness, Transition, read_keys};
use super::{Attempts, Registry, departures, validate};
use crate::check;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::refusal::Error;

impl<P: Primitives> Registry<P> {
    /// Deletes all keys of a service, unless it has an instance that is not lost.
    pub async fn retire_service(&self, service: &str) -> Result<Outcome, Error> {
        validate::service(service)?;
        let range = self.keys.service(service);
        let policy = self.keys.policy(service);
        let losses = self.keys.losses(service);

        let mut attempts = Attempts::default();
        loop {
            let (revision, singles) = read_keys(&self.primitives, [&policy, &losses]).await?;
            let mut exists = singles.iter().any(Option::is_some);
            let mut is_in_use = false;
            let visit = |kv: KeyValue| {
                exists = true;
                // Only the record of a lost instance has a lease.
                is_in_use |= self.is_record(&kv) && kv.lease == NO_LEASE;
            };
            self.visit(&range, visit).await?;
            if is_in_use {
                return Ok(Outcome::InUse);
            }

            let unchanged = Transition::default().if_unchanged_since(&range, revision);
            let deletion = unchanged.delete_range(range.clone()).delete(&policy).delete(&losses);
            if deletion.commit(&self.primitives).await?.is_some() {
                exists |= self.delete_host_drains(|drain| drain.service == service).await?;
                return Ok(if exists { Outcome::Retired } else { Outcome::NotFound });
            }
            attempts.record_conflict()?;
        }
    }

    /// Deletes a host's lost instances and kept drains, unless it has an instance that is not lost.
    /// Takes a transaction for each; a retry completes the rest.
    pub async fn retire_host(&self, host: &str) -> Result<Outcome, Error> {
        check::name("host", host)?;
        let host = normalize_host(host);

        let mut exists = false;
        let mut attempts = Attempts::default();
        loop {
            let Some(removals) = self.plan_host_removal(&host).await? else { return Ok(Outcome::InUse) };
            if removals.is_empty() {
                exists |= self.delete_host_drains(|drain| drain.host == host).await?;
                return Ok(if exists { Outcome::Retired } else { Outcome::NotFound });
            }

            exists = true;
            for removal in removals {
                removal.commit(&self.primitives).await?;
            }
            attempts.record_conflict()?;
        }
    }

    /// Returns the transitions that remove all mentions of a host, or `None` if it is in use.
    async fn plan_host_removal(&self, host: &str) -> Result<Option<Vec<Transition>>, Failure> {
        let mut index = HostIndex::default();
        let mut instances = Vec::new();
        let visit = |kv: KeyValue| {
            let Some(stored) = Some(kv).filter(|kv| self.is_record(kv)).and_then(StoredInstance::decode)
            else {
                return;
            };
            let names = host_names(stored.registration());
            index.add(&names);
            instances.push((names, stored.record.lost.then(|| Box::new(stored))));
        };
        self.visit(&self.keys.services(""), visit).await?;

        let mut services = Vec::new();
        self.visit(&self.keys.all_losses(), |kv| services.push((departures::decode(&kv), kv))).await?;
        services.iter().flat_map(|(value, _)| &value.losses).for_each(|loss| index.add(&loss.hosts));
        let is_on_host =
            |names: &[String]| names.iter().any(|name| name == host) || index.host_of(names) == Some(host);
        let unchanged = |kv: &KeyValue| Transition::default().if_unchanged(&kv.key, Some(kv));

        let mut removals = Vec::new();
        for (_, lost) in instances.iter().filter(|(names, _)| is_on_host(names)) {
            let Some(lost) = lost else { return Ok(None) };
            removals.push(unchanged(&lost.kv).delete(&lost.kv.key));
        }
        for (mut value, kv) in services {
            // The losses stay without their host, because a service that ran only there is still down.
            let mut on_host = value.losses.iter_mut().filter(|loss| is_on_host(&loss.hosts)).peekable();
            if on_host.peek().is_some() {
                on_host.for_each(|loss| loss.hosts.clear());
                removals.push(departures::store(unchanged(&kv), &kv, &value));
            }
        }
        Ok(Some(removals))
    }

    /// Deletes the selected kept drains, and returns whether there were any.
    async fn delete_host_drains(&self, is_selected: impl Fn(HostDrain) -> bool) -> Result<bool, Failure> {
        let mut drains = Vec::new();
        self.visit(&host_drain_range(self.keys.root()), |kv| drains.push(kv)).await?;
        drains.retain(|kv| HostDrain::decode(kv.value.clone()).is_ok_and(&is_selected));

        for kv in &drains {
            Transition::default().delete(&kv.key).commit(&self.primitives).await?;
        }
        Ok(!drains.is_empty())
    }

    async fn visit(&self, range: &Range, visit: impl FnMut(KeyValue)) -> Result<i64, Failure> {
        self.scan(range, LATEST, Freshness::Linearizable, Scan::WithValues, visit).await
    }

    fn is_record(&self, kv: &KeyValue) -> bool {
        matches!(self.keys.parse(&kv.key), Some(ParsedKey::Instance { kind: InstanceKey::Instance, .. }))
    }
}
