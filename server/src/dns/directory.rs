//! Finds instances, leaders and Patroni nodes in this member's own state, so that a member without
//! a quorum answers as well.

use std::sync::Arc;

use prost::Message;
use tenure_problems::{Code, Problem};
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Candidate, ElectionTerm};
use tenure_recipes::registry::Registry;
use tenure_recipes::{Failure, Primitives, ROOT, Root};

use super::LEADER_TTL_S;
use super::cache::Cache;
use super::owners::{Claimant, Kind, Owners, get, local_range};
use super::patroni::{self, Role};
use super::service::Service;
use super::target::Target;
use super::targets::Targets;
use crate::config;
use crate::node::{LocalStore, Node, registry};
use crate::runtime::offload;

/// Maximum number of nodes that are read for one Patroni cluster.
const PATRONI_NODES_MAX: i64 = 256;

pub struct Directory {
    /// The key prefix of Patroni's clusters.
    namespace: Option<String>,
    store: LocalStore,
    registry: Registry<LocalStore>,
    services: Cache<String, Service>,
    owners: Owners,
}

impl Directory {
    pub fn new(settings: &config::Dns, node: &Node) -> Directory {
        Directory {
            namespace: settings.patroni.clone(),
            store: node.local_store(),
            registry: registry::open(node.local_store()),
            services: Cache::new(node.clock.clone()),
            owners: Owners::new(settings, node),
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
            && let Some(scope) = self.owners.find(Kind::PatroniScope, scope_labels).await?
        {
            return self.patroni_nodes(&scope.name, Some(role)).await.map(Some);
        }

        // The longest name of a service counts; the labels before it are a tag. A service that has gone
        // keeps its name, so that `shop/api` does not come to mean `shop` with the tag `api`.
        let mut is_kept = false;
        for start in 0..labels.len() {
            let claimants = self.owners.claimants(Kind::Service, &labels[start..]).await?;
            match claimants.first() {
                Some(owner) if owner.is_present && !is_kept => {
                    let tag = (start > 0).then(|| labels[..start].join("."));
                    return self.instances(&owner.name, tag.as_deref(), endpoint).await.map(Some);
                }
                _ if claimants.iter().any(|claimant| claimant.is_present) => {
                    return Ok(Some(Targets::none()));
                }
                owner => is_kept |= owner.is_some(),
            }
        }

        // A Patroni scope without a role stands for all of its nodes.
        if let Some(scope) = self.owners.find(Kind::PatroniScope, labels).await? {
            let any_role = None;
            return match endpoint {
                None | Some("tcp") => self.patroni_nodes(&scope.name, any_role).await.map(Some),
                Some(_) => Ok(Some(Targets::none())),
            };
        }

        // A name such as `_tcp.service` is the parent of SRV names.
        let has_names_below = (endpoint.is_none() && matches!(labels, [label] if label.starts_with('_')))
            || self.owners.catalog(Kind::Service).await?.has_names_below(labels)
            || self.owners.catalog(Kind::PatroniScope).await?.has_names_below(labels);
        Ok(has_names_below.then(Targets::none))
    }

    /// Returns the target of the name `LABELS.leader`, or `None` if it does not exist.
    pub async fn leader(&self, labels: &[String]) -> Result<Option<Arc<Targets>>, Failure> {
        let Some(election) = self.owners.find(Kind::Election, labels).await? else {
            return Ok(self
                .owners
                .catalog(Kind::Election)
                .await?
                .has_names_below(labels)
                .then(Targets::none));
        };

        let value = self.leader_value(&election.name).await?;
        let target = value.as_deref().and_then(Target::of_address);
        Ok(Some(Targets::new(target.into_iter().collect(), LEADER_TTL_S)))
    }

    /// Returns a problem for each service or election whose DNS name belongs to another, and for each
    /// service whose name hides a tag.
    pub async fn collisions(&self) -> Result<Vec<Problem>, Failure> {
        let mut problems = Vec::new();
        for (kind, code) in
            [(Kind::Service, Code::ServiceDnsCollision), (Kind::Election, Code::ElectionDnsCollision)]
        {
            let catalog = self.owners.catalog(kind).await?;
            for labels in catalog.ambiguous() {
                let parents = (1..labels.len()).filter(|start| !catalog.get(&labels[*start..]).is_empty());
                let parents: Vec<usize> = parents.filter(|_| kind == Kind::Service).collect();
                if catalog.get(&labels).len() == 1 && parents.is_empty() {
                    continue;
                }

                let claimants = self.owners.claimants(kind, &labels).await?;
                let Some((owner, others)) = claimants.split_first() else { continue };
                let name = labels.join(".");
                for other in others.iter().filter(|other| other.is_present) {
                    let predicate =
                        format!("is not in DNS, because {:?} had the name {name} first", owner.name);
                    problems.push(Problem::new(code, &other.name, predicate));
                }
                for start in parents {
                    problems.extend(self.hidden_tag(&labels, start, owner).await?);
                }
            }
        }
        Ok(problems)
    }

    /// Returns a problem if `labels[start..]` is a service with instances that have the other labels as a
    /// tag. `owner` has the whole name.
    async fn hidden_tag(
        &self,
        labels: &[String],
        start: usize,
        owner: &Claimant,
    ) -> Result<Option<Problem>, Failure> {
        let parent = self.owners.find(Kind::Service, &labels[start..]).await?;
        let Some(parent) = parent.filter(|parent| parent.is_present) else { return Ok(None) };

        let tag = labels[..start].join(".");
        let has_tag = !self.instances(&parent.name, Some(&tag), None).await?.is_empty();
        let predicate = format!(
            "has the tag {tag:?}, which is not in DNS, because the name {} belongs to the service {:?}",
            labels.join("."),
            owner.name
        );
        Ok(has_tag.then(|| Problem::new(Code::ServiceDnsCollision, &parent.name, predicate)))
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
        let term = get(&self.store, ROOT.key(&["election", election, "term", "now"])).await?;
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
        let leader = get(&self.store, format!("{prefix}leader").into_bytes()).await?;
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
}
