//! An election on a server in memory: short calls for common steps, and an audit of its whole
//! history.

use std::collections::BTreeMap;

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::election_event::Event;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::{Elections, reconcile};
use tenure_recipes::{Change, Changes, Primitives, ROOT};

use crate::support::{Store, run};

pub const NAME: &str = "db/main";

#[derive(Clone, Default)]
pub struct Fixture {
    pub store: Store,
}

impl Fixture {
    /// Creates a server with these sessions, each with a TTL of 10 s.
    pub fn with(sessions: impl IntoIterator<Item = i64>) -> Fixture {
        let fixture = Fixture::default();
        for session in sessions {
            fixture.open(session);
        }
        fixture
    }

    pub fn elections(&self) -> Elections<Store> {
        Elections::new(self.store.clone())
    }

    pub fn open(&self, session: i64) {
        let store = self.store.clone();
        run(async move { store.grant(session, 10).await.unwrap() });
    }

    pub fn renew(&self, session: i64) -> bool {
        let store = self.store.clone();
        run(async move { store.keep_alive(session).await.unwrap().is_some() })
    }

    /// Advances the clock. The sessions in `alive` are renewed every second.
    pub fn advance(&self, seconds: u64, alive: &[i64]) {
        for _ in 0..seconds {
            self.store.advance(1_000);
            for session in alive {
                self.renew(*session);
            }
        }
    }

    pub fn reconcile(&self) {
        let store = self.store.clone();
        run(async move { reconcile(&store, NAME).await.unwrap() });
    }

    pub fn stand(&self, id: &str, session: i64) -> StandResponse {
        self.stand_as(campaign(id, session))
    }

    pub fn stand_as(&self, request: CampaignRequest) -> StandResponse {
        let elections = self.elections();
        run(async move { elections.stand(&request).await.unwrap() })
    }

    pub fn set_rank(&self, id: &str, session: i64, seq: i64, rank: i64) -> UpdateCandidateResponse {
        let elections = self.elections();
        let request = UpdateCandidateRequest {
            name: NAME.into(),
            session_id: session,
            candidate_id: id.into(),
            seq,
            rank: Some(rank),
            ..UpdateCandidateRequest::default()
        };
        run(async move { elections.update_candidate(&request).await.unwrap() })
    }

    /// Reports a final rank.
    pub fn report(&self, id: &str, session: i64, ended_epoch: i64, rank: i64) {
        let elections = self.elections();
        let request =
            UpdateCandidateRequest { seq: self.store.revision(), ..report(id, session, ended_epoch, rank) };
        run(async move { elections.update_candidate(&request).await.unwrap() });
    }

    pub fn proclaim(&self, token: i64, seq: i64, value: &str) -> election_proclaim_response::Outcome {
        let elections = self.elections();
        let request = ElectionProclaimRequest { name: NAME.into(), token, seq, value: value.into() };
        run(async move { elections.proclaim(&request).await.unwrap().outcome() })
    }

    pub fn resign(&self, token: i64) -> ElectionResignResponse {
        self.resign_as(ElectionResignRequest { name: NAME.into(), token, ..Default::default() })
    }

    pub fn resign_to(&self, token: i64, successor: &str) -> ElectionResignResponse {
        let successor_id = successor.into();
        self.resign_as(ElectionResignRequest { name: NAME.into(), token, successor_id, ..Default::default() })
    }

    pub fn resign_as(&self, request: ElectionResignRequest) -> ElectionResignResponse {
        let elections = self.elections();
        run(async move { elections.resign(&request).await.unwrap() })
    }

    /// Lets a deposed leader confirm that it has stopped.
    pub fn acknowledge(&self) {
        if let Some(term) = self.leader().term.filter(|term| term.end() == election_term::End::Deposed) {
            self.resign(term.token);
        }
    }

    pub fn withdraw(&self, id: &str, session: i64) -> withdraw_response::Outcome {
        let elections = self.elections();
        let request = WithdrawRequest { name: NAME.into(), session_id: session, candidate_id: id.into() };
        run(async move { elections.withdraw(&request).await.unwrap().outcome() })
    }

    pub fn set_policy(&self, policy: ElectionPolicy) {
        let elections = self.elections();
        let request = ElectionPolicyRequest { name: NAME.into(), set: Some(policy) };
        run(async move { elections.policy(&request).await.unwrap() });
    }

    /// Starts a switchover and returns its first event.
    pub fn transfer(&self, request: TransferRequest) -> TransferEvent {
        let elections = self.elections();
        run(async move { elections.transfer(&request).await.unwrap().next().await.unwrap().unwrap() })
    }

    pub fn leader(&self) -> ElectionLeaderResponse {
        let elections = self.elections();
        let request = ElectionLeaderRequest { name: NAME.into(), detail: true };
        run(async move { elections.leader(&request).await.unwrap() })
    }

    /// Returns the epoch and the leader's id, or `None` if there is no leader.
    pub fn current_leader(&self) -> Option<(i64, String)> {
        let response = self.leader();
        let term = response.term.filter(|_| !response.vacant)?;
        Some((term.epoch, term.leader?.id))
    }

    pub fn token(&self) -> i64 {
        let response = self.leader();
        assert!(!response.vacant, "the election has no leader");
        response.term.unwrap().token
    }

    /// Returns all terms on record, the oldest first.
    pub fn history(&self) -> Vec<ElectionTerm> {
        let elections = self.elections();
        let request = ElectionHistoryRequest { name: NAME.into(), before_epoch: 0, limit: 1_000 };
        let mut terms = run(async move { elections.history(&request).await.unwrap().terms });
        terms.reverse();
        terms
    }

    /// Returns the epoch, the leader's id and the end of each term.
    pub fn ends(&self) -> Vec<(i64, String, End)> {
        let leader_id = |term: &ElectionTerm| term.leader.as_ref().unwrap().id.clone();
        self.history().iter().map(|term| (term.epoch, leader_id(term), term.end())).collect()
    }

    /// Returns all events that an observer gets at this moment if it starts at `from_epoch`.
    pub fn observed(&self, from_epoch: i64) -> Vec<Event> {
        let elections = self.elections();
        let mut tasks = crate::support::Tasks::default();
        let events = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
        let sink = events.clone();

        tasks.start(async move {
            let request = ElectionObserveRequest { name: NAME.into(), from_epoch };
            let mut observation = elections.observe(&request).await.unwrap();
            loop {
                let (_, event) = observation.next().await.unwrap();
                sink.lock().unwrap().push(event);
            }
        });

        tasks.settle();
        events.lock().unwrap().clone()
    }
}

pub fn campaign(id: &str, session: i64) -> CampaignRequest {
    CampaignRequest { name: NAME.into(), session_id: session, candidate_id: id.into(), ..Default::default() }
}

pub fn report(id: &str, session: i64, ended_epoch: i64, rank: i64) -> UpdateCandidateRequest {
    UpdateCandidateRequest {
        name: NAME.into(),
        session_id: session,
        candidate_id: id.into(),
        rank: Some(rank),
        ended_epoch: Some(ended_epoch),
        ..Default::default()
    }
}

pub fn transfer(id: &str, to: &str) -> TransferRequest {
    TransferRequest {
        name: NAME.into(),
        transfer_id: id.into(),
        to_candidate_id: to.into(),
        ..Default::default()
    }
}

/// Renders events as short strings, which tests can compare.
pub fn describe(events: &[Event]) -> Vec<String> {
    let leader_id =
        |term: &ElectionTerm| term.leader.as_ref().map_or(String::new(), |leader| leader.id.clone());
    let describe_event = |event: &Event| match event {
        Event::Started(term) => format!("{} {} starts", term.epoch, leader_id(term)),
        Event::Ended(term) => format!("{} {} {}", term.epoch, leader_id(term), term.end().as_str_name()),
        Event::Proclaimed(proclamation) => format!("{} proclaims {}", proclamation.epoch, proclamation.value),
        Event::Vacant(vacant) => format!("{} vacant", vacant.epoch),
        Event::Gap(gap) => format!("gap {}-{}", gap.from, gap.to),
        Event::Progress(_) => "progress".to_owned(),
    };
    events.iter().map(describe_event).collect()
}

/// Checks the invariants of the election at every revision of its history.
pub fn audit(store: &Store) {
    let watched = store.clone();
    let changes = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let sink = changes.clone();

    let mut tasks = crate::support::Tasks::default();
    tasks.start(async move {
        let (from, to) = ROOT.below(&["election", NAME]);
        let mut watch = watched.watch(from, to, 1).await.unwrap();
        loop {
            let change = watch.next().await.unwrap();
            sink.lock().unwrap().push(change);
        }
    });
    tasks.settle();

    let mut state = AuditState::default();
    for change in changes.lock().unwrap().iter() {
        state.apply(change);
    }
}

/// Checks the invariants for changes to the state `keys`. Everything before that state must have
/// been audited.
pub fn audit_since(keys: &[KeyValue], changes: impl IntoIterator<Item = Change>) {
    let mut changes = changes.into_iter().peekable();
    if changes.peek().is_some() {
        let mut state = AuditState::of(keys);
        for change in changes {
            state.apply(&change);
        }
    }
}

/// Returns the segments of an election's key after the election's name.
fn segments(key: &[u8]) -> Vec<String> {
    ROOT.segments(key).unwrap().split_off(2)
}

#[derive(Clone, Default)]
struct AuditState {
    leaders: BTreeMap<i64, i64>,
    candidates: BTreeMap<(String, String), Candidate>,
    /// End of each past term, and the revision in which it was recorded.
    past: BTreeMap<i64, (End, i64)>,
    /// Revision in which each former leader's key was deleted.
    deleted_at: BTreeMap<i64, i64>,
    /// Tokens of all terms by epoch.
    tokens: BTreeMap<i64, i64>,
    handover: bool,
}

impl AuditState {
    /// Reconstructs the state from these keys. They do not contain the revisions in which leaders'
    /// keys were deleted. For a leader recorded as lost, that was before the record was written;
    /// for any other, in the same revision.
    fn of(keys: &[KeyValue]) -> AuditState {
        let mut state = AuditState::default();
        for kv in keys {
            match &segments(&kv.key).iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["term", "now"] => {
                    let term = ElectionTerm::decode(kv.value.clone()).unwrap();
                    let token = if term.token == 0 { kv.mod_revision } else { term.token };
                    state.tokens.insert(term.epoch, token);
                    state.deleted_at.entry(term.epoch).or_insert(0);
                }
                ["term", "leader", epoch] => {
                    let epoch = epoch.parse().unwrap();
                    state.tokens.insert(epoch, kv.create_revision);
                    state.leaders.insert(epoch, kv.lease);
                }
                ["term", "past", epoch] => {
                    let term = ElectionTerm::decode(kv.value.clone()).unwrap();
                    let epoch = epoch.parse().unwrap();
                    let lost = term.end() == End::SessionExpired;
                    state.tokens.insert(epoch, term.token);
                    state.past.insert(epoch, (term.end(), kv.mod_revision));
                    state.deleted_at.insert(epoch, kv.mod_revision - i64::from(lost));
                }
                other => state.apply_key(other, Some(kv), kv.mod_revision),
            }
        }

        state.deleted_at.retain(|epoch, _| !state.leaders.contains_key(epoch));
        state
    }

    fn apply(&mut self, change: &Change) {
        let before = self.clone();
        for event in &change.events {
            let kv = event.kv.as_ref().unwrap();
            let segments = segments(&kv.key);
            let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
            let put = event.r#type() == EventType::Put;
            self.apply_key(&segments, put.then_some(kv), change.revision);
        }

        self.check(change.revision);
        self.check_order(&before, change.revision);
    }

    fn apply_key(&mut self, segments: &[&str], put: Option<&KeyValue>, revision: i64) {
        match (segments, put) {
            (["term", "leader", epoch], Some(kv)) if kv.create_revision != revision => {
                let is_asked = Candidate::decode(kv.value.clone()).unwrap().question != 0;
                let has_same_session = self.leaders[&epoch.parse::<i64>().unwrap()] == kv.lease;
                assert!(is_asked && has_same_session, "a holder key is put once, except for questions");
            }
            (["term", "leader", epoch], Some(kv)) => {
                let epoch: i64 = epoch.parse().unwrap();
                assert_ne!(kv.lease, 0, "a leader has a session");
                assert_eq!(self.tokens.insert(epoch, revision), None, "epoch {epoch} began twice");
                self.leaders.insert(epoch, kv.lease);
            }
            (["term", "leader", epoch], None) => {
                let epoch: i64 = epoch.parse().unwrap();
                self.leaders.remove(&epoch).unwrap();
                self.deleted_at.insert(epoch, revision);
            }
            (["term", "past", epoch], Some(kv)) => {
                let term = ElectionTerm::decode(kv.value.clone()).unwrap();
                let epoch: i64 = epoch.parse().unwrap();
                assert_eq!(term.epoch, epoch);
                assert_ne!(term.end(), End::Running);
                assert_eq!(Some(&term.token), self.tokens.get(&epoch), "the record has the wrong token");
                let ended = self.past.insert(epoch, (term.end(), revision));
                assert_eq!(ended, None, "epoch {epoch} ended twice");
            }
            (["candidate", id, session], Some(kv)) => {
                assert_ne!(kv.lease, 0, "a candidate has a session");
                let since_revision = kv.create_revision;
                let candidate = Candidate { since_revision, ..Candidate::decode(kv.value.clone()).unwrap() };
                self.candidates.insert(((*id).into(), (*session).into()), candidate);
            }
            (["candidate", id, session], None) => {
                self.candidates.remove(&((*id).into(), (*session).into()));
            }
            (["handover"], put) => self.handover = put.is_some(),
            _ => {}
        }
    }

    /// Checks that a new leader was the best of the previous candidates, unless a successor was
    /// named.
    fn check_order(&self, before: &AuditState, revision: i64) {
        let Some((epoch, _)) = self.tokens.iter().find(|(_, token)| **token == revision) else { return };
        let named = self.past.get(&(epoch - 1)) == Some(&(End::Transferred, revision));
        if named || before.handover {
            return;
        }

        let order = |candidate: &&Candidate| (-candidate.priority, -candidate.rank, candidate.since_revision);
        let best =
            before.candidates.values().filter(|candidate| !candidate.ineligible).min_by_key(order).unwrap();
        let still_queued = self.candidates.keys().any(|(id, _)| *id == best.id);
        assert!(!still_queued, "{} was the best at revision {revision} and was not elected", best.id);
    }

    fn check(&self, revision: i64) {
        assert!(self.leaders.len() <= 1, "two leaders at revision {revision}: {:?}", self.leaders);
        let epochs: Vec<i64> = self.tokens.keys().copied().collect();
        assert_eq!(epochs, (1..=epochs.len() as i64).collect::<Vec<_>>(), "epochs count from 1");
        assert!(self.tokens.values().is_sorted(), "tokens rise with epochs");

        // Before a term begins, all earlier terms must have ended and been recorded.
        if let Some(last) = epochs.last() {
            assert!((1..*last).all(|epoch| self.past.contains_key(&epoch)), "revision {revision}");
        }

        for (epoch, (end, recorded)) in &self.past {
            // A leader's key is deleted in the revision that records the end of its term. Only if
            // its session was lost is the key deleted earlier.
            let lost = self.deleted_at[epoch] < *recorded;
            assert_eq!(*end == End::SessionExpired, lost, "epoch {epoch} ended as {end:?}");
        }

        for epoch in self.leaders.keys() {
            assert!(
                !self.past.contains_key(epoch),
                "epoch {epoch} has ended but has a leader at revision {revision}"
            );
            assert_eq!(Some(epoch), epochs.last());
        }
    }
}
