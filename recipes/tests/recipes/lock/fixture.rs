//! Shared parts of the lock tests: short calls for common steps, and the invariants of a lock's
//! keys.

use std::collections::BTreeSet;

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::{LockGrant, LockHolding, LockMode, LockQueued, LockRecord, LockSpec};
use tenure_recipes::lock::keys::{Part, part};
use tenure_recipes::lock::request::admits;
use tenure_recipes::lock::{self, Acquired, LockRequest, Owner, QueuePlace, Waited};
use tenure_recipes::{Changes, Error, Primitives, ROOT, SessionId, Token};

use crate::support::{Store, TaskHandle, Tasks, run};

/// A server and the tasks of its clients.
#[derive(Default)]
pub struct Fixture {
    pub store: Store,
    pub tasks: Tasks,
}

/// Unix time in milliseconds that the reconciler passes to the recipes.
pub const NOW: i64 = 7;

pub fn owner(session: i64, id: &str) -> Owner {
    Owner { session: SessionId(session), id: id.into() }
}

pub fn exclusive(name: &str) -> LockSpec {
    LockSpec { name: name.into(), ..LockSpec::default() }
}

pub fn shared(name: &str) -> LockSpec {
    LockSpec { mode: LockMode::Shared.into(), ..exclusive(name) }
}

pub fn permits(name: &str, permits: u32, capacity: u32) -> LockSpec {
    LockSpec { mode: LockMode::Permits.into(), permits, capacity, ..exclusive(name) }
}

pub fn request(session: i64, id: &str, locks: &[LockSpec]) -> LockRequest {
    LockRequest { locks: locks.to_vec(), owner: owner(session, id), ..LockRequest::default() }
}

impl Fixture {
    /// Creates a server with sessions of these ids, each with a TTL of 10 s.
    pub fn with_sessions(sessions: &[i64]) -> Fixture {
        let fixture = Fixture::default();
        for session in sessions.iter().copied() {
            fixture.run(move |store| async move { store.grant(session, 10).await.unwrap() });
        }
        fixture
    }

    pub fn run<T: 'static, F: Future<Output = T> + 'static>(&self, action: impl FnOnce(Store) -> F) -> T {
        run(action(self.store.clone()))
    }

    /// Starts a task that completes due transitions of locks when sessions end, like the server's
    /// reconciler.
    pub fn start_reconciler(&mut self) {
        let store = self.store.clone();
        let from = store.revision() + 1;
        self.tasks.start(async move {
            let (key, end) = ROOT.below(&["lock"]);
            let mut changes = store.watch(key, end, from).await.unwrap();

            while let Ok(change) = changes.next().await {
                let deleted = change.events.iter().filter(|event| event.r#type() == EventType::Delete);
                let keys: Vec<&[u8]> =
                    deleted.filter_map(|event| Some(&event.kv.as_ref()?.key[..])).collect();
                let names: BTreeSet<String> = keys.iter().filter_map(|key| Some(part(key)?.0)).collect();
                for name in names {
                    lock::reconcile_after(&store, &name, &keys, NOW).await.unwrap();
                }
            }
        });
    }

    pub fn acquire(&self, request: LockRequest) -> Result<Acquired, Error> {
        self.run(|store| async move { lock::acquire(&store, request, true).await })
    }

    pub fn try_acquire(&self, request: LockRequest) -> Result<Acquired, Error> {
        self.run(|store| async move { lock::acquire(&store, request, false).await })
    }

    /// Acquires a lock that must be available. Returns the grant.
    pub fn hold(&self, request: LockRequest) -> LockGrant {
        match self.acquire(request).unwrap() {
            Acquired::Granted { mut grants, .. } => grants.remove(0),
            other => panic!("not granted: {other:?}"),
        }
    }

    /// Joins the queue of a lock that must be taken. Returns the place.
    pub fn queue(&self, request: LockRequest) -> QueuePlace {
        match self.acquire(request).unwrap() {
            Acquired::Queued(ticket) => ticket,
            other => panic!("not queued: {other:?}"),
        }
    }

    pub fn wait(&mut self, ticket: &QueuePlace) -> TaskHandle<Result<Waited, Error>> {
        let store = self.store.clone();
        let ticket = ticket.clone();
        self.tasks.start(async move { lock::wait(&store, &ticket).await })
    }

    /// Starts a client that acquires the locks and waits as long as necessary.
    pub fn start(&mut self, request: LockRequest) -> TaskHandle<Vec<LockGrant>> {
        let store = self.store.clone();
        self.tasks.start(async move {
            match lock::acquire(&store, request, true).await.unwrap() {
                Acquired::Granted { grants, .. } => grants,
                Acquired::Queued(ticket) => match lock::wait(&store, &ticket).await.unwrap() {
                    Waited::Granted { grants, .. } => grants,
                    Waited::Gone { .. } => Vec::new(),
                },
                Acquired::Busy { .. } => panic!("a blocking acquire returned Busy"),
            }
        })
    }

    /// Releases a lock. Returns whether the token was a holder's.
    pub fn release(&self, name: &str, token: i64) -> bool {
        let name = name.to_owned();
        let released =
            self.run(|store| async move { lock::release(&store, &name, Token(token), None, 0, 0).await });
        released.unwrap().is_some()
    }

    pub fn leave(&self, name: &str, session: i64, id: &str) -> bool {
        let name = name.to_owned();
        let owner = owner(session, id);
        self.run(|store| async move { lock::leave(&store, &[name], &owner, 0).await.unwrap() })
    }

    pub fn reconcile(&self, name: &str) {
        let name = name.to_owned();
        self.run(|store| async move { lock::reconcile(&store, &name, NOW).await.unwrap() });
    }

    pub fn snapshot(&self, name: &str) -> LockSnapshot {
        LockSnapshot::of(self.store.keys(&ROOT.below(&["lock", name]).0), name)
    }

    /// Returns whether no lock has left any keys.
    pub fn is_clean(&self) -> bool {
        self.store.keys(&ROOT.below(&["lock"]).0).is_empty()
    }
}

/// State of a lock according to its keys.
#[derive(Clone, Debug, Default)]
pub struct LockSnapshot {
    pub record: Option<LockRecord>,
    /// The holders with their tokens.
    pub holders: Vec<(Owner, LockHolding, i64)>,
    pub marks: BTreeSet<Owner>,
    /// The waiters in the order of the queue.
    pub waiters: Vec<(Owner, LockQueued)>,
    pub positions: BTreeSet<Owner>,
    pub delayed: bool,
}

impl LockSnapshot {
    /// Reads the lock's state from `keys`, which may contain others.
    pub fn of(keys: impl IntoIterator<Item = KeyValue>, name: &str) -> LockSnapshot {
        let mut snapshot = LockSnapshot::default();
        for kv in keys {
            let Some((_, part)) = part(&kv.key).filter(|(lock_name, _)| lock_name == name) else {
                continue;
            };
            match part {
                Part::State => snapshot.record = Some(LockRecord::decode(kv.value).unwrap()),
                Part::Holder { owner, .. } => {
                    snapshot.holders.push((
                        owner,
                        LockHolding::decode(kv.value).unwrap(),
                        kv.create_revision,
                    ));
                }
                Part::Mark(owner) => {
                    snapshot.marks.insert(owner);
                }
                Part::Queued { owner, .. } => {
                    snapshot.waiters.push((owner, LockQueued::decode(kv.value).unwrap()));
                }
                Part::Place(owner) => {
                    snapshot.positions.insert(owner);
                }
                Part::Delay => snapshot.delayed = true,
                Part::Broken(_) | Part::Revoked(_) | Part::Policy => {}
            }
        }
        snapshot
    }

    pub fn holder_ids(&self) -> Vec<&str> {
        self.holders.iter().map(|(owner, ..)| &*owner.id).collect()
    }

    /// Checks the invariants that hold at every revision. With `settled`, also those that hold only
    /// when no session's end remains to be handled.
    pub fn check(&self, name: &str, settled: bool) {
        let context = || format!("{name}: {self:#?}");
        let modes: BTreeSet<i32> = self.holders.iter().map(|(_, holding, _)| holding.mode).collect();
        assert!(modes.len() <= 1, "two modes at once: {}", context());
        let exclusive = modes.contains(&LockMode::Exclusive.into());
        assert!(!exclusive || self.holders.len() == 1, "two exclusive holders: {}", context());
        let tokens: BTreeSet<i64> = self.holders.iter().map(|(.., token)| *token).collect();
        assert_eq!(tokens.len(), self.holders.len(), "two holders share a token: {}", context());

        let record = self.record.clone().unwrap_or_default();
        if modes.contains(&LockMode::Permits.into()) {
            let used: u32 = self.holders.iter().map(|(_, holding, _)| holding.permits).sum();
            assert!(used <= record.capacity, "permits exceed the capacity: {}", context());
        }

        let waiters = self.waiters.iter().map(|(owner, _)| owner);
        let holders = self.holders.iter().map(|(owner, ..)| owner);
        let owners: BTreeSet<&Owner> = waiters.chain(holders).collect();
        assert_eq!(owners.len(), self.waiters.len() + self.holders.len(), "duplicate owner: {}", context());
        assert_eq!(
            self.waiters.len(),
            self.positions.len(),
            "position keys do not match the queue: {}",
            context()
        );
        if self.record.is_none() {
            let unused = self.holders.is_empty() && self.waiters.is_empty() && self.marks.is_empty();
            assert!(unused, "holders or waiters without a record: {}", context());
        }

        if settled {
            let counted = record.holders as usize;
            assert_eq!(counted, self.holders.len(), "holders are miscounted: {}", context());
            assert_eq!(record.delay_lease != 0, self.delayed, "{}", context());
            if let Some((_, first)) = self.waiters.first()
                && let [only] = &first.locks[..]
            {
                assert!(!record.line.is_empty(), "the record does not show the queue: {}", context());
                assert!(
                    record.more || !admits(&record, only),
                    "the first waiter could be granted: {}",
                    context()
                );
            }

            let idle = self.holders.is_empty() && self.waiters.is_empty() && !self.delayed;
            assert!(!idle || self.record.is_none(), "an idle lock still has a record: {}", context());
        }
    }
}
