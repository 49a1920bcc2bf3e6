//! Health checks of remote instances, which cannot send heartbeats. The leader decides what to
//! check when, has members do it, and reports the results to the registry as the instances'
//! heartbeats. So the registry treats remote instances like all others.
//!
//! | file       | content                                                                            |
//! |------------|------------------------------------------------------------------------------------|
//! | `schedule` | which instance is checked next and by which member; evaluates results; pure        |
//! | `leader`   | runs the schedule while this member leads                                          |
//! | `results`  | the latest results, available on every member                                      |
//! | `service`  | connects to instances, for whichever member leads                                  |
//!
//! A new leader starts a new schedule. Instances keep their health until it has results.

mod leader;
mod results;
mod schedule;
mod service;

use std::sync::Arc;

use crate::config::CheckNetworks;
use crate::metrics::Registry;
use crate::node::{Node, registry};
use crate::runtime::offload::{self, Lane};
use crate::transport::ServiceEntry;
use leader::Leader;
use service::{Checker, Service};

pub use results::CheckResults;
pub use schedule::LATEST_MAX;

/// This member's part in health checks.
pub struct Checks {
    leader: Leader,
    checker: Arc<Checker>,
}

impl Checks {
    pub fn new(networks: &CheckNetworks, node: &Node, metrics: &Registry) -> Checks {
        let checker = Arc::new(Checker::new(networks.clone(), metrics));
        let leadership = node.consensus.leadership();
        let leader = Leader {
            registry: registry::open(node.local_store()),
            view: node.view.clone(),
            peers: node.peers.clone(),
            clock: node.clock.clone(),
            results: CheckResults::new(node.peers.clone(), node.clock.clone(), leadership.clone()),
            leadership,
            checker: checker.clone(),
            duties: node.meters.duties.clone(),
        };

        Checks { leader, checker }
    }

    /// Returns the peer service, which runs checks for the leader and serves results to followers.
    pub fn service(&self) -> ServiceEntry {
        ServiceEntry::new(Service::server(self.leader.peers.clone(), self.checker.clone(), self.results()))
    }

    pub fn results(&self) -> CheckResults {
        self.leader.results.clone()
    }

    /// Schedules health checks whenever this member is the leader, until `stopping` completes.
    pub async fn run_until(self, stopping: impl Future<Output = ()>) {
        tokio::select! {
            // Use the urgent lane, because this task renews the instances' leases.
            () = offload::run(Lane::Urgent, self.leader.run()) => {}
            () = stopping => {}
        }
    }
}
