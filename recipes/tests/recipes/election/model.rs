//! Compares elections with a simple reference. Calls are random. In each, a response may be lost or
//! a request refused at some step, and the call is then repeated. Sessions end as well. The two
//! must agree after each call.

use proptest::prelude::*;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::*;
use tenure_recipes::election::Elections;
use tenure_recipes::{Error, Failure};

use super::ground::{Ground, NAME, audit, campaign, transfer};
use crate::support::{Fault, Store, run};

const CLIENTS: usize = 4;

#[derive(Clone, Debug)]
enum Deed {
    Stand {
        who: usize,
        priority: i32,
        rank: i64,
    },
    Rank {
        who: usize,
        rank: i64,
    },
    Withdraw {
        who: usize,
    },
    Proclaim,
    Resign {
        to: Option<usize>,
        again: bool,
    },
    Depose,
    Transfer {
        to: usize,
        force: bool,
    },
    /// Ends the client's session. The client opens another one.
    Lose {
        who: usize,
    },
    /// Advances the clock past all timers.
    Wait,
}

fn deeds() -> impl Strategy<Value = Deed> {
    let client = 0..CLIENTS;
    prop_oneof![
        4 => (client.clone(), 0..3, 0..3i64).prop_map(|(client, priority, rank)| Deed::Stand { who: client, priority, rank }),
        1 => (client.clone(), 0..4i64).prop_map(|(client, rank)| Deed::Rank { who: client, rank }),
        1 => client.clone().prop_map(|client| Deed::Withdraw { who: client }),
        1 => Just(Deed::Proclaim),
        2 => (proptest::option::of(client.clone()), any::<bool>()).prop_map(|(to, stand_again)| Deed::Resign { to, again: stand_again }),
        1 => Just(Deed::Depose),
        2 => (client.clone(), any::<bool>()).prop_map(|(to, force)| Deed::Transfer { to, force }),
        1 => client.prop_map(|client| Deed::Lose { who: client }),
        1 => Just(Deed::Wait),
    ]
}

fn faults() -> impl Strategy<Value = Option<(usize, Fault)>> {
    let kinds = prop_oneof![Just(Fault::ReplyLost), Just(Fault::RequestLost), Just(Fault::Refused)];
    proptest::option::of((0..4usize, kinds))
}

#[derive(Clone, Debug, PartialEq)]
struct Standing {
    who: usize,
    priority: i32,
    rank: i64,
    since: usize,
}

#[derive(Default)]
struct Reference {
    lock_delay: bool,
    queue: Vec<Standing>,
    leader: Option<Standing>,
    ends: Vec<(usize, End)>,
    epoch: usize,
    delayed: bool,
    handover: Option<(usize, bool)>,
    /// The session of the named successor has ended. A later candidate with the same name does not
    /// take its place.
    target_ended: bool,
    stood: usize,
    proclaimed: i64,
}

impl Reference {
    fn best(&self) -> Option<usize> {
        let order = |candidate: &&Standing| (-candidate.priority, -candidate.rank, candidate.since);
        self.queue.iter().min_by_key(order).map(|candidate| candidate.who)
    }

    fn waits(&self, client: usize) -> bool {
        self.queue.iter().any(|candidate| candidate.who == client)
    }

    fn target(&self) -> Option<usize> {
        self.handover.map(|(to, _)| to).filter(|to| self.waits(*to) && !self.target_ended)
    }

    fn enqueue(&mut self, client: usize, priority: i32, rank: i64) {
        self.stood += 1;
        self.queue.push(Standing { who: client, priority, rank, since: self.stood });
    }

    fn elect(&mut self, client: usize) {
        let index = self.queue.iter().position(|candidate| candidate.who == client).unwrap();
        self.leader = Some(self.queue.remove(index));
        self.epoch += 1;
        self.handover = None;
        self.proclaimed = 0;
    }

    fn end(&mut self, end: End) -> Standing {
        let leader = self.leader.take().unwrap();
        self.ends.push((leader.who, end));
        leader
    }

    fn settle(&mut self) {
        if self.leader.is_some() {
            self.handover =
                self.handover.filter(|(to, _)| self.queue.iter().any(|candidate| candidate.who == *to));
        } else if !self.delayed {
            match self.target().or(self.best()) {
                Some(client) => self.elect(client),
                None => self.handover = None,
            }
        }
    }

    fn take(&mut self, action: &Deed) {
        let current = self.leader.as_ref().map(|leader| leader.who);
        match *action {
            Deed::Stand { who: client, priority, rank } if current != Some(client) && !self.waits(client) => {
                self.enqueue(client, priority, rank);
            }
            Deed::Rank { who: client, rank } => {
                for candidate in self.queue.iter_mut().filter(|candidate| candidate.who == client) {
                    candidate.rank = rank;
                }
            }
            Deed::Withdraw { who: client } if current == Some(client) => self.resign(None, false),
            Deed::Withdraw { who: client } => self.queue.retain(|candidate| candidate.who != client),
            Deed::Proclaim if current.is_some() => self.proclaimed += 1,
            Deed::Resign { to, again: stand_again } if current.is_some() => self.resign(to, stand_again),
            Deed::Depose if current.is_some() => self.depose(),
            Deed::Transfer { to, force }
                if current.is_some_and(|leader| leader != to)
                    && self.waits(to)
                    && self.handover.is_none() =>
            {
                self.handover = Some((to, force));
                self.target_ended = false;
            }
            Deed::Lose { who: client } => {
                self.target_ended |= self.handover.is_some_and(|(to, _)| to == client);
                self.queue.retain(|candidate| candidate.who != client);
                if current == Some(client) {
                    self.end(End::SessionExpired);
                    self.delayed = self.lock_delay;
                }
            }
            Deed::Wait if self.delayed => self.delayed = false,
            // A switchover ends at its deadline: it is aborted, or forced by deposing the leader.
            Deed::Wait if current.is_some() => {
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
            Some(to) => Some(to).filter(|to| self.waits(*to)),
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
            self.enqueue(leader.who, leader.priority, leader.rank);
        }
    }

    fn depose(&mut self) {
        self.end(End::Deposed);
        self.delayed = self.lock_delay;
    }
}

/// The clients. They repeat a call that gets no response.
struct Clients {
    ground: Ground,
    sessions: [i64; CLIENTS],
    /// Last number used in values that must be unique.
    used: i64,
}

/// Repeats a call until it gets a response, at most 20 times.
fn insist<T: 'static>(mut call: impl AsyncFnMut() -> Result<T, Error> + 'static) -> T {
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

    fn take(&mut self, action: &Deed, fault: Option<(usize, Fault)>) {
        self.used += 1;
        let token = self.token().unwrap_or(1);
        if let Some((skip, fault)) = fault {
            self.ground.store.on_txn(skip, fault);
        }

        let elections = self.elections();
        let name = || NAME.to_owned();
        match *action {
            Deed::Stand { who: client, priority, rank } => {
                let request =
                    CampaignRequest { priority, rank, ..campaign(&id(client), self.sessions[client]) };
                insist(async move || elections.stand(&request).await.map(drop));
            }
            Deed::Rank { who: client, rank } => {
                let request = UpdateCandidateRequest {
                    name: name(),
                    session_id: self.sessions[client],
                    candidate_id: id(client),
                    seq: self.used,
                    rank: Some(rank),
                    ..Default::default()
                };
                insist(async move || elections.update_candidate(&request).await.map(drop));
            }
            Deed::Withdraw { who: client } => {
                let session_id = self.sessions[client];
                let candidate_id = id(client);
                let request = WithdrawRequest { name: name(), session_id, candidate_id };
                insist(async move || elections.withdraw(&request).await.map(drop));
            }
            Deed::Proclaim => {
                let value = self.used.to_string();
                let request = ElectionProclaimRequest { name: name(), token, seq: self.used, value };
                insist(async move || elections.proclaim(&request).await.map(drop));
            }
            Deed::Resign { to, again: stand_again } => {
                let successor_id = to.map(id).unwrap_or_default();
                let request = ElectionResignRequest {
                    name: name(),
                    token,
                    successor_id,
                    stand_again,
                    ..Default::default()
                };
                insist(async move || elections.resign(&request).await.map(drop));
            }
            Deed::Depose => {
                let request = DeposeRequest { name: name(), token, ..Default::default() };
                insist(async move || elections.depose(&request).await.map(drop));
            }
            Deed::Transfer { to, force } => {
                let transfer_id = format!("t{}", self.used);
                let request = TransferRequest { force, deadline_s: 5, ..transfer(&transfer_id, &id(to)) };
                insist(async move || elections.transfer(&request).await.map(drop));
            }
            Deed::Lose { who: client } => {
                self.ground.store.expire(self.sessions[client]);
                self.sessions[client] = 100 + self.used;
                self.ground.open(self.sessions[client]);
            }
            Deed::Wait => self.ground.pass(10, &self.sessions),
        }

        self.ground.store.no_faults();
        self.ground.help();
    }
}

fn id(client: usize) -> String {
    format!("c{client}")
}

fn agree(reference: &Reference, clients: &Clients) {
    let response = clients.ground.leader();
    let actual = response.term.as_ref().filter(|_| !response.vacant);
    let actual = actual.map(|term| (term.epoch, term.leader.as_ref().unwrap().id.clone()));
    let expected = reference.leader.as_ref().map(|leader| (reference.epoch as i64, id(leader.who)));
    assert_eq!(actual, expected);

    let queue: Vec<String> = response.candidates.iter().map(|candidate| candidate.id.clone()).collect();
    let mut expected = reference.queue.clone();
    expected.sort_by_key(|candidate| (-candidate.priority, -candidate.rank, candidate.since));
    assert_eq!(queue, expected.iter().map(|candidate| id(candidate.who)).collect::<Vec<_>>());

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
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn elections_match_model_despite_lost_messages(
        lock_delay: bool,
        steps in proptest::collection::vec((deeds(), faults()), 1..40),
    ) {
        let fixture = Ground::with(1..=CLIENTS as i64);
        let lock_delay_s = if lock_delay { 3 } else { 0 };
        fixture.policy(ElectionPolicy { lock_delay_s, ..Default::default() });
        let mut clients = Clients { ground: fixture, sessions: [1, 2, 3, 4], used: 0 };
        let mut reference = Reference { lock_delay, ..Reference::default() };

        for (action, fault) in &steps {
            clients.take(action, *fault);
            reference.take(action);
            agree(&reference, &clients);
        }
        audit(&clients.ground.store);
    }
}
