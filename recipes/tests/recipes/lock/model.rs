//! Compares locks with a naive reference: one list of all waiters in the order of their requests. A
//! waiter is granted its locks once all are available and no earlier waiter wants one of them.
//! Calls are random, requests and responses get lost, and sessions end. A second test runs six
//! clients at once in random order until all have had their turns.
//!
//! TENURE_SEED repeats a run.

use tenure_proto::tenure::v1::{LockMode, LockSpec};
use tenure_recipes::lock::{self, Acquired, LockRequest, Waited};
use tenure_recipes::{Error, Primitives, Reason, Token};

use super::fixture::{Fixture, LockSnapshot, exclusive, owner, permits, shared};
use crate::support::Fault;
use crate::support::explore::{Gated, Rules, SystemState, random_walk};

const NAMES: [&str; 3] = ["a", "b", "s"];
const CAPACITY: u32 = 3;
const SESSIONS: i64 = 4;

/// Pseudorandom numbers.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound as u64) as usize
    }

    fn spec(&mut self) -> LockSpec {
        match self.below(5) {
            0 => exclusive("a"),
            1 => shared("a"),
            2 => exclusive("b"),
            3 => shared("b"),
            _ => permits("s", 1 + self.below(CAPACITY as usize) as u32, CAPACITY),
        }
    }

    fn specs(&mut self) -> Vec<LockSpec> {
        let mut specs = vec![self.spec()];
        if self.below(4) == 0 {
            let other = self.spec();
            if other.name != specs[0].name {
                specs.push(other);
            }
        }
        specs
    }
}

fn seed() -> u64 {
    std::env::var("TENURE_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(0x7e57_10c5)
}

type ClientId = (i64, String);

/// The naive reference.
#[derive(Debug, Default)]
struct Model {
    holding: Vec<(ClientId, LockSpec)>,
    waiting: Vec<(ClientId, Vec<LockSpec>)>,
}

impl Model {
    fn contains(&self, client: &ClientId) -> bool {
        self.holding.iter().any(|(other, _)| other == client)
            || self.waiting.iter().any(|(other, _)| other == client)
    }

    fn acquire(&mut self, client: ClientId, specs: Vec<LockSpec>) {
        self.waiting.push((client, specs));
        self.settle();
    }

    /// Ends the owner's grant of this lock, or its request if that includes the lock.
    fn leave(&mut self, client: &ClientId, name: &str) {
        self.holding.retain(|(other, spec)| other != client || spec.name != name);
        self.waiting.retain(|(other, specs)| other != client || specs.iter().all(|spec| spec.name != name));
        self.settle();
    }

    fn expire(&mut self, session: i64) {
        self.holding.retain(|((other, _), _)| *other != session);
        self.waiting.retain(|((other, _), _)| *other != session);
        self.settle();
    }

    fn settle(&mut self) {
        while let Some(next) = (0..self.waiting.len()).find(|position| self.can_grant(*position)) {
            let (client, specs) = self.waiting.remove(next);
            self.holding.extend(specs.into_iter().map(|spec| (client.clone(), spec)));
        }
    }

    fn can_grant(&self, position: usize) -> bool {
        self.waiting[position].1.iter().all(|spec| {
            let before = self.waiting[..position].iter().flat_map(|(_, specs)| specs);
            let mut holders = self.holding.iter().map(|(_, held)| held).filter(|held| held.name == spec.name);
            let free = match spec.mode() {
                LockMode::Exclusive => holders.next().is_none(),
                LockMode::Shared => holders.all(|held| held.mode() == LockMode::Shared),
                LockMode::Permits => holders.map(|held| held.permits).sum::<u32>() + spec.permits <= CAPACITY,
            };
            free && before.into_iter().all(|other| other.name != spec.name)
        })
    }

    fn compare(&self, fixture: &Fixture, name: &str, trace: &[String]) {
        let snapshot = fixture.snapshot(name);
        snapshot.check(name, true);

        let mut held: Vec<ClientId> =
            snapshot.holders.iter().map(|(owner, ..)| (owner.session.0, owner.id.clone())).collect();
        held.sort();
        let matching = self.holding.iter().filter(|(_, spec)| spec.name == name);
        let mut expected: Vec<ClientId> = matching.map(|(client, _)| client.clone()).collect();
        expected.sort();
        assert_eq!(held, expected, "holders of {name} after {trace:#?}");

        let queued: Vec<ClientId> =
            snapshot.waiters.iter().map(|(owner, _)| (owner.session.0, owner.id.clone())).collect();
        let matching = self.waiting.iter().filter(|(_, specs)| specs.iter().any(|spec| spec.name == name));
        assert_eq!(
            queued,
            matching.map(|(client, _)| client.clone()).collect::<Vec<_>>(),
            "queue of {name} after {trace:#?}"
        );
    }
}

#[test]
fn locks_match_model_despite_lost_messages() {
    for run in 0..tenure_harness::size(10, 60) {
        let mut rng = Rng(seed() + run * 7919 + 1);
        let mut fixture = Fixture::with_sessions(&(1..=SESSIONS).collect::<Vec<_>>());
        fixture.start_reconciler();
        let mut model = Model::default();
        let mut trace = Vec::new();

        for step in 0..80 {
            if rng.below(3) == 0 {
                let fault = if rng.below(2) == 0 { Fault::ReplyLost } else { Fault::RequestLost };
                fixture.store.on_txn(rng.below(5), fault);
                trace.push(format!("{fault:?}"));
            }

            random_action(&mut rng, &fixture, &mut model, &mut trace, step);
            fixture.store.clear_faults();
            fixture.tasks.settle();

            for name in NAMES {
                model.compare(&fixture, name, &trace);
            }
        }
    }
}

fn random_action(rng: &mut Rng, fixture: &Fixture, model: &mut Model, trace: &mut Vec<String>, step: usize) {
    let session = 1 + rng.below(SESSIONS as usize) as i64;
    let target = (rng.below(12) * 31 + step) % (model.holding.len() + model.waiting.len()).max(1);

    match rng.below(8) {
        0..=3 => {
            let client = (session, format!("o{}", rng.below(3)));
            if model.contains(&client) {
                return;
            }

            let specs = rng.specs();
            trace.push(format!("{client:?} acquires {specs:?}"));
            // A lost read is an error, after which the caller tries again.
            let request = LockRequest {
                locks: specs.clone(),
                owner: owner(client.0, &client.1),
                ..LockRequest::default()
            };
            while fixture.acquire(request.clone()).is_err() {}
            model.acquire(client, specs);
        }
        4..=6 => {
            let holder = model.holding.get(target).map(|(client, spec)| (client.clone(), spec.name.clone()));
            let queued = model.waiting.get(target.saturating_sub(model.holding.len()));
            let Some((client, name)) =
                holder.or(queued.map(|(client, specs)| (client.clone(), specs[0].name.clone())))
            else {
                return;
            };

            trace.push(format!("{client:?} leaves {name}"));
            let names = vec![name.clone()];
            let owner = owner(client.0, &client.1);
            fixture
                .run(|store| async move { while lock::leave(&store, &names, &owner, 0).await.is_err() {} });
            model.leave(&client, &name);
        }
        _ => {
            trace.push(format!("session {session} ends"));
            fixture.store.expire(session);
            fixture.store.clear_faults();
            model.expire(session);
            fixture.run(move |store| async move {
                reconcile_all(&store).await;
                store.grant(session, 10).await.unwrap()
            });
        }
    }
}

/// Completes due transitions as the reconciler does, before any client can call again.
async fn reconcile_all(store: &crate::support::Store) {
    for name in NAMES {
        lock::reconcile(store, name, 0).await.unwrap();
    }
}

/// Acquires and releases each of these sets of locks in turn.
async fn take_turns(store: Gated, session: i64, turns: Vec<Vec<LockSpec>>) {
    for specs in turns {
        let request = LockRequest { locks: specs, owner: owner(session, "o"), ..LockRequest::default() };
        let grants = match lock::acquire(&store, request, true).await {
            Ok(Acquired::Granted { grants, .. }) => grants,
            Ok(Acquired::Queued(ticket)) => match lock::wait(&store, &ticket).await.unwrap() {
                Waited::Granted { grants, .. } => grants,
                Waited::Gone { .. } => return,
            },
            Err(Error::Refused(refusal)) if refusal.reason == Reason::SessionGone => return,
            other => panic!("{other:?}"),
        };

        for grant in grants {
            let owner = owner(session, "o");
            lock::release(&store, &grant.name, Token(grant.token), Some(&owner), 0, 0).await.unwrap();
        }
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn six_concurrent_clients_finish_despite_expirations() {
    // Two runs that once failed are always included. In that of seed 6, the session of a waiter
    // at the head of two queues ends while the lock that the next waiter wants is being released.
    // In that of seed 101, a client joins the queue in front of a head that cannot be granted all
    // its locks.
    let runs = (0..150).map(|run| (seed(), run)).chain([(6, 46), (101, 144)]);
    for (seed, run) in runs {
        let mut rng = Rng(seed + run * 104_729 + 1);
        let mut state = SystemState::new(Rules { max_expirations: 2, ..Rules::default() });
        for session in 1..=6 {
            state.open(session);
            let turns: Vec<_> = (0..3).map(|_| rng.specs()).collect();
            state.add_client(true, move |store| take_turns(store, session, turns.clone()));
        }

        let reconcile = |store: Gated| async move {
            for name in NAMES {
                lock::reconcile(&store, name, 0).await.unwrap();
            }
        };
        random_walk(
            state,
            |state| state.add_client(true, reconcile),
            |state, is_final| {
                for name in NAMES {
                    let snapshot = LockSnapshot::of(state.store.keys(), name);
                    snapshot.check(name, is_final);
                    assert!(!is_final || snapshot.record.is_none(), "run {run} leaks {snapshot:#?}");
                }
            },
            |bound| rng.below(bound),
        );
    }
}
