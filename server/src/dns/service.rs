//! Keeps the targets of a service for each tag and endpoint that is queried.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tenure_recipes::registry::{CachedService, has_tag};
use tokio::sync::OnceCell;

use super::SERVICE_TTL_S;
use super::target::Target;
use super::targets::Targets;
use crate::runtime::{bulk, offload};

/// Maximum number of selections per service, because a query can name any tag.
const SELECTIONS_MAX: usize = 64;

/// A tag and an endpoint.
type Selection = (Option<String>, Option<String>);

pub struct Service {
    pub cached: CachedService,
    size: usize,
    selections: Mutex<BTreeMap<Selection, Arc<OnceCell<Arc<Targets>>>>>,
}

impl Service {
    pub fn new(cached: CachedService) -> Service {
        Service { size: cached.routable().count(), cached, selections: Mutex::default() }
    }

    /// Returns the targets of the routable instances that have the tag and the endpoint.
    pub async fn targets(&self, tag: Option<&str>, endpoint: Option<&str>) -> Arc<Targets> {
        let select = || async {
            // A large service is converted on a blocking thread.
            offload::charge(self.size).await;

            let tagged =
                self.cached.routable().filter(|instance| tag.is_none_or(|tag| has_tag(instance, tag)));
            let targets = tagged.filter_map(|instance| Target::of_instance(instance, endpoint));
            Targets::new(targets.collect(), SERVICE_TTL_S)
        };

        let cell = self.cell((tag.map(str::to_owned), endpoint.map(str::to_owned)));
        cell.get_or_init(select).await.clone()
    }

    fn cell(&self, selection: Selection) -> Arc<OnceCell<Arc<Targets>>> {
        let mut selections = self.selections.lock();
        if selections.len() >= SELECTIONS_MAX && !selections.contains_key(&selection) {
            bulk::discard(std::mem::take(&mut *selections));
        }
        selections.entry(selection).or_default().clone()
    }
}
