//! The states of the real election, and the calls that lead from one to another.
//!
//! An election does not see the replicas' logs, so many states of the model share one of its states.
//! Each call runs once per state of the election, which saves most of the search's time.

use std::collections::{BTreeSet, HashMap};

use prost::Message;
use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::{Elections, reconcile};

use crate::election::fixture::{NAME, campaign, report, transfer};
use crate::support::explore::{self, Gated, ModelStore};

/// A replica's sessions are this far apart, so that their IDs do not depend on other replicas.
const SESSION_STRIDE: i64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    Report {
        replica: usize,
        ended_epoch: i64,
        rank: i64,
    },
    Resign,
    /// The replica stands again in a new session. A waiting candidate's former one stays.
    Restart(usize),
    Transfer(usize),
    Deadline,
}

/// A circumstance in which a term follows another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Succession {
    Resignation,
    Expiry,
    DuplicateId,
    Transfer,
    Preemption,
    Deposition,
}

#[derive(Clone)]
pub struct Election {
    store: ModelStore,
    /// The current session of each replica.
    sessions: Vec<i64>,
    pub view: ElectionLeaderResponse,
}

/// The states of an election that calls have reached, numbered from 0 for the initial one.
pub struct Graph {
    pub states: Vec<Election>,
    pub successions: BTreeSet<Succession>,
    by_fingerprint: HashMap<Vec<i64>, usize>,
    edges: HashMap<(usize, Call), usize>,
}

impl Graph {
    pub fn new(replicas: usize, quorum: usize, preemption: Preemption) -> Graph {
        let initial = Election::new(replicas, quorum, preemption);
        Graph {
            by_fingerprint: HashMap::from([(initial.fingerprint(), 0)]),
            states: vec![initial],
            successions: BTreeSet::new(),
            edges: HashMap::new(),
        }
    }

    /// Returns the number of the state that a call leads to.
    pub fn after(&mut self, from: usize, call: Call) -> usize {
        if let Some(to) = self.edges.get(&(from, call)) {
            return *to;
        }

        let mut election = self.states[from].clone();
        election.apply(call);
        self.successions.extend(self.states[from].successions(&election));

        let to = *self.by_fingerprint.entry(election.fingerprint()).or_insert(self.states.len());
        if to == self.states.len() {
            self.states.push(election);
        }
        self.edges.insert((from, call), to);
        to
    }
}

impl Election {
    fn new(replicas: usize, quorum: usize, preemption: Preemption) -> Election {
        let mut election = Election {
            store: ModelStore::default(),
            sessions: (1..=replicas as i64).collect(),
            view: ElectionLeaderResponse::default(),
        };

        let policy = ElectionPolicy {
            quorum: Some(quorum as i64),
            preemption: preemption.into(),
            ..Default::default()
        };
        let request = ElectionPolicyRequest { name: NAME.into(), set: Some(policy) };
        election.run(async move |elections| elections.policy(&request).await.unwrap());
        (0..replicas).for_each(|replica| election.stand(replica));
        election.observe();
        election
    }

    pub fn epoch(&self) -> i64 {
        self.view.term.as_ref().map_or(0, |term| term.epoch)
    }

    /// Returns the replica that leads the current term.
    pub fn leader(&self) -> Option<usize> {
        self.leading().map(|leader| leader.id.parse().unwrap())
    }

    pub fn awaits_report(&self, replica: usize) -> bool {
        self.view.candidates.iter().any(|one| one.report_missing && one.session_id == self.sessions[replica])
    }

    fn leading(&self) -> Option<&Candidate> {
        self.view.term.as_ref().filter(|_| !self.view.vacant)?.leader.as_ref()
    }

    fn apply(&mut self, call: Call) {
        let revision = self.store.revision();
        match call {
            Call::Report { replica, ended_epoch, rank } => {
                let request = report(&replica.to_string(), self.sessions[replica], ended_epoch, rank);
                let request = UpdateCandidateRequest { seq: revision, ..request };
                self.run(async move |elections| elections.update_candidate(&request).await.unwrap());
            }
            Call::Resign => {
                let request = ElectionResignRequest {
                    name: NAME.into(),
                    token: self.view.term.as_ref().unwrap().token,
                    stand_again: true,
                    ..Default::default()
                };
                self.run(async move |elections| elections.resign(&request).await.unwrap());
            }
            Call::Restart(replica) => {
                self.sessions[replica] += SESSION_STRIDE;
                self.stand(replica);
                if self.leader() == Some(replica) {
                    self.expire(self.leading().unwrap().session_id);
                }
            }
            Call::Transfer(replica) => {
                let request =
                    TransferRequest { force: true, ..transfer(&revision.to_string(), &replica.to_string()) };
                self.run(async move |elections| elections.transfer(&request).await.map(drop).unwrap());
            }
            Call::Deadline => {
                let timer = self.store.keys().into_iter().find(|kv| kv.key.ends_with(b"/timer/deadline"));
                self.expire(timer.expect("a switchover has a deadline").lease);

                // A deposed leader confirms that it has stopped.
                let token = self.view.term.as_ref().unwrap().token;
                self.observe();
                if self.view.vacant {
                    let request = ElectionResignRequest { name: NAME.into(), token, ..Default::default() };
                    self.run(async move |elections| elections.resign(&request).await.unwrap());
                }
            }
        }
        self.observe();
    }

    fn run<T: 'static>(&mut self, call: impl AsyncFnOnce(Elections<Gated>) -> T + Clone + 'static) -> T {
        self.store.run(|store| {
            let call = call.clone();
            async move { call(Elections::new(store)).await }
        })
    }

    fn stand(&mut self, replica: usize) {
        let session = self.sessions[replica];
        self.store.execute(&explore::Call::Grant(session));
        let request = CampaignRequest { priority: replica as i32, ..campaign(&replica.to_string(), session) };
        self.run(async move |elections| elections.stand(&request).await.unwrap());
    }

    fn expire(&mut self, lease: i64) {
        self.store.expire(lease);
        self.store.run(|store| async move { reconcile(&store, NAME).await.unwrap() });
    }

    fn observe(&mut self) {
        let request = ElectionLeaderRequest { name: NAME.into(), detail: true };
        self.view = self.run(async move |elections| elections.leader(&request).await.unwrap());
    }

    /// Returns the circumstances in which `next` has started a term after this state's.
    fn successions(&self, next: &Election) -> Vec<Succession> {
        let Some(term) = self.view.term.as_ref().filter(|term| term.epoch < next.epoch()) else {
            return Vec::new();
        };
        let leader = next.leading().unwrap();
        let handover = self.view.handover.as_ref().filter(|one| one.to_session_id == leader.session_id);

        let circumstances = [
            (Succession::Resignation, term.end() == End::Resigned),
            (Succession::Expiry, term.end() == End::SessionExpired),
            (Succession::Deposition, term.end() == End::Deposed),
            (Succession::DuplicateId, next.view.candidates.iter().any(|one| one.id == leader.id)),
            (Succession::Transfer, handover.is_some_and(|handover| !handover.preemption)),
            (Succession::Preemption, handover.is_some_and(|handover| handover.preemption)),
        ];
        circumstances.into_iter().filter_map(|(succession, applies)| applies.then_some(succession)).collect()
    }

    /// Returns the target and the revision of each switchover that has ended.
    fn ended_transfers(&self) -> Vec<(String, i64)> {
        let records =
            self.store.digests().filter(|(kv, _)| kv.key.windows(10).any(|part| part == b"/transfer/"));
        let target = |value: &[u8]| EndedTransfer::decode(value).unwrap().handover.unwrap().to_candidate_id;
        records.map(|(kv, _)| (target(&kv.value), kv.mod_revision)).collect()
    }

    /// Returns everything that decides later terms. Revisions matter in two ways: age breaks the tie
    /// between candidates with one ID, and a candidacy gets only one attempt at a preemption.
    fn fingerprint(&self) -> Vec<i64> {
        let ElectionLeaderResponse { term, candidates, handover, .. } = &self.view;
        let mut fingerprint = self.sessions.clone();
        fingerprint.extend([self.epoch(), term.as_ref().map_or(-1, |term| term.end.into())]);
        fingerprint.extend(self.leading().map_or([0, 0], |leader| [leader.session_id, leader.rank]));
        fingerprint
            .extend(handover.as_ref().map_or([0, 0], |one| [one.to_session_id, one.preemption.into()]));

        let transfers = self.ended_transfers();
        let mut candidates: Vec<_> = candidates.iter().collect();
        candidates.sort_by_key(|one| (&one.id, one.since_revision));
        for one in candidates {
            let was_target =
                transfers.iter().any(|(id, revision)| *id == one.id && *revision > one.since_revision);
            let reported = one.report.map_or(-1, |report| report.ended_epoch);
            fingerprint.extend([one.session_id, one.rank, reported, was_target.into()]);
        }
        fingerprint
    }
}
