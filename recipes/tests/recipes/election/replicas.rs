//! A model check of replicas that commit on a majority, under the real election with a quorum: no
//! elected leader lacks an acknowledged commit.
//!
//! Each primary writes one entry, so a log is a set of epochs, and its rank is the last one. A former
//! primary keeps offering its log to every replica that has not reported its end. The search visits
//! all orders of whole calls within its bounds; the simulator interleaves the steps of calls.

use std::collections::{BTreeSet, HashSet};

use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::*;
use tenure_recipes::Root;
use tenure_recipes::election::{Elections, reconcile};
use tenure_recipes::planted::{self, Bug};

use super::fixture::{NAME, campaign, report, transfer};
use crate::support::explore::{Gated, Rules, SystemState};

#[derive(Clone, Copy)]
struct Bounds {
    replicas: usize,
    terms: usize,
    /// Number of restarts, transfers, expired deadlines and late reports on a path.
    disturbances: usize,
    preemption: Preemption,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Report(usize),
    /// A report for the previous vacancy arrives, with the rank of an empty log.
    LateReport(usize),
    Copy {
        term: usize,
        to: usize,
    },
    Resign,
    /// The replica stands again in a new session. A waiting candidate's former one stays.
    Restart(usize),
    Transfer(usize),
    Deadline,
}

#[derive(Clone, Debug, Default)]
struct Replica {
    session: i64,
    log: BTreeSet<i64>,
    /// It follows no term up to this one.
    ended_epoch: i64,
}

#[derive(Clone, Debug)]
struct Primary {
    log: BTreeSet<i64>,
    /// Number of replicas that have stored its entry.
    copies: usize,
}

#[derive(Clone)]
struct Model {
    bounds: Bounds,
    system: SystemState,
    election: ElectionLeaderResponse,
    replicas: Vec<Replica>,
    /// By epoch, from 1.
    primaries: Vec<Primary>,
    path: Vec<Step>,
}

impl Model {
    fn new(bounds: Bounds) -> Model {
        let mut model = Model {
            bounds,
            system: SystemState::new(Rules::default()),
            election: ElectionLeaderResponse::default(),
            replicas: vec![Replica::default(); bounds.replicas],
            primaries: Vec::new(),
            path: Vec::new(),
        };

        let policy = ElectionPolicy {
            quorum: Some(model.majority() as i64),
            preemption: bounds.preemption.into(),
            ..Default::default()
        };
        let request = ElectionPolicyRequest { name: NAME.into(), set: Some(policy) };
        model.call(async move |elections| elections.policy(&request).await.unwrap());
        (0..bounds.replicas).for_each(|index| model.stand(index));
        model.observe();
        model
    }

    fn majority(&self) -> usize {
        self.bounds.replicas / 2 + 1
    }

    fn call<T: 'static>(&mut self, call: impl AsyncFnOnce(Elections<Gated>) -> T + Clone + 'static) -> T {
        self.system.prepare(|store| {
            let call = call.clone();
            async move { call(Elections::new(store, Root::server())).await }
        })
    }

    fn stand(&mut self, index: usize) {
        let session = self.system.expirable.len() as i64 + 1;
        self.system.open(session);
        self.replicas[index].session = session;
        let request = CampaignRequest { priority: index as i32, ..campaign(&index.to_string(), session) };
        self.call(async move |elections| elections.stand(&request).await.unwrap());
    }

    fn report(&mut self, index: usize, ended_epoch: i64, rank: i64) {
        let request = report(&index.to_string(), self.replicas[index].session, ended_epoch, rank);
        let request = UpdateCandidateRequest { seq: self.path.len() as i64, ..request };
        self.call(async move |elections| elections.update_candidate(&request).await.unwrap());
    }

    fn expire(&mut self, lease: i64) {
        self.system.store.expire(lease);
        self.system.prepare(|store| async move { reconcile(&store, &Root::server(), NAME).await.unwrap() });
    }

    /// Reads the election, and promotes the leader of a new term.
    fn observe(&mut self) {
        let request = ElectionLeaderRequest { name: NAME.into(), detail: true };
        self.election = self.call(async move |elections| elections.leader(&request).await.unwrap());

        let Some(term) = self.election.term.as_ref().filter(|term| term.epoch > self.primaries.len() as i64)
        else {
            return;
        };
        let replica = &mut self.replicas[term.leader.as_ref().unwrap().id.parse::<usize>().unwrap()];
        replica.log.insert(term.epoch);
        self.primaries.push(Primary { log: replica.log.clone(), copies: 1 });
    }

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (to, replica) in self.replicas.iter().enumerate() {
            let first = replica.ended_epoch.max(replica.log.last().copied().unwrap_or(0)) as usize;
            steps.extend(
                (first..self.primaries.len().min(self.bounds.terms - 1)).map(|term| Step::Copy { term, to }),
            );
        }
        if self.primaries.len() >= self.bounds.terms {
            return steps;
        }

        let all = || 0..self.bounds.replicas;
        let is_missing = |index: &usize| {
            self.election
                .candidates
                .iter()
                .any(|one| one.report_missing && one.session_id == self.replicas[*index].session)
        };
        steps.extend(all().filter(is_missing).map(Step::Report));
        steps.extend((!self.election.vacant).then_some(Step::Resign));

        // Before the first term, there is no commit to lose.
        if self.bounds.disturbances > 0 && !self.primaries.is_empty() {
            steps.extend(all().map(Step::Restart));
            steps.extend(all().filter(is_missing).map(Step::LateReport));
            steps.extend(all().filter(|_| !self.election.vacant).map(Step::Transfer));
            steps.extend(self.election.handover.as_ref().map(|_| Step::Deadline));
        }
        steps
    }

    fn take(&mut self, step: Step) {
        self.path.push(step);
        self.bounds.disturbances -=
            usize::from(!matches!(step, Step::Report(_) | Step::Copy { .. } | Step::Resign));
        let ElectionTerm { epoch, token, leader, .. } = self.election.term.clone().unwrap_or_default();

        match step {
            Step::Copy { term, to } => {
                self.replicas[to].log.clone_from(&self.primaries[term].log);
                self.primaries[term].copies += 1;
                return;
            }
            Step::Report(index) => {
                self.replicas[index].ended_epoch = epoch;
                self.report(index, epoch, self.replicas[index].log.last().copied().unwrap_or(0));
            }
            Step::LateReport(index) => self.report(index, epoch - 1, 0),
            Step::Resign => {
                let request = ElectionResignRequest {
                    name: NAME.into(),
                    token,
                    stand_again: true,
                    ..Default::default()
                };
                self.call(async move |elections| elections.resign(&request).await.unwrap());
            }
            Step::Restart(index) => {
                self.stand(index);
                if let Some(leader) =
                    leader.filter(|leader| !self.election.vacant && leader.id == index.to_string())
                {
                    self.expire(leader.session_id);
                }
            }
            Step::Transfer(index) => {
                let request = TransferRequest {
                    force: true,
                    ..transfer(&self.bounds.disturbances.to_string(), &index.to_string())
                };
                self.call(async move |elections| elections.transfer(&request).await.map(drop).unwrap());
            }
            Step::Deadline => {
                let timer =
                    self.system.store.keys().into_iter().find(|kv| kv.key.ends_with(b"/timer/deadline"));
                self.expire(timer.expect("a switchover has a deadline").lease);
            }
        }
        self.observe();
    }

    fn loses_a_commit(&self) -> bool {
        let mut committed =
            self.primaries.iter().enumerate().filter(|(_, primary)| primary.copies >= self.majority());
        committed.any(|(term, primary)| {
            self.primaries[term..].iter().any(|later| !later.log.is_superset(&primary.log))
        })
    }

    /// Describes the state without its revisions.
    fn fingerprint(&self) -> String {
        let ElectionLeaderResponse { term, candidates, handover, .. } = &self.election;
        let describe =
            |one: &Candidate| (one.session_id, one.rank, one.report.map(|report| report.ended_epoch));
        let term = term.as_ref().map(|term| (term.end, term.leader.as_ref().map(describe)));
        let candidates: Vec<_> = candidates.iter().map(describe).collect();
        let handover = handover.as_ref().map(|handover| (handover.to_session_id, handover.preemption));
        format!(
            "{:?}",
            (term, candidates, handover, &self.replicas, &self.primaries, self.bounds.disturbances)
        )
    }
}

/// Returns a path on which a commit is lost, if there is one.
fn search(bounds: Bounds) -> Option<Vec<Step>> {
    let mut open = vec![Model::new(bounds)];
    let mut seen = HashSet::new();
    let mut failovers = 0;

    while let Some(model) = open.pop() {
        if model.loses_a_commit() {
            return Some(model.path);
        }
        failovers += usize::from(
            model.primaries.len() == bounds.terms && model.primaries[0].copies >= model.majority(),
        );

        for step in model.steps() {
            let mut next = model.clone();
            next.take(step);
            if seen.insert(next.fingerprint()) {
                open.push(next);
            }
        }
    }

    assert!(failovers > 0, "no path has a failover after a commit");
    eprintln!("{} replicas, {} terms: {} states", bounds.replicas, bounds.terms, seen.len());
    None
}

const SMALL: Bounds = Bounds { replicas: 3, terms: 2, disturbances: 1, preemption: Preemption::Never };

fn assert_safe(bounds: Bounds) {
    for preemption in [Preemption::Never, Preemption::Graceful] {
        let path = search(Bounds { preemption, ..bounds });
        assert!(path.is_none(), "a commit is lost after {path:?}");
    }
}

#[test]
fn failover_of_three_replicas_keeps_every_commit() {
    assert_safe(SMALL);
}

#[test]
fn planted_bugs_lose_a_commit() {
    for bug in [Bug::OldReport, Bug::PriorityFirst, Bug::DoubleReport] {
        planted::select(bug);
        assert!(search(SMALL).is_some(), "{bug:?} was not found");
    }
}

mod exhaustive {
    use super::*;

    #[test]
    #[ignore = "takes too long for the default run"]
    fn more_terms_and_five_replicas_keep_every_commit() {
        assert_safe(Bounds { terms: 3, disturbances: 2, ..SMALL });
        assert_safe(Bounds { replicas: 5, ..SMALL });
    }
}
