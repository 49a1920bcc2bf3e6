//! Exchanges facts with the other members, and applies the members' rules to them. Needs no quorum.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tenure_grpc::internal::facts_client::FactsClient;
use tenure_grpc::internal::facts_server;
use tenure_problems::clocks::{self, Reading};
use tenure_problems::members::{self, Member};
use tenure_problems::{Code, Problem, Refusals};
use tenure_proto::etcdserverpb::AlarmType;
use tenure_proto::internal::{FactsRequest, MemberFacts, Observation, RefusedCandidate};
use tenure_proto::tenure::v1::ProblemLimits;
use tonic::{Request, Response, Status};

use super::cached::Cached;
use super::observer::Observer;
use super::unmet;
use crate::node::{Members, Node, View};
use crate::peers::{Peers, Purpose};
use crate::runtime::clock::Clock;

/// Time that another member has for its facts. It waits half as long for its own probe.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

pub struct MemberChecks {
    pub observer: Arc<Observer>,
    view: Arc<View>,
    members: Members,
    peers: Peers,
    clock: Arc<dyn Clock>,
    others: Cached<MemberFacts>,
    refusals: Mutex<Refusals>,
}

/// The problems of the members and the cluster, and what could not be checked.
pub struct Findings {
    pub problems: Vec<Problem>,
    /// Those of all members, for the rules of elections.
    pub refused_candidates: Vec<RefusedCandidate>,
    pub is_own_check_complete: bool,
    /// Reasons why problems may be missing.
    pub incomplete: Vec<String>,
    /// Time by which this member's wall clock is known to be behind.
    pub clock_correction_ms: i64,
}

impl MemberChecks {
    pub fn new(node: &Node, observer: Observer) -> MemberChecks {
        let peers = node.peers.clone();
        MemberChecks {
            observer: Arc::new(observer),
            view: node.view.clone(),
            members: node.members.clone(),
            peers: peers.clone(),
            clock: node.clock.clone(),
            others: Cached::new(node.clock.clone(), move |id| Box::pin(fetch_facts(id, peers.clone()))),
            refusals: Mutex::default(),
        }
    }

    pub fn record_refusal(&self, user: &str, election: &str) {
        self.refusals.lock().record(user, election, self.clock.now_ms());
    }

    pub async fn with_unlisted_names(&self) -> Vec<String> {
        let calls = self.members.list().into_iter().map(async |member| {
            let has_unlisted_names = if member.id == self.peers.local_id().0 {
                self.observer.protection.has_unlisted_names()
            } else {
                fetch_facts(member.id, self.peers.clone()).await?.has_unlisted_names
            };
            has_unlisted_names.then_some(member.name)
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns the result of [`Observer::facts`] with the refused candidates.
    async fn own_facts(&self, patience: Duration) -> Option<(MemberFacts, bool)> {
        let (facts, has_probed_all) = self.observer.facts(patience).await?;
        let now_unix_ms = self.clock.unix_ms().cast_signed();
        let refused_candidates = self.refusals.lock().persistent(self.clock.now_ms(), now_unix_ms);
        Some((MemberFacts { refused_candidates, ..facts }, has_probed_all))
    }

    /// Returns `None` during shutdown.
    pub async fn examine(&self, limits: &ProblemLimits, patience: Duration) -> Option<Findings> {
        let local_id = self.peers.local_id().0;
        let mut others = self.members.ids();
        others.retain(|id| *id != local_id);

        let (own, mut received, probes) = tokio::join!(
            self.own_facts(patience),
            self.others.get(&others, patience),
            self.observer.probe(patience)
        );
        let (own, has_probed_all) = own?;
        let is_own_check_complete = has_probed_all && !own.lacks_a_disk;
        received.insert(local_id, Some(own));
        let has_all_facts = probes
            .iter()
            .all(|(id, probed)| probed.is_none() || received.get(id).is_some_and(Option::is_some));

        let mut listed = Vec::new();
        let mut problems = Vec::new();
        let mut refused_candidates = Vec::new();
        for tenure_state::Member { id, name, peer_urls, is_learner, .. } in self.members.list() {
            let facts = received.remove(&id).flatten();
            let has_sent_facts = facts.is_some();
            let mut facts = facts.unwrap_or_default();
            refused_candidates.append(&mut facts.refused_candidates);
            problems.extend(facts.observations.drain(..).filter_map(
                |Observation { code, name, predicate }| {
                    Some(Problem::new(Code::parse(&code)?, &name, predicate))
                },
            ));

            let applied = probes.get(&id).and_then(Option::as_ref).map(|probed| probed.applied);
            listed.push(Member { id, name, peer_urls, is_learner, applied, has_sent_facts, facts });
        }
        listed.sort_by(|one, other| one.name.cmp(&other.name));

        // Several members may observe the same problem.
        problems.sort();
        problems.dedup_by(|one, other| (one.code, &one.name) == (other.code, &other.name));

        // A member that reads too few clocks cannot name the wrong one, but another may.
        if problems.iter().any(|problem| problem.code == Code::ClockSkew && !problem.name.is_empty()) {
            problems.retain(|problem| problem.code != Code::ClockSkew || !problem.name.is_empty());
        }
        let right_clock = clocks::majority(&self.observer.clocks(&probes));
        let clock_correction_ms =
            right_clock.and_then(|right| right.skew_ms(Reading::default())).unwrap_or(0);

        // Member 0 and type `None` are wildcards.
        let alarms = self.view.machine().alarms().list(0, AlarmType::None);
        let now_s = self.clock.unix_ms().saturating_add_signed(clock_correction_ms) as f64 / 1e3;
        problems.extend(members::examine(&listed, &alarms, limits, now_s));
        if problems.iter().any(|problem| problem.code == Code::NoSpace) {
            problems.retain(|problem| problem.code != Code::QuotaFilling);
        }

        let mut incomplete = unmet(&[
            (has_probed_all, "this member has not checked its links yet"),
            (has_all_facts, "another member has not sent its state"),
        ]);
        incomplete.extend(members::describe_missing(&listed));
        Some(Findings {
            problems,
            refused_candidates,
            is_own_check_complete,
            incomplete,
            clock_correction_ms,
        })
    }
}

async fn fetch_facts(id: u64, peers: Peers) -> Option<MemberFacts> {
    let mut client = FactsClient::new(peers.channel(id, Purpose::Forwarding)?);
    let call = client.get(peers.request_to(id, FactsRequest {}));
    let response = tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?.ok()?;
    Some(response.into_inner())
}

#[tonic::async_trait]
impl facts_server::Facts for MemberChecks {
    async fn get(&self, request: Request<FactsRequest>) -> Result<Response<MemberFacts>, Status> {
        self.peers.caller(request.metadata())?;
        let facts = self.own_facts(CALL_TIMEOUT / 2).await;
        facts
            .map(|(facts, _)| Response::new(facts))
            .ok_or_else(|| Status::unavailable("tenure: the member is stopping"))
    }
}
