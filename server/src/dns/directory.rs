//! Finds instances, leaders and Patroni nodes in this member's own state, so that a member without
//! a quorum answers as well. Names that `--dns-names` hides are treated as if they did not exist.

use std::sync::Arc;

use prost::Message;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Candidate, ElectionTerm};
use tenure_recipes::registry::Registry;
use tenure_recipes::{Failure, Primitives, ROOT, Root};

use super::LEADER_TTL_S;
use super::cache::Cache;
use super::catalog::{Catalog, to_path};
use super::patroni::{self, Role};
use super::service::Service;
use super::target::Target;
use super::targets::Targets;
use crate::config::{self, Names};
use crate::node::{LocalStore, Node, View, registry};
use crate::runtime::offload;

/// Maximum number of keys that are read for one catalog.
const CATALOG_KEYS_MAX: i64 = 100_000;
/// Maximum number of nodes that are read for one Patroni cluster.
const PATRONI_NODES_MAX: i64 = 256;

/// The kinds of things that have names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Service,
    /// A service of which the registry remembers an instance that has failed or was stopped.
    FormerService,
    Election,
    PatroniScope,
}

pub struct Directory {
    exposed: Names,
    /// The key prefix of Patroni's clusters.
    namespace: Option<String>,
    view: Arc<View>,
    store: LocalStore,
    registry: Registry<LocalStore>,
    services: Cache<String, Service>,
    catalogs: Cache<Kind, Catalog>,
}

impl Directory {
    pub fn new(settings: &config::Dns, node: &Node) -> Directory {
        Directory {
            exposed: settings.names.clone(),
            namespace: settings.patroni.clone(),
            view: node.view.clone(),
            store: node.local_store(),
            registry: registry::open(node.local_store()),
            services: Cache::new(node.clock.clone()),
            catalogs: Cache::new(node.clock.clone()),
        }
    }

    /// Returns the targets of the name `LABELS.service`, or `None` if it does not exist. `endpoint`
    /// is the second label of an SRV name. `labels` must not be empty.
    pub async fn service(
        &self,
        labels: &[String],
        endpoint: Option<&str>,
    ) -> Result<Option<Arc<Targets>>, Failure> {
        // Patroni's roles come first, so that a registration cannot take over a primary's name.
        // The role is the endpoint of an SRV name, and otherwise the first label.
        let (role, scope_labels) = match endpoint {
            Some(endpoint) => (endpoint, labels),
            None => (labels[0].as_str(), &labels[1..]),
        };
        if let Some(role) = Role::parse(role)
            && let Some(scope) = self.find(Kind::PatroniScope, scope_labels).await?
        {
            return self.patroni_nodes(&scope, Some(role)).await.map(Some);
        }

        // The longest name of a service counts; the labels before it are a tag.
        for start in 0..labels.len() {
            let Some(service) = self.find(Kind::Service, &labels[start..]).await? else { continue };

            // Prefer a former service, so that a vanished `shop/api` does not mean `shop` with the tag `api`.
            for earlier in 0..start {
                if self.find(Kind::FormerService, &labels[earlier..]).await?.is_some() {
                    return Ok(Some(Targets::none()));
                }
            }

            let tag = (start > 0).then(|| labels[..start].join("."));
            return self.instances(&service, tag.as_deref(), endpoint).await.map(Some);
        }

        // A Patroni scope without a role stands for all of its nodes.
        if let Some(scope) = self.find(Kind::PatroniScope, labels).await? {
            let any_role = None;
            return match endpoint {
                None | Some("tcp") => self.patroni_nodes(&scope, any_role).await.map(Some),
                Some(_) => Ok(Some(Targets::none())),
            };
        }

        // A name such as `_tcp.service` is the parent of SRV names.
        let has_names_below = (endpoint.is_none() && matches!(labels, [label] if label.starts_with('_')))
            || self.catalog(Kind::Service).await?.has_names_below(labels)
            || self.catalog(Kind::PatroniScope).await?.has_names_below(labels);
        Ok(has_names_below.then(Targets::none))
    }

    /// Returns the target of the name `LABELS.leader`, or `None` if it does not exist.
    pub async fn leader(&self, labels: &[String]) -> Result<Option<Arc<Targets>>, Failure> {
        let Some(election) = self.find(Kind::Election, labels).await? else {
            return Ok(self.catalog(Kind::Election).await?.has_names_below(labels).then(Targets::none));
        };

        let value = self.leader_value(&election).await?;
        let target = value.as_deref().and_then(Target::of_address);
        Ok(Some(Targets::new(target.into_iter().collect(), LEADER_TTL_S)))
    }

    /// Finds the name that `labels` stand for. For example, `a.b` may mean `a.b` or `b/a`. Names in
    /// lower case take precedence, and need no catalog.
    async fn find(&self, kind: Kind, labels: &[String]) -> Result<Option<String>, Failure> {
        if labels.is_empty() {
            return Ok(None);
        }

        // Try the name with dots and as a path. For an election, the path takes precedence.
        let mut names = vec![labels.join("."), to_path(labels)];
        names.dedup();
        if kind == Kind::Election {
            names.reverse();
        }
        for name in names {
            if self.exists(kind, &name).await? {
                return Ok(Some(name));
            }
        }

        // The catalog maps other spellings to stored names. It is cached, so check the match.
        let catalog = self.catalog(kind).await?;
        let Some(name) = catalog.get(labels) else { return Ok(None) };
        Ok(self.exists(kind, name).await?.then(|| name.to_owned()))
    }

    /// Returns whether a name exists and is exposed.
    async fn exists(&self, kind: Kind, name: &str) -> Result<bool, Failure> {
        if !self.exposed.exposes(name, self.view.auth_enabled()) {
            return Ok(false);
        }

        let keys = match (kind, &self.namespace) {
            (Kind::Service, _) => vec![ROOT.key(&["services", name])],
            (Kind::FormerService, _) => {
                let departures = local_range(ROOT.below(&["departures", name]));
                let request = RangeRequest { count_only: true, ..departures };
                return Ok(self.store.range(request).await?.count > 0);
            }
            (Kind::Election, _) => vec![ROOT.key(&["elections", name])],
            (Kind::PatroniScope, Some(namespace)) => {
                patroni::SCOPE_KEYS.map(|key| format!("{namespace}{name}/{key}").into_bytes()).into()
            }
            (Kind::PatroniScope, None) => Vec::new(),
        };
        for key in keys {
            if self.get(key).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the cached catalog of the exposed names of one kind.
    async fn catalog(&self, kind: Kind) -> Result<Arc<Catalog>, Failure> {
        // Keep present and former services in one catalog, or one that has just vanished could be in neither.
        let kind = if kind == Kind::FormerService { Kind::Service } else { kind };
        let load = async {
            let auth_enabled = self.view.auth_enabled();
            let mut names = self.list(kind).await?;
            if kind == Kind::Service {
                names.extend(self.list(Kind::FormerService).await?);
            }
            names.retain(|name| self.exposed.exposes(name, auth_enabled));

            let mut catalog = Catalog::default();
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
        self.catalogs.get(kind, |_| false, load).await
    }

    /// Lists the names of one kind, including hidden ones, from at most [`CATALOG_KEYS_MAX`] keys.
    async fn list(&self, kind: Kind) -> Result<Vec<String>, Failure> {
        let root_of = |segment: &str| {
            let (prefix, _end) = ROOT.below(&[segment]);
            Root::at(prefix)
        };
        let root = match (kind, &self.namespace) {
            (Kind::Service, _) => root_of("services"),
            (Kind::FormerService, _) => root_of("departures"),
            (Kind::Election, _) => root_of("elections"),
            (Kind::PatroniScope, Some(namespace)) => Root::at(namespace.as_str()),
            (Kind::PatroniScope, None) => return Ok(Vec::new()),
        };
        let request =
            RangeRequest { limit: CATALOG_KEYS_MAX, keys_only: true, ..local_range(root.below(&[])) };
        let records = self.store.range(request).await?.kvs;

        let to_name = |record: &KeyValue| match kind {
            Kind::Service | Kind::FormerService | Kind::Election => {
                root.segments(&record.key)?.into_iter().next()
            }
            Kind::PatroniScope => {
                let path = str::from_utf8(record.key.strip_prefix(root.as_bytes())?).ok()?;
                let (scope, key) = path.rsplit_once('/')?;
                patroni::SCOPE_KEYS.contains(&key).then(|| scope.to_owned())
            }
        };
        Ok(records.iter().filter_map(to_name).collect())
    }

    /// Returns the targets of a service's routable instances that have the tag and the endpoint.
    async fn instances(
        &self,
        service: &str,
        tag: Option<&str>,
        endpoint: Option<&str>,
    ) -> Result<Arc<Targets>, Failure> {
        let load = async {
            let loaded = Service::new(self.registry.cached_service(service).await?);
            // The conversion counts as load time, which limits how often a changing service is converted.
            loaded.targets(tag, endpoint).await;
            Ok(loaded)
        };

        let is_current = |service: &Service| service.cached.is_current(&self.store);
        let cached = self.services.get(service.to_owned(), is_current, load).await?;
        Ok(cached.targets(tag, endpoint).await)
    }

    /// Returns the value that an election's leader publishes, or `None` if there is no leader.
    async fn leader_value(&self, election: &str) -> Result<Option<String>, Failure> {
        let holders = local_range(ROOT.below(&["election", election, "term", "leader"]));
        let Some(holder) = self.store.range(holders).await?.kvs.pop() else { return Ok(None) };

        // Once the leader has proclaimed (`seq > 0`), the term's value replaces the candidate's.
        let term = self.get(ROOT.key(&["election", election, "term", "now"])).await?;
        let term = term.and_then(|record| ElectionTerm::decode(&record.value[..]).ok());
        Ok(Some(match term.filter(|term| term.seq > 0) {
            Some(term) => term.value,
            None => Candidate::decode(&holder.value[..]).unwrap_or_default().value,
        }))
    }

    /// Returns the available nodes of a Patroni cluster that have this role, or any role. They are
    /// not cached, so that a failover is visible at once.
    async fn patroni_nodes(&self, scope: &str, role: Option<Role>) -> Result<Arc<Targets>, Failure> {
        let prefix = format!("{}{scope}/", self.namespace.as_deref().unwrap_or_default());
        let leader = self.get(format!("{prefix}leader").into_bytes()).await?;
        let members = Root::at(format!("{prefix}members/"));
        let request = RangeRequest { limit: PATRONI_NODES_MAX, ..local_range(members.below(&[])) };
        let records = self.store.range(request).await?.kvs;

        // Parsing 128 bytes of JSON takes about as long as reading one key.
        offload::charge(records.iter().map(|record| record.value.len() / 128).sum()).await;

        let to_target = |record: &KeyValue| {
            let name = record.key.strip_prefix(members.as_bytes())?;
            let holds_lock = leader.as_ref().is_some_and(|leader| leader.value[..] == *name);
            let (actual_role, target) =
                patroni::parse_node(str::from_utf8(name).ok()?, &record.value, holds_lock)?;
            role.is_none_or(|role| role == actual_role).then_some(target)
        };
        Ok(Targets::new(records.iter().filter_map(to_target).collect(), LEADER_TTL_S))
    }

    async fn get(&self, key: Vec<u8>) -> Result<Option<KeyValue>, Failure> {
        Ok(self.store.range(local_range((key, Vec::new()))).await?.kvs.pop())
    }
}

/// Returns a request that reads a range from local state, which needs no quorum.
fn local_range((key, range_end): (Vec<u8>, Vec<u8>)) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        serializable: true,
        ..RangeRequest::default()
    }
}
