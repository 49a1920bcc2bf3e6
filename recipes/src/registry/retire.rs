//! Deletes what remains of a service or host that will not return.

use std::collections::BTreeSet;

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::retire_response::Outcome;
use tenure_proto::tenure::v1::{HostDrain, InstanceRecord, Registration};

use super::hosts::{HostIndex, host_names};
use super::instance::StoredInstance;
use super::keys::{self, InstanceKey, ParsedKey, Range};
use super::lookup::{LATEST, Scan};
use super::{Attempts, Registry, validate};
use crate::check;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, read_keys};
use crate::refusal::Error;
use crate::step::Step;

impl<P: Primitives> Registry<P> {
    /// Deletes all keys of a service, unless it has an instance that is not lost.
    pub async fn retire_service(&self, service: &str) -> Result<Outcome, Error> {
        validate::service(service)?;
        let range = keys::service(service);
        let policy = keys::policy(service);
        let losses = keys::losses(service);
        let former = keys::former(service);
        let stop = keys::stop(service);
        let departures = keys::departures(service);

        let mut attempts = Attempts::default();
        loop {
            let (revision, singles) = read_keys(&self.primitives, [&policy, &losses, &former, &stop]).await?;
            let mut exists = singles.iter().any(Option::is_some);
            let mut is_in_use = false;
            let visit = |kv: KeyValue| {
                exists = true;
                // Only the record of a lost instance has a lease.
                is_in_use |= self.is_record(&kv) && kv.lease == NO_LEASE;
            };
            self.visit(&range, visit).await?;
            self.visit(&departures, |_| exists = true).await?;
            if is_in_use {
                return Ok(Outcome::InUse);
            }

            let mut step = Step::default();
            step.require_unchanged_since(range.clone(), revision);
            step.delete_range(range.clone());
            step.delete_range(departures.clone());
            step.delete(policy.clone());
            step.delete(losses.clone());
            step.delete(former.clone());
            step.delete(stop.clone());
            if step.commit(&self.primitives).await?.is_some() {
                exists |= self.delete_host_drains(|drain| drain.service == service).await?;
                return Ok(if exists { Outcome::Retired } else { Outcome::NotFound });
            }
            attempts.record_conflict()?;
        }
    }

    /// Deletes a host's failed instances and kept drains, unless it has an instance that is not lost.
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

    /// Returns the steps that remove all mentions of a host, or `None` if it is in use.
    async fn plan_host_removal(&self, host: &str) -> Result<Option<Vec<Step>>, Failure> {
        let mut index = HostIndex::default();
        let mut instances = Vec::new();
        for (range, is_departure) in [(keys::services(""), false), (keys::all_departures(""), true)] {
            let visit = |kv: KeyValue| {
                let kv = Some(kv).filter(|kv| is_departure || self.is_record(kv));
                let Some(stored) = kv.and_then(StoredInstance::decode) else { return };
                let names = host_names(stored.registration());
                index.add(&names);
                instances.push((names, stored, is_departure));
            };
            self.visit(&range, visit).await?;
        }

        let (on_host, elsewhere): (Vec<_>, Vec<_>) = instances.iter().partition(|(names, ..)| {
            names.iter().any(|name| name == host) || index.host_of(names) == Some(host)
        });
        let present =
            elsewhere.iter().filter(|(_, stored, is_departure)| !is_departure || stored.record.failed);
        let mut remaining: BTreeSet<_> =
            present.map(|(_, stored, _)| &stored.registration().service).collect();

        let mut removals = Vec::new();
        for (_, stored, is_departure) in on_host {
            if !is_departure && !stored.record.lost {
                return Ok(None);
            }
            let StoredInstance { kv, record } = stored;
            let Registration { service, id, .. } = stored.registration();
            let mut step = Step::default();
            stored.require_unchanged(&mut step);

            // A service that ran only there is still down, so one failure stays without its host.
            if *is_departure && record.failed && remaining.insert(service) {
                let hostless =
                    Registration { service: service.clone(), id: id.clone(), ..Default::default() };
                let record = InstanceRecord { registration: Some(hostless), ..record.clone() };
                step.put(kv.key.clone(), &record, kv.lease);
            } else {
                step.delete(kv.key.clone());
            }
            removals.push(step);
        }
        Ok(Some(removals))
    }

    /// Deletes the selected kept drains, and returns whether there were any.
    async fn delete_host_drains(&self, is_selected: impl Fn(HostDrain) -> bool) -> Result<bool, Failure> {
        let mut drains = Vec::new();
        self.visit(&crate::drained_hosts::range(), |kv| drains.push(kv)).await?;
        drains.retain(|kv| HostDrain::decode(kv.value.clone()).is_ok_and(&is_selected));

        for kv in &drains {
            let mut step = Step::default();
            step.delete(kv.key.clone());
            step.commit(&self.primitives).await?;
        }
        Ok(!drains.is_empty())
    }

    async fn visit(&self, range: &Range, visit: impl FnMut(KeyValue)) -> Result<i64, Failure> {
        self.scan(range, LATEST, Freshness::Linearizable, Scan::WithValues, visit).await
    }

    fn is_record(&self, kv: &KeyValue) -> bool {
        matches!(keys::parse(&kv.key), Some(ParsedKey::Instance { kind: InstanceKey::Instance, .. }))
    }
}
