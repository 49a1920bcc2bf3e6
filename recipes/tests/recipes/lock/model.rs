//! Compares locks with a naive reference: one list of all waiters in the order of their requests. A
//! waiter is granted its locks once all are available and no earlier waiter wants one of them.
//! Calls are random, requests and responses get lost, and sessions end. A second test runs six
//! clients at once in random order until all have had their turns.
//!
//! TENURE_SEED repeats a run.

use tenure_proto::tenure::v1::{LockMode, LockSpec};
use tenure_recipes::lock::{self, Acquired, LockRequest, Waited};
use tenure_recipes::{Error, Primitives, Reason};

use super::ground::{Ground, Picture, exclusive, owner, permits, root, shared};
use crate::support::Fault;
use crate::support::explore::{Gated, Rules, Scene, wander};

const NAMES: [&str; 3] = ["a", "b", "s"];
const CAPACITY: u32 = 3;
const SESSIONS: i64 = 4;

/// Pseudorandom numbers.
struct Chance(u64);

impl Chance {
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

type Who = (i64, String);

/// The naive reference.
#[derive(Debug, Default)]
struct Naive {
    holding: Vec<(Who, LockSpec)>,
    waiting: Vec<(Who, Vec<LockSpec>)>,
}

impl Naive {
    fn is_there(&self, who: &Who) -> bool {
        self.holding.iter().any(|(other, _)| other == who)
            || self.waiting.iter().any(|(other, _)| other == who)
    }

    fn acquire(&mut self, who: Who, specs: Vec<LockSpec>) {
        self.waiting.push((who, specs));
        self.settle();
    }

    /// Ends the owner's grant of this lock, or its request if that includes the lock.
    fn leave(&mut self, who: &Who, name: &str) {
        self.holding.retain(|(other, spec)| other != who || spec.name != name);
        self.waiting.retain(|(other, specs)| other != who || specs.iter().all(|spec| spec.name != name));
        self.settle();
    }

    fn expire(&mut self, session: i64) {
        self.holding.retain(|((other, _), _)| *other != session);
        self.waiting.retain(|((other, _), _)| *other != session);
        self.settle();
    }

    fn settle(&mut self) {
        while let Some(next) = (0..self.waiting.len()).find(|place| self.turn(*place)) {
            let (who, specs) = self.waiting.remove(next);
            self.holding.extend(specs.into_iter().map(|spec| (who.clone(), spec)));
        }
    }

    fn turn(&self, place: usize) -> bool {
        self.waiting[place].1.iter().all(|spec| {
            let before = self.waiting[..place].iter().flat_map(|(_, specs)| specs);
            let mut holders = self.holding.iter().map(|(_, held)| held).filter(|held| held.name == spec.name);
            let free = match spec.mode() {
                LockMode::Exclusive => holders.next().is_none(),
                LockMode::Shared => holders.all(|held| held.mode() == LockMode::Shared),
                LockMode::Permits => holders.map(|held| held.permits).sum::<u32>() + spec.permits <= CAPACITY,
            };
            free && before.into_iter().all(|other| other.name != spec.name)
        })
    }

    fn compare(&self, ground: &Ground, name: &str, story: &[String]) {
        let picture = ground.picture(name);
        picture.check(name, true);
        let mut held: Vec<Who> =
            picture.holders.iter().map(|(owner, ..)| (owner.session, owner.id.clone())).collect();
        held.sort();
        let of_name = self.holding.iter().filter(|(_, spec)| spec.name == name);
        let mut expected: Vec<Who> = of_name.map(|(who, _)| who.clone()).collect();
        expected.sort();
        assert_eq!(held, expected, "holders of {name} after {story:#?}");
        let waits: Vec<Who> =
            picture.waiters.iter().map(|(owner, _)| (owner.session, owner.id.clone())).collect();
        let of_name = self.waiting.iter().filter(|(_, specs)| specs.iter().any(|spec| spec.name == name));
        assert_eq!(
            waits,
            of_name.map(|(who, _)| who.clone()).collect::<Vec<_>>(),
            "queue of {name} after {story:#?}"
        );
    }
}

#[test]
fn locks_do_what_the_naive_reference_does_whatever_gets_lost() {
    for story in 0..60 {
        let mut chance = Chance(seed() + story * 7919 + 1);
        let mut ground = Ground::with_sessions(&(1..=SESSIONS).collect::<Vec<_>>());
        ground.reconciler();
        let mut naive = Naive::default();
        let mut story = Vec::new();
        for step in 0..80 {
            if chance.below(3) == 0 {
                let fault = if chance.below(2) == 0 { Fault::ReplyLost } else { Fault::RequestLost };
                ground.store.on_txn(chance.below(5), fault);
                story.push(format!("{fault:?}"));
            }
            deed(&mut chance, &ground, &mut naive, &mut story, step);
            ground.store.no_faults();
            ground.tasks.settle();
            for name in NAMES {
                naive.compare(&ground, name, &story);
            }
        }
    }
}

fn deed(chance: &mut Chance, ground: &Ground, naive: &mut Naive, story: &mut Vec<String>, step: usize) {
    let session = 1 + chance.below(SESSIONS as usize) as i64;
    let somebody = (chance.below(12) * 31 + step) % (naive.holding.len() + naive.waiting.len()).max(1);
    match chance.below(8) {
        0..=3 => {
            let who = (session, format!("o{}", chance.below(3)));
            if naive.is_there(&who) {
                return;
            }
            let specs = chance.specs();
            story.push(format!("{who:?} acquires {specs:?}"));
            // A lost read is an error, after which the caller tries again.
            let request =
                LockRequest { locks: specs.clone(), owner: owner(who.0, &who.1), ..LockRequest::default() };
            while ground.acquire(request.clone()).is_err() {}
            naive.acquire(who, specs);
        }
        4..=6 => {
            let holder = naive.holding.get(somebody).map(|(who, spec)| (who.clone(), spec.name.clone()));
            let waits = naive.waiting.get(somebody.saturating_sub(naive.holding.len()));
            let Some((who, name)) = holder.or(waits.map(|(who, specs)| (who.clone(), specs[0].name.clone())))
            else {
                return;
            };
            story.push(format!("{who:?} leaves {name}"));
            let names = vec![name.clone()];
            let owner = owner(who.0, &who.1);
            ground.run(|store| async move {
                while lock::leave(&store, &root(), &names, &owner, 0).await.is_err() {}
            });
            naive.leave(&who, &name);
        }
        _ => {
            story.push(format!("session {session} ends"));
            ground.store.expire(session);
            ground.store.no_faults();
            naive.expire(session);
            ground.run(move |store| async move {
                lock_help(&store).await;
                store.grant(session, 10).await.unwrap()
            });
        }
    }
}

/// Completes due transitions as the reconciler does, before any client can call again.
async fn lock_help(store: &crate::support::Store) {
    for name in NAMES {
        lock::reconcile(store, &root(), name, 0).await.unwrap();
    }
}

/// Acquires and releases each of these sets of locks in turn.
async fn take_turns(store: Gated, session: i64, turns: Vec<Vec<LockSpec>>) {
    for specs in turns {
        let request = LockRequest { locks: specs, owner: owner(session, "o"), ..LockRequest::default() };
        let grants = match lock::acquire(&store, &root(), request, true).await {
            Ok(Acquired::Granted { grants, .. }) => grants,
            Ok(Acquired::Queued(ticket)) => match lock::wait(&store, &root(), &ticket).await.unwrap() {
                Waited::Granted { grants, .. } => grants,
                Waited::Gone { .. } => return,
            },
            Err(Error::Refused(refusal)) if refusal.reason == Reason::SessionGone => return,
            other => panic!("{other:?}"),
        };
        for grant in grants {
            let owner = owner(session, "o");
            lock::release(&store, &root(), &grant.name, grant.token, Some(&owner), 0).await.unwrap();
        }
    }
}

#[test]
fn six_clients_at_once_all_have_their_turns_though_sessions_end() {
    // Two stories that once failed are always included. In that of seed 6, the session of a waiter
    // at the head of two queues ends while the lock that the next waiter wants is being released.
    // In that of seed 101, a client joins the queue in front of a head that cannot be granted all
    // its locks.
    let stories = (0..150).map(|story| (seed(), story)).chain([(6, 46), (101, 144)]);
    for (seed, story) in stories {
        let mut chance = Chance(seed + story * 104_729 + 1);
        let mut scene = Scene::new(Rules { deaths_max: 2, ..Rules::default() });
        for session in 1..=6 {
            scene.open(session);
            let turns: Vec<_> = (0..3).map(|_| chance.specs()).collect();
            scene.client(true, move |store| take_turns(store, session, turns.clone()));
        }
        let help = |store: Gated| async move {
            for name in NAMES {
                lock::reconcile(&store, &root(), name, 0).await.unwrap();
            }
        };
        wander(
            scene,
            |scene| scene.client(true, help),
            |scene, over| {
                for name in NAMES {
                    let picture = Picture::of(scene.store.keys(), name);
                    picture.check(name, over);
                    assert!(!over || picture.record.is_none(), "story {story} leaves {picture:#?}");
                }
            },
            |bound| chance.below(bound),
        );
    }
}
