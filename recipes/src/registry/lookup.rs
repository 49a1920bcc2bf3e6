//! Reads services at one revision, selects instances, and lists services.

use std::sync::Arc;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::range::key_after;
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::{
    Health, Instance, InstancePlace, ListServicesRequest, ListServicesResponse, LookupRequest,
    LookupResponse, ProtectedService, Service, ServiceRange,
};

use super::keys::{self, Range};
use super::mirror::{Mirror, Place};
use super::policy;
use super::selector::selects;
use super::validate;
use super::{Attempts, Registry};
use crate::cached_reads::CachedRead;
pub(super) use crate::cached_reads::LATEST;
use crate::pager::Pager;
use crate::primitives::{Failure, Primitives};
use crate::range_cache::CachedRange;
use crate::reads::{Freshness, header, range_request};
use crate::refusal::Error;

/// Maximum number of keys per range request.
pub(super) const KEYS_PER_READ: i64 = 2_000;
const INSTANCES_MAX: u32 = 10_000;
const DEFAULT_SERVICES_LIMIT: u32 = 100;

/// The instances of one service at one revision, shared with the member's other readers.
#[derive(Clone)]
pub struct CachedService {
    range: Range,
    cached: Arc<CachedRange<Mirror>>,
}

impl CachedService {
    /// Returns the routable instances, ordered by id.
    pub fn routable(&self) -> impl Iterator<Item = &Instance> {
        let instances = self.cached.state.after(Place::default()).map(|(_, instance)| &**instance);
        instances.filter(|instance| instance.routable)
    }

    /// Returns true only if the service has not changed in the store since it was read.
    pub fn is_current(&self, primitives: &impl Primitives) -> bool {
        let revision = self.cached.revision;
        primitives.range_cache().is_some_and(|cache| cache.is_unchanged(&self.range, revision, revision))
    }
}

/// The data that a scan reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scan {
    KeysOnly,
    WithValues,
}

impl<P: Primitives> Registry<P> {
    /// Returns one page of the selected instances, ordered by service and id. If there are more,
    /// the response's `next` is the cursor for the next page, which is read at the same revision.
    pub async fn lookup(&self, request: LookupRequest) -> Result<LookupResponse, Error> {
        validate::lookup(&request)?;

        let freshness = if request.serializable { Freshness::Serializable } else { Freshness::Linearizable };
        let range = self.range_of(request.services.as_ref());
        // The default cursor precedes all instances, and its revision selects the latest state.
        let after = request.after.unwrap_or_default();
        let cached = self.cached(&range, after.revision, freshness).await?;
        let revision = cached.revision;
        let services = request.services.as_ref();
        let detail = if request.detail { Some(self.detail(services, &cached).await?) } else { None };
        let mirror = detail.as_ref().map_or(&cached.state, |detail| &detail.state.mirror);

        let limit = if request.limit == 0 { INSTANCES_MAX } else { request.limit } as usize;
        let selector = request.selector.unwrap_or_default();
        // One extra instance shows whether there is another page.
        let mut selected = mirror
            .after((after.service, after.id))
            .map(|(_, instance)| &**instance)
            .filter(|instance| selects(&selector, instance))
            .take(limit + 1)
            .cloned()
            .collect::<Vec<Instance>>();

        let has_more = selected.len() > limit;
        selected.truncate(limit);
        if let Some(detail) = &detail {
            selected.iter_mut().for_each(|instance| detail.state.fill_hosts(instance));
        }

        match (self.primitives.range_cache(), &detail) {
            (Some(cache), Some(detail)) => cache.keep(detail, has_more),
            (Some(cache), None) => cache.keep(&cached, has_more),
            (None, _) => {}
        }
        let next = selected.last().filter(|_| has_more).map(|last| {
            let (service, id) = sort_key(last);
            InstancePlace { service: service.to_owned(), id: id.to_owned(), revision }
        });

        let mut services: Vec<&str> = selected.iter().map(|instance| sort_key(instance).0).collect();
        services.dedup();
        let protection_of = |service: &str| {
            let protection = cached.state.protection_status(service)?;
            Some(ProtectedService { service: service.to_owned(), protection: Some(protection) })
        };
        let protections = services.into_iter().filter_map(protection_of).collect();
        Ok(LookupResponse { header: header(revision), instances: selected, next, protections })
    }

    /// Returns the routable instances of a service, from this member's state.
    pub async fn routable(&self, service: &str) -> Result<Vec<Instance>, Failure> {
        Ok(self.cached_service(service).await?.routable().cloned().collect())
    }

    /// Returns the instances of a service, from this member's state.
    pub async fn cached_service(&self, service: &str) -> Result<CachedService, Failure> {
        let range = keys::service(service);
        let cached = self.cached(&range, LATEST, Freshness::Serializable).await?;
        Ok(CachedService { range, cached })
    }

    /// Lists services by name, each with its counts.
    pub async fn list_services(&self, request: ListServicesRequest) -> Result<ListServicesResponse, Error> {
        validate::list_services(&request)?;

        let limit = if request.limit == 0 { DEFAULT_SERVICES_LIMIT } else { request.limit };
        let (mut from, to) = keys::policies(&request.prefix);
        if !request.after.is_empty() {
            from = from.max(key_after(&keys::policy(&request.after)));
        }
        let range = RangeRequest { limit: i64::from(limit), ..range_request((from, to)) };
        let response = self.primitives.range(range).await?;
        let revision = response.header.map_or(0, |header| header.revision);

        let mut services = Vec::with_capacity(response.kvs.len());
        for kv in &response.kvs {
            let Some(name) = keys::parse_policy_key(&kv.key) else { continue };
            // The leader has confirmed the revision, and need not be asked again for each service.
            let cached = self.cached(&keys::service(&name), revision, Freshness::Serializable).await?;
            services.push(service_summary(name, kv, &cached.state));
        }
        Ok(ListServicesResponse { header: header(revision), services, more: response.more })
    }

    pub(super) fn range_of(&self, services: Option<&ServiceRange>) -> Range {
        match services.and_then(|services| services.which.as_ref()) {
            Some(Which::Service(service)) => keys::service(service),
            Some(Which::Prefix(prefix)) => keys::services(prefix),
            None => keys::services(""),
        }
    }

    /// Returns a range at the given revision or [`LATEST`].
    async fn cached(
        &self,
        range: &Range,
        revision: i64,
        freshness: Freshness,
    ) -> Result<Arc<CachedRange<Mirror>>, Failure> {
        let read = CachedRead { primitives: &self.primitives, range, revision, freshness };
        read.run(|freshness| self.load(range, revision, freshness)).await
    }

    /// Reads the whole range at the given revision or [`LATEST`]. Also returns the revision read.
    pub(super) async fn load(
        &self,
        range: &Range,
        revision: i64,
        freshness: Freshness,
    ) -> Result<(Mirror, i64), Failure> {
        let mut attempts = Attempts::default();
        loop {
            let mut mirror = Mirror::default();
            let result = self.scan(range, revision, freshness, Scan::WithValues, |kv| mirror.load(kv)).await;
            match result {
                Ok(revision) => return Ok((mirror, revision)),
                // The revision was the latest at the start and has been compacted since.
                Err(failure @ Failure::Compacted { .. }) if revision == LATEST => {
                    attempts.record_failure(failure)?
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Reads the range page by page at the given revision or [`LATEST`], and calls `visit` for each
    /// key. Returns the read revision.
    pub(super) async fn scan(
        &self,
        range: &Range,
        revision: i64,
        freshness: Freshness,
        scan: Scan,
        mut visit: impl FnMut(KeyValue),
    ) -> Result<i64, Failure> {
        let mut pager = Pager::new(RangeRequest {
            limit: KEYS_PER_READ,
            revision,
            keys_only: scan == Scan::KeysOnly,
            serializable: freshness == Freshness::Serializable,
            ..range_request(range.clone())
        });
        while let Some(page) = pager.next(&self.primitives).await? {
            page.into_iter().for_each(&mut visit);
        }
        Ok(pager.revision())
    }
}

/// Returns the sort key: service and id.
fn sort_key(instance: &Instance) -> (&str, &str) {
    instance
        .registration
        .as_ref()
        .map_or(("", ""), |registration| (registration.service.as_str(), registration.id.as_str()))
}

/// Builds a service's entry in the listing. `mirror` must hold this service only.
fn service_summary(name: String, policy_kv: &KeyValue, mirror: &Mirror) -> Service {
    let mut service = Service {
        policy: Some(policy::decode(Some(policy_kv))),
        policy_revision: policy_kv.mod_revision,
        protection: mirror.protection_status(&name),
        name,
        ..Service::default()
    };
    for (_, instance) in mirror.after(Place::default()) {
        service.instances += 1;
        service.routable += u32::from(instance.routable);
        service.lost += u32::from(instance.health() == Health::Lost);
        service.stale += u32::from(instance.stale);
    }
    service
}
