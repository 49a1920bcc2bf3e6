//! Compares elections with a simple reference. Calls are random. In each, a response may be lost or
//! a request refused at some step, and the call is then repeated. Sessions end as well. The two
//! must agree after each call.

use proptest::prelude::*;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::Elections;
use tenure_recipes::{Error, Failure};

use super::fixture::{Fixture, NAME, audit, campaign, transfer};
use crate::support::{Fault, Store, run};

const CLIENTS: usize = 4;

#[derive(Clone, Debug)]
enum Action {
    Stand {
        client: usize,
        priority: i32,
        rank: i64,
    },
    Rank {
        client: usize,
        rank: i64,
    },
    Withdraw {
        client: usize,
    },
    Proclaim,
    Resign {
        to: Option<usize>,
        stand_again: bool,
    },
    Depose,
    Transfer {
        to: usize,
        force: bool,
    },
    /// Ends the client's session. The client opens another one.
    ExpireSession {
        client: usize,
    },
    /// Advances the clock past all timers.
    Wait,
}

fn actions() -> impl Strategy<Value = Action> {
    let client = 0..CLIENTS;
    prop_oneof![
        4 => (client.clone(), 0..3, 0..3i64).prop_map(|(client, priority, rank)| Action::Stand { client, priority, rank }),
        1 => (client.clone(), 0..4i64).prop_map(|(client, rank)| Action::Rank { client, rank }),
        1 => client.clone().prop_map(|client| Action::Withdraw { client }),
        1 => Just(Action::Proclaim),
        2 => (proptest::option::of(client.clone()), any::<bool>()).prop_map(|(to, stand_again)| Action::Resign { to, stand_again }),
        1 => Just(Action::Depose),
        2 => (client.clone(), any::<bool>()).prop_map(|(to, force)| Action::Transfer { to, force }),
        1 => client.prop_map(|client| Action::ExpireSession { client }),
        1 => Just(Action::Wait),
    ]
}

fn faults() -> impl Strategy<Value = Option<(usize, Fault)>> {
    let kinds = prop_oneof![Just(Fault::ReplyLost), Just(Fault::RequestLost), Just(Fault::Refused)];
    proptest::option::of((0..4usize, kinds))
}

#[derive(Clone, Debug, PartialEq)]
struct ModelCandidate {
    client: usize,
    priority: i32,
    rank: i64,
    since: usize,
}

#[derive(Default)]
struct Reference {
    lock_delay: bool,
    queue: Vec<ModelCandidate>,
    leader: Option<ModelCandidate>,
    ends: Vec<(usize, End)>,
    epoch: usize,
    delayed: bool,
    handover: Option<(usize, bool)>,
    /// The session of the named successor has ended. A later candidate with the same name does not
    /// take its place.
    target_ended: bool,
    arrivals: usize,
    proclaimed: i64,
}

impl Reference {
    fn best(&self) -> Option<usize> {
        let order = |candidate: &&ModelCandidate| (-candidate.priority, -candidate.rank, candidate.since);
        self.queue.iter().min_by_key(order).map(|candidate| candidate.client)
    }

    fn is_queued(&self, client: usize) -> bool {
        self.queue.iter().any(|candidate| candidate.client == client)
    }

    fn target(&self) -> Option<usize> {
        self.handover.map(|(to, _)| to).filter(|to| self.is_queued(*to) && !self.target_ended)
    }

    fn enqueue(&mut self, client: usize, priority: i32, rank: i64) {
        self.arrivals += 1;
        self.queue.push(ModelCandidate { client, priority, rank, since: self.arrivals });
    }

    fn elect(&mut self, client: usize) {
        let index = self.queue.iter().position(|candidate| candidate.client == client).unwrap();
        self.leader = Some(self.queue.remove(index));
        self.epoch += 1;
        self.handover = None;
        self.proclaimed = 0;
    }

    fn end(&mut self, end: End) -> ModelCandidate {
        let leader = self.leader.take().unwrap();
        self.ends.push((leader.client, end));
        leader
    }

    fn settle(&mut self) {
        if self.leader.is_some() {
            self.handover =
                self.handover.filter(|(to, _)| self.queue.iter().any(|candidate| candidate.client == *to));
        } else if !self.delayed {
            match self.target().or(self.best()) {
                Some(client) => self.elect(client),
                None => self.handover = None,
            }
        }
    }

    fn apply(&mut self, action: &Action) {
        let current = self.leader.as_ref().map(|leader| leader.client);
        match *action {
            Action::Stand { client, priority, rank }
                if current != Some(client) && !self.is_queued(client) =>
            {
                self.enqueue(client, priority, rank);
            }
            Action::Rank { client, rank } => {
                for candidate in self.queue.iter_mut().filter(|candidate| candidate.client == client) {
                    candidate.rank = rank;
                }
            }
            Action::Withdraw { client } if current == Some(client) => self.resign(None, false),
            Action::Withdraw { client } => self.queue.retain(|candidate| candidate.client != client),
            Action::Proclaim if current.is_some() => self.proclaimed += 1,
            Action::Resign { to, stand_again } if current.is_some() => self.resign(to, stand_again),
            Action::Depose if current.is_some() => self.depose(),
            Action::Transfer { to, force }
                if current.is_some_and(|leader| leader != to)
                    && self.is_queued(to)
                    && self.handover.is_none() =>
            {
                self.handover = Some((to, force));
                self.target_ended = false;
            }
            Action::ExpireSession { client } => {
                self.target_ended |= self.handover.is_some_and(|(to, _)| to == client);
                self.queue.retain(|candidate| candidate.client != client);
                if current == Some(client) {
                    self.end(End::SessionExpired);
                    self.delayed = self.lock_delay;
                }
            }
            Action::Wait if self.delayed => self.delayed = false,
            // A switchover ends at its deadline: it is aborted, or forced by deposing the leader.
            Action::Wait if current.is_some() => {
                let handover = self.handover.take();
                if handover.is_some_and(|(_, force)| force) {
                    self.handover = handover;
                    self.depose();
                }
            }
            _ => {}
        }

        self.settle();
    }

    fn resign(&mut self, to: Option<usize>, stand_again: bool) {
        let by_name = to.is_some() || self.handover.is_some();
        let chosen = match to {
            Some(to) => Some(to).filter(|to| self.is_queued(*to)),
            None if by_name => self.target(),
            None => self.best(),
        };
        if by_name && chosen.is_none() {
            return;
        }

        let leader = self.end(if by_name { End::Transferred } else { End::Resigned });
        if let Some(client) = chosen {
            self.elect(client);
        }
        if stand_again {
            self.enqueue(leader.client, leader.priority, leader.rank);
        }
    }

    fn depose(&mut self) {
        self.end(End::Deposed);
        self.delayed = self.lock_delay;
    }
}

/// The clients. They repeat a call that gets no response.
struct Clients {
    ground: Fixture,
    sessions: [i64; CLIENTS],
    /// Last number used in values that must be unique.
    sequence: i64,
}

/// Repeats a call until it gets a response, at most 20 times.
fn retry<T: 'static>(mut call: impl AsyncFnMut() -> Result<T, Error> + 'static) -> T {
    run(async move {
        for _ in 0..20 {
            match call().await {
                Ok(response) => return response,
                Err(Error::Failed(Failure::Unknown(_) | Failure::Unavailable(_))) => {}
                Err(error) => panic!("{error}"),
            }
        }
        panic!("no response after 20 attempts")
    })
}

impl Clients {
    fn elections(&self) -> Elections<Store> {
        self.ground.elections()
    }

    fn token(&self) -> Option<i64> {
        let response = self.ground.leader();
        response.term.filter(|_| !response.vacant).map(|term| term.token)
    }

    fn apply(&mut self, action: &Action, fault: Option<(usize, Fault)>) {
        self.sequence += 1;
        let token = self.token().unwrap_or(1);
        if let Some((skip, fault)) = fault {
            self.ground.store.on_txn(skip, fault);
        }

        let elections = self.elections();
        let name = || NAME.to_owned();
        match *action {
            Action::Stand { client, priority, rank } => {
                let request =
                    CampaignRequest { priority, rank, ..campaign(&id(client), self.sessions[client]) };
                retry(async move || elections.stand(&request).await.map(drop));
            }
            Action::Rank { client, rank } => {
                let request = UpdateCandidateRequest {
                    name: name(),
                    session_id: self.sessions[client],
                    candidate_id: id(client),
                    seq: self.sequence,
                    rank: Some(rank),
                    ..Default::default()
                };
                retry(async move || elections.update_candidate(&request).await.map(drop));
            }
            Action::Withdraw { client } => {
                let session_id = self.sessions[client];
                let candidate_id = id(client);
                let request = WithdrawRequest { name: name(), session_id, candidate_id };
                retry(async move || elections.withdraw(&request).await.map(drop));
            }
            Action::Proclaim => {
                let value = self.sequence.to_string();
                let request = ElectionProclaimRequest { name: name(), token, seq: self.sequence, value };
                retry(async move || elections.proclaim(&request).await.map(drop));
            }
            Action::Resign { to, stand_again } => {
                let successor_id = to.map(id).unwrap_or_default();
                let request = ElectionResignRequest {
                    name: name(),
                    token,
                    successor_id,
                    stand_again,
                    ..Default::default()
                };
                retry(async move || elections.resign(&request).await.map(drop));
            }
            Action::Depose => {
                let request = DeposeRequest { name: name(), token, ..Default::default() };
                retry(async move || elections.depose(&request).await.map(drop));
            }
            Action::Transfer { to, force } => {
                let transfer_id = format!("t{}", self.sequence);
                let request = TransferRequest { force, deadline_s: 5, ..transfer(&transfer_id, &id(to)) };
                retry(async move || elections.transfer(&request).await.map(drop));
            }
            Action::ExpireSession { client } => {
                self.ground.store.expire(self.sessions[client]);
                self.sessions[client] = 100 + self.sequence;
                self.ground.open(self.sessions[client]);
            }
            Action::Wait => self.ground.advance(10, &self.sessions),
        }

        self.ground.store.clear_faults();
        self.ground.reconcile();
        self.ground.acknowledge();
    }
}

fn id(client: usize) -> String {
    format!("c{client}")
}

fn assert_agree(reference: &Reference, clients: &Clients) {
    let response = clients.ground.leader();
    let actual = response.term.as_ref().filter(|_| !response.vacant);
    let actual = actual.map(|term| (term.epoch, term.leader.as_ref().unwrap().id.clone()));
    let expected = reference.leader.as_ref().map(|leader| (reference.epoch as i64, id(leader.client)));
    assert_eq!(actual, expected);

    let queue: Vec<String> = response.candidates.iter().map(|candidate| candidate.id.clone()).collect();
    let mut expected = reference.queue.clone();
    expected.sort_by_key(|candidate| (-candidate.priority, -candidate.rank, candidate.since));
    assert_eq!(queue, expected.iter().map(|candidate| id(candidate.client)).collect::<Vec<_>>());

    let past_terms: Vec<(String, End)> = (clients.ground.ends().into_iter())
        .filter(|(.., end)| *end != End::Running)
        .map(|(_, client, end)| (client, end))
        .collect();
    assert_eq!(
        past_terms,
        reference.ends.iter().map(|(client, end)| (id(*client), *end)).collect::<Vec<_>>()
    );

    let handover = response.handover.map(|handover| (handover.to_candidate_id, handover.force));
    assert_eq!(handover, reference.handover.map(|(to, force)| (id(to), force)));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: tenure_harness::size(50, 500), ..ProptestConfig::default() })]

    #[test]
    fn elections_match_model_despite_lost_messages(
        lock_delay: bool,
        steps in proptest::collection::vec((actions(), faults()), 1..40),
    ) {
        let fixture = Fixture::with(1..=CLIENTS as i64);
        let lock_delay_s = if lock_delay { 3 } else { 0 };
        fixture.set_policy(ElectionPolicy { lock_delay_s, ..Default::default() });
        let mut clients = Clients { ground: fixture, sessions: [1, 2, 3, 4], sequence: 0 };
        let mut reference = Reference { lock_delay, ..Reference::default() };

        for (action, fault) in &steps {
            clients.apply(action, *fault);
            reference.apply(action);
            assert_agree(&reference, &clients);
        }
        audit(&clients.ground.store);
    }
}
