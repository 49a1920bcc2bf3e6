//! Finds the problems of the members, as this one sees them. Needs no quorum.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_proto::etcdserverpb::AlarmType;
use tenure_recipes::problems::{Code, Problem};

use crate::config::Config;
use crate::node::{Members, Node, View};
use crate::raft::Consensus;
use crate::runtime::clock::Clock;

/// Number of log entries by which a member may lag.
const LAG_MAX: u64 = 10_000;
/// Time for which all requests share one probe of the other members.
const PROBE_CACHE_MS: u64 = 1_000;

pub struct MemberChecks {
    name: String,
    view: Arc<View>,
    consensus: Consensus,
    members: Members,
    clock: Arc<dyn Clock>,
    /// The time from which another probe is due. Locked during a probe.
    next_probe_ms: Arc<tokio::sync::Mutex<u64>>,
    probed: Mutex<Option<Vec<Problem>>>,
}

impl MemberChecks {
    pub fn new(node: &Node, config: &Config) -> MemberChecks {
        MemberChecks {
            name: config.name.clone(),
            view: node.view.clone(),
            consensus: node.consensus.clone(),
            members: node.members.clone(),
            clock: node.clock.clone(),
            next_probe_ms: Arc::default(),
            probed: Mutex::default(),
        }
    }

    /// Returns the problems, and the reasons why some may be missing.
    pub async fn examine(self: &Arc<Self>, patience: Duration) -> (Vec<Problem>, Vec<&'static str>) {
        let _ = tokio::time::timeout(patience, self.clone().refresh()).await;
        let probed = self.probed.lock().clone();
        let mut incomplete =
            Vec::from_iter(probed.is_none().then_some("some members have not responded yet"));
        let mut problems = probed.unwrap_or_default();

        let trouble = self.consensus.health().borrow().problem;
        if let Some(trouble) = trouble {
            problems.push(Problem::new(Code::MemberUnhealthy, &self.name, format!("reports: {trouble}")));
        }
        if problems.iter().any(|problem| problem.name == self.name)
            || self.consensus.leadership().borrow().lost
        {
            incomplete.push("this member is cut off or behind, so its data may be outdated");
        }

        // Member 0 is a wildcard.
        let alarms = self.view.machine().alarms().list(0, AlarmType::Corrupt);
        for alarm in alarms {
            let predicate = "has data that differs from that of the others (alarm CORRUPT)";
            problems.push(Problem::new(Code::Corrupt, &self.name_of(alarm.member_id), predicate));
        }
        (problems, incomplete)
    }

    /// Probes the members if that is due. A probe that has begun outlasts a cancellation.
    async fn refresh(self: Arc<Self>) {
        let mut next_probe_ms = self.next_probe_ms.clone().lock_owned().await;
        if self.clock.now_ms() < *next_probe_ms {
            return;
        }

        let probe = async move {
            let problems = self.probe().await;
            *self.probed.lock() = Some(problems);
            *next_probe_ms = self.clock.now_ms() + PROBE_CACHE_MS;
        };
        let _ = tokio::spawn(probe).await;
    }

    async fn probe(&self) -> Vec<Problem> {
        let members = self.members.list();
        let applied = self.members.probe().await;
        let newest = applied.iter().map(|(_, index)| *index).max().unwrap_or(0);

        let problems = members.iter().filter_map(|member| {
            let lag = applied.iter().find(|(id, _)| *id == member.id).map(|(_, index)| newest - index);
            let (code, predicate) = match lag {
                None => (Code::MemberUnreachable, format!("does not respond to {}", self.name)),
                Some(lag) if lag > LAG_MAX => (Code::MemberUnhealthy, format!("is {lag} log entries behind")),
                Some(_) => return None,
            };
            Some(Problem::new(code, &self.name_of(member.id), predicate))
        });
        problems.collect()
    }

    /// Returns a member's name, or its ID if it has never started or was removed.
    fn name_of(&self, id: u64) -> String {
        let member =
            self.members.list().into_iter().find(|member| member.id == id && !member.name.is_empty());
        member.map_or_else(|| format!("{id:x}"), |member| member.name)
    }
}
