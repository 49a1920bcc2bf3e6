//! Metrics of the cluster's origin, of calls from other clusters, and of flags that no longer fit
//! the membership. The members' rules turn them into problems.

use tenure_data::founding::FORCED_FINGERPRINT;
use tenure_data::ids::ClusterId;
use tenure_data::urls::Address;
use tenure_proto::internal::{MemberFacts, Timeline};
use tenure_proto::tenure::v1::member_status::Origin;
use tenure_state::Member;

use crate::config::Config;
use crate::metrics::{Gauge, Registry};
use crate::node::{Members, Node};
use crate::peers::Peers;

pub struct IdentityMetrics {
    members: Members,
    peers: Peers,
    node_name: String,
    advertised: Option<Address>,
    /// The members in the flags. `None` if those are not set, and empty if they are invalid.
    configured: Option<Vec<Address>>,
    stale_address: Gauge,
    stale_list: Gauge,
    predecessor_calls: Gauge,
    other_calls: Gauge,
}

impl IdentityMetrics {
    pub fn new(node: &Node, config: &Config, registry: &Registry) -> IdentityMetrics {
        register_origin(origin_of(node.peers.timeline()), registry);

        let gauge = |name, help| registry.gauge((name, help), &[]);
        let calls = (
            "tenure_foreign_cluster_calling",
            "Whether another cluster has called this member within ten election timeouts. The caller is the \
             `predecessor` whose data was recovered, or an `other` one.",
        );
        let flags = config.recovery_flags().cluster;

        IdentityMetrics {
            members: node.members.clone(),
            peers: node.peers.clone(),
            node_name: config.membership.node_name.clone(),
            advertised: config.advertised_address(),
            configured: flags.map(|flags| flags.map(|flags| flags.addresses()).unwrap_or_default()),
            stale_address: gauge(
                "tenure_peer_urls_stale",
                "Whether the cluster lists this member at other URLs than its --initial-advertise-peer-urls.",
            ),
            stale_list: gauge(
                "tenure_initial_cluster_stale",
                "Whether --initial-cluster lacks a started voter, or has URLs that are not those of a member.",
            ),
            predecessor_calls: registry.gauge(calls, &[("caller", "predecessor")]),
            other_calls: registry.gauge(calls, &[("caller", "other")]),
        }
    }

    pub fn update(&self, facts: &mut MemberFacts) {
        facts.node_name.clone_from(&self.node_name);
        let source = self.peers.timeline().map(source_of);
        let caller = self.peers.foreign_calls().caller();
        facts.is_called_by_predecessor = caller.is_some() && caller == source;
        facts.is_called_by_other_cluster = caller.is_some() && caller != source;

        // A new member has no list to compare with until it has caught up.
        if let Some(listed) = self.members.local_address() {
            facts.has_stale_peer_urls = self.advertised.as_ref().is_some_and(|ours| *ours != listed);
            let configured = self.configured.as_deref().unwrap_or(std::slice::from_ref(&listed));
            facts.has_stale_initial_cluster = !is_current(configured, &self.members.list());
        }

        self.predecessor_calls.set(f64::from(facts.is_called_by_predecessor));
        self.other_calls.set(f64::from(facts.is_called_by_other_cluster));
        self.stale_address.set(f64::from(facts.has_stale_peer_urls));
        self.stale_list.set(f64::from(facts.has_stale_initial_cluster));
    }
}

/// Returns whether a restore with the list `configured` would give a cluster of the same voters.
fn is_current(configured: &[Address], members: &[Member]) -> bool {
    let address = |member: &Member| Address::parse(&member.peer_urls);
    let mut voters = members.iter().filter(|member| !member.is_learner && !member.name.is_empty());

    voters.all(|voter| configured.contains(&address(voter)))
        && configured.iter().all(|entry| members.iter().any(|member| address(member) == *entry))
}

/// Returns the cluster whose data was recovered, or 0 if that is unknown.
fn source_of(timeline: &Timeline) -> ClusterId {
    ClusterId(timeline.predecessors.first().copied().unwrap_or(timeline.source_cluster))
}

pub fn origin_of(timeline: Option<&Timeline>) -> Origin {
    let kind = match timeline {
        None => "flags",
        Some(timeline) if timeline.is_initial => "init",
        Some(timeline) if timeline.fingerprint == FORCED_FINGERPRINT => "force",
        Some(_) => "restore",
    };
    Origin {
        kind: kind.to_owned(),
        source: timeline.map_or(0, |timeline| source_of(timeline).0),
        unix_s: timeline.map_or(0, |timeline| timeline.unix_ms / 1_000),
    }
}

fn register_origin(Origin { kind, source, unix_s }: Origin, registry: &Registry) {
    let source = if source == 0 { String::new() } else { ClusterId(source).to_string() };
    let descriptor = (
        "tenure_cluster_origin_timestamp_seconds",
        "Time at which the cluster began by `init`, `restore` or `force`, with the ID of the source cluster. \
         0 with the origin `flags` if this member knows of none of these.",
    );
    registry.gauge(descriptor, &[("origin", &kind), ("source", &source)]).set(unix_s as f64);
}
