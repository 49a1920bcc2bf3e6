//! Adds the failed absent instances and the hosts to a cached range, for a lookup with `detail`.
//! Both depend on the whole range, so the pages of a lookup share them.

use std::sync::Arc;

use rpds::RedBlackTreeMapSync as Map;
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::{Instance, ServiceRange};

use super::Registry;
use super::hosts::{HostIndex, host_names};
use super::instance::StoredInstance;
use super::keys;
use super::lookup::Scan;
use super::mirror::{Mirror, MirroredInstance, Place};
use crate::primitives::{Failure, Primitives};
use crate::range_cache::{CachedRange, Series, State};
use crate::reads::Freshness;

#[derive(Clone)]
pub(super) struct Detail {
    /// Includes the absent instances.
    pub mirror: Mirror,
    hosts: Arc<HostIndex>,
    /// Kept for the next page, which would otherwise load it again.
    _cached: Arc<CachedRange<Mirror>>,
}

impl State for Detail {
    type Key = Place;
    type Value = MirroredInstance;

    fn entries(&self) -> &Map<Place, MirroredInstance> {
        self.mirror.entries()
    }

    fn entries_mut(&mut self) -> &mut Map<Place, MirroredInstance> {
        self.mirror.entries_mut()
    }
}

impl Detail {
    /// Sets the names of an instance's host, starting with the one that other instances reveal.
    pub fn fill_hosts(&self, instance: &mut Instance) {
        let mut names = names_of(instance);
        let owner = self.hosts.host_of(&names).filter(|owner| *owner != names[0]).map(str::to_owned);
        names.splice(..0, owner);
        instance.hosts = names;
    }
}

impl<P: Primitives> Registry<P> {
    /// Returns the detail of `cached`, which must be the one of `services`.
    pub(super) async fn detail(
        &self,
        services: Option<&ServiceRange>,
        cached: &Arc<CachedRange<Mirror>>,
    ) -> Result<Arc<CachedRange<Detail>>, Failure> {
        let range = match services.and_then(|services| services.which.as_ref()) {
            Some(Which::Service(service)) => keys::departures(service),
            Some(Which::Prefix(prefix)) => keys::all_departures(prefix),
            None => keys::all_departures(""),
        };
        let series =
            self.primitives.range_cache().map_or_else(Series::<Detail>::new, |cache| cache.series(&range));
        if let Some(detail) = series.at(cached.revision) {
            self.primitives.charge(detail.state.entries().size()).await;
            return Ok(detail);
        }

        let mut mirror = cached.state.clone();
        let add_absent = |kv| {
            if let Some(stored) = StoredInstance::decode(kv).filter(|stored| stored.record.failed) {
                let place = (stored.registration().service.clone(), stored.registration().id.clone());
                mirror
                    .add_if_missing(place, Instance { absent: true, stale: false, ..stored.instance(false) });
            }
        };
        self.scan(&range, cached.revision, Freshness::Serializable, Scan::WithValues, add_absent).await?;

        let mut hosts = HostIndex::default();
        for (_, instance) in mirror.after(Place::default()) {
            hosts.add(&names_of(instance));
        }
        Ok(series.add(cached.revision, Detail { mirror, hosts: Arc::new(hosts), _cached: cached.clone() }))
    }
}

fn names_of(instance: &Instance) -> Vec<String> {
    instance.registration.as_ref().map(host_names).unwrap_or_default()
}
