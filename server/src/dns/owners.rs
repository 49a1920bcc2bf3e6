//! Decides which service, election or Patroni scope a DNS name stands for. Names that `--dns-names`
//! hides are treated as if they did not exist.
//!
//! Several names can have the same labels, such as `Orders` and `orders`, or `shop/api` and `api.shop`.
//! The one that has been known longest owns them, until it is retired or has been gone for a week.

use std::sync::Arc;

use prost::Message;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::ElectionTerm;
use tenure_recipes::election::stability;
use tenure_recipes::{Failure, Primitives, ROOT, Root, registry};

use super::cache::Cache;
use super::catalog::{Catalog, to_path};
use super::patroni;
use crate::config::{self, Names};
use crate::node::{LocalStore, Node, View};

/// Maximum number of keys that are read from one range for a catalog.
const CATALOG_KEYS_MAX: i64 = 100_000;

/// The kinds of things that have names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Service,
    Election,
    PatroniScope,
}

impl Kind {
    /// Returns the first segments of the internal keys that list the names. Below feature level 11,
    /// only its departures show that a service has existed.
    fn segments(self) -> &'static [&'static str] {
        match self {
            Kind::Service => &["services", "former", "departures"],
            Kind::Election => &["elections"],
            Kind::PatroniScope => &[],
        }
    }
}

/// A name that has a claim to its labels.
pub struct Claimant {
    /// The revision since which it has been known. The lowest wins.
    since: i64,
    pub name: String,
    /// False if it has gone, and only keeps others from its name.
    pub is_present: bool,
}

pub struct Owners {
    exposed: Names,
    /// The key prefix of Patroni's clusters.
    namespace: Option<String>,
    view: Arc<View>,
    store: LocalStore,
    catalogs: Cache<Kind, Catalog>,
}

impl Owners {
    pub fn new(settings: &config::Dns, node: &Node) -> Owners {
        Owners {
            exposed: settings.names.clone(),
            namespace: settings.patroni.clone(),
            view: node.view.clone(),
            store: node.local_store(),
            catalogs: Cache::new(node.clock.clone()),
        }
    }

    /// Returns the owner of the labels.
    pub async fn find(&self, kind: Kind, labels: &[String]) -> Result<Option<Claimant>, Failure> {
        Ok(self.claimants(kind, labels).await?.into_iter().next())
    }

    /// Returns all names that claim the labels, starting with their owner.
    pub async fn claimants(&self, kind: Kind, labels: &[String]) -> Result<Vec<Claimant>, Failure> {
        if labels.is_empty() || kind == Kind::PatroniScope && self.namespace.is_none() {
            return Ok(Vec::new());
        }

        // The catalog is cached, so add the plain spellings, which may be newer.
        let mut names = vec![labels.join("."), to_path(labels)];
        names.dedup();
        let catalog = self.catalog(kind).await?;
        let others: Vec<String> =
            catalog.get(labels).iter().filter(|name| !names.contains(name)).cloned().collect();
        names.extend(others);

        let mut claimants = Vec::new();
        for name in names.into_iter().filter(|name| self.exposed.exposes(name, self.view.auth_enabled())) {
            claimants.extend(match kind {
                Kind::Service => self.service(name).await?,
                Kind::Election => self.election(name).await?,
                Kind::PatroniScope => self.scope(name).await?,
            });
        }
        // The sort is stable, so the plain spellings win among Patroni's scopes.
        claimants.sort_by_key(|claimant| claimant.since);
        Ok(claimants)
    }

    async fn service(&self, name: String) -> Result<Option<Claimant>, Failure> {
        let policy = get(&self.store, ROOT.key(&["services", &name])).await?;
        let record = get(&self.store, ROOT.key(&["former", &name])).await?;
        let mut since = registry::seniority(policy.as_ref(), record.as_ref());
        if since.is_none() {
            let request =
                RangeRequest { limit: 1, keys_only: true, ..local_range(ROOT.below(&["departures", &name])) };
            since = self.store.range(request).await?.kvs.pop().map(|departure| departure.create_revision);
        }
        Ok(since.map(|since| Claimant { since, name, is_present: policy.is_some() }))
    }

    async fn election(&self, name: String) -> Result<Option<Claimant>, Failure> {
        let Some(policy) = get(&self.store, ROOT.key(&["elections", &name])).await? else { return Ok(None) };
        let term = get(&self.store, ROOT.key(&["election", &name, "term", "now"])).await?;
        let term = term.and_then(|record| ElectionTerm::decode(record.value).ok()).unwrap_or_default();

        let is_present = !stability::is_gone(&term, self.store.unix_ms());
        let since = if is_present { policy.create_revision.max(term.returned_revision) } else { i64::MAX };
        Ok(Some(Claimant { since, name, is_present }))
    }

    async fn scope(&self, name: String) -> Result<Option<Claimant>, Failure> {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        for key in patroni::SCOPE_KEYS {
            if get(&self.store, format!("{namespace}{name}/{key}").into_bytes()).await?.is_some() {
                return Ok(Some(Claimant { since: 0, name, is_present: true }));
            }
        }
        Ok(None)
    }

    /// Returns the cached catalog of the exposed names of one kind.
    pub async fn catalog(&self, kind: Kind) -> Result<Arc<Catalog>, Failure> {
        let load = async {
            let mut catalog = Catalog::new(self.store.revision().0, self.view.auth_enabled());
            let mut names = self.list(kind).await?;
            names.retain(|name| self.exposed.exposes(name, catalog.auth_enabled));
            for name in &names {
                catalog.insert(name, name);
            }

            // Patroni registers the scopes `pg_main` and `pg.main` in Consul as `pg-main`.
            if kind == Kind::PatroniScope {
                for name in &names {
                    catalog.insert(&name.replace(['_', ' ', '.'], "-"), name);
                }
            }
            Ok(catalog)
        };

        let is_current = |Catalog { revision, auth_enabled, .. }: &Catalog| {
            let Some(cache) = self.store.range_cache().filter(|_| kind != Kind::PatroniScope) else {
                return false;
            };
            let is_unchanged =
                |segment: &&str| cache.is_unchanged(&ROOT.below(&[segment]), *revision, *revision);
            *auth_enabled == self.view.auth_enabled() && kind.segments().iter().all(is_unchanged)
        };
        self.catalogs.get(kind, is_current, load).await
    }

    /// Lists the names of one kind, including hidden ones. A name may be repeated.
    async fn list(&self, kind: Kind) -> Result<Vec<String>, Failure> {
        let mut names = Vec::new();
        for segment in kind.segments() {
            let keys = self.keys(ROOT.below(&[segment])).await?;
            names.extend(keys.iter().filter_map(|record| ROOT.segments(&record.key)?.into_iter().nth(1)));
        }

        if let Some(namespace) = self.namespace.as_deref().filter(|_| kind == Kind::PatroniScope) {
            let keys = self.keys(Root::at(namespace).below(&[])).await?;
            names.extend(keys.iter().filter_map(|record| {
                let (scope, key) =
                    str::from_utf8(&record.key).ok()?.strip_prefix(namespace)?.rsplit_once('/')?;
                patroni::SCOPE_KEYS.contains(&key).then(|| scope.to_owned())
            }));
        }
        Ok(names)
    }

    async fn keys(&self, range: (Vec<u8>, Vec<u8>)) -> Result<Vec<KeyValue>, Failure> {
        let request = RangeRequest { limit: CATALOG_KEYS_MAX, keys_only: true, ..local_range(range) };
        Ok(self.store.range(request).await?.kvs)
    }
}

/// Reads a key from local state.
pub async fn get(store: &LocalStore, key: Vec<u8>) -> Result<Option<KeyValue>, Failure> {
    Ok(store.range(local_range((key, Vec::new()))).await?.kvs.pop())
}

/// Returns a request that reads a range from local state, which needs no quorum.
pub fn local_range((key, range_end): (Vec<u8>, Vec<u8>)) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        serializable: true,
        ..RangeRequest::default()
    }
}
