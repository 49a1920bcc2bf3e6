//! Exchanges facts with the other members, and applies the members' rules to them. Needs no quorum.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_grpc::internal::facts_client::FactsClient;
use tenure_grpc::internal::facts_server::Facts;
use tenure_proto::etcdserverpb::AlarmType;
use tenure_proto::internal::{FactsRequest, MemberFacts, Observation, RefusedCandidate};
use tenure_recipes::problems::members::{self, Member, Thresholds};
use tenure_recipes::problems::{Code, Metrics, Problem, Refusals};
use tonic::{Request, Response, Status};

use super::observer::Observer;
use crate::node::{Members, Node, View};
use crate::peers::{Lane, Peers};
use crate::runtime::clock::Clock;
use crate::scrape::cached::Cached;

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
    /// A member responds to this one, but has not sent its facts.
    pub lacks_facts: bool,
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

    /// Returns the result of [`Observer::facts`] with the refused candidates.
    async fn own_facts(&self, patience: Duration) -> Option<(MemberFacts, bool)> {
        let (facts, is_complete) = self.observer.facts(patience).await?;
        let now_unix_ms = self.clock.unix_ms().cast_signed();
        let refused_candidates = self.refusals.lock().persistent(self.clock.now_ms(), now_unix_ms);
        Some((MemberFacts { refused_candidates, ..facts }, is_complete))
    }

    /// Returns `None` during shutdown.
    pub async fn examine(&self, patience: Duration) -> Option<Findings> {
        let local_id = self.peers.local_id().0;
        let mut others = self.members.ids();
        others.retain(|id| *id != local_id);

        let (own, mut facts, applied_indexes) = tokio::join!(
            self.own_facts(patience),
            self.others.get(&others, patience),
            self.observer.probe(patience)
        );
        let (own, is_own_check_complete) = own?;
        facts.insert(local_id, Some(own));
        let lacks_facts = applied_indexes
            .iter()
            .any(|(id, applied)| applied.is_some() && facts.get(id).is_none_or(Option::is_none));

        let mut listed = Vec::new();
        let mut problems = Vec::new();
        let mut refused_candidates = Vec::new();
        for tenure_state::Member { id, name, peer_urls, is_learner, .. } in self.members.list() {
            let MemberFacts { metrics, observations, refused_candidates: refused } =
                facts.remove(&id).flatten().unwrap_or_default();
            refused_candidates.extend(refused);
            problems.extend(observations.into_iter().filter_map(|Observation { code, name, predicate }| {
                Some(Problem::new(Code::parse(&code)?, &name, predicate))
            }));

            let metrics = Metrics(metrics);
            let lag = metrics.value("tenure_apply_behind_entries").unwrap_or(0.0) as u64;
            listed.push(Member { id, name, peer_urls, is_learner, lag, metrics });
        }
        listed.sort_by(|one, other| one.name.cmp(&other.name));

        // Several members may observe the same problem.
        problems.sort();
        problems.dedup_by(|one, other| (one.code, &one.name) == (other.code, &other.name));

        // Member 0 and type `None` are wildcards.
        let alarms = self.view.machine().alarms().list(0, AlarmType::None);
        let now_s = self.clock.unix_ms() as f64 / 1e3;
        problems.extend(members::examine(&listed, &alarms, &Thresholds::DEFAULT, now_s));
        if problems.iter().any(|problem| problem.code == Code::NoSpace) {
            problems.retain(|problem| problem.code != Code::QuotaFilling);
        }
        Some(Findings { problems, refused_candidates, is_own_check_complete, lacks_facts })
    }
}

async fn fetch_facts(id: u64, peers: Peers) -> Option<MemberFacts> {
    let mut client = FactsClient::new(peers.channel(id, Lane::Forwarding)?);
    let call = client.get(peers.request_to(id, FactsRequest {}));
    match tokio::time::timeout(CALL_TIMEOUT, call).await.ok()? {
        Ok(response) => Some(response.into_inner()),
        // Such a member lists its own problems.
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            let metrics = Metrics::parse(r#"tenure_build_info{version="0.4.0 or earlier"} 1"#).0;
            Some(MemberFacts { metrics, ..MemberFacts::default() })
        }
        Err(_) => None,
    }
}

#[tonic::async_trait]
impl Facts for MemberChecks {
    async fn get(&self, request: Request<FactsRequest>) -> Result<Response<MemberFacts>, Status> {
        self.peers.caller(request.metadata())?;
        let facts = self.own_facts(CALL_TIMEOUT / 2).await;
        facts
            .map(|(facts, _)| Response::new(facts))
            .ok_or_else(|| Status::unavailable("tenure: the member is stopping"))
    }
}
