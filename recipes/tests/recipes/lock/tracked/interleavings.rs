//! Random interleavings of requests, renewals, revocations and acknowledgements. Any call may be
//! delayed at each access to the store, or stop there. No two holders are ever active together, and
//! nothing is left in the end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use proptest::prelude::*;
use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::acquisition::State;
use tenure_recipes::tracking::revocation;
use tenure_recipes::{Primitives, SessionId, TimeLeft};

use super::*;
use crate::lock::fixture::Fixture;
use crate::support::{Store, TaskHandle};

const SESSIONS: [i64; 3] = [1, 2, 3];

/// A store that yields before each operation.
#[derive(Clone)]
struct Yielding(Store);

impl Yielding {
    async fn store(&self) -> &Store {
        let mut yielded = false;
        poll_fn(|context| {
            context.waker().wake_by_ref();
            if std::mem::replace(&mut yielded, true) { Poll::Ready(&self.0) } else { Poll::Pending }
        })
        .await
    }
}

impl Primitives for Yielding {
    type Changes = <Store as Primitives>::Changes;

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Failure> {
        self.store().await.txn(txn).await
    }

    async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Failure> {
        self.store().await.range(range).await
    }

    async fn watch(&self, key: Vec<u8>, end: Vec<u8>, from: i64) -> Result<Self::Changes, Failure> {
        self.store().await.watch(key, end, from).await
    }

    async fn grant(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        self.store().await.grant(lease, ttl_s).await
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        self.store().await.keep_alive(lease).await
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        self.store().await.revoke(lease).await
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        self.store().await.time_to_live(lease).await
    }
}

impl LeaseKeys for Yielding {
    async fn lease_keys(
        &self,
        lease: i64,
        prefixes: &[Vec<u8>],
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        self.store().await.lease_keys(lease, prefixes).await
    }

    async fn acquisition_keys(
        &self,
        lease: i64,
        prefixes: &[Vec<u8>],
        ids: &BTreeSet<i64>,
    ) -> Result<Option<(Vec<KeyValue>, i64)>, Failure> {
        self.store().await.acquisition_keys(lease, prefixes, ids).await
    }
}

/// A client that works for as long as the protocol allows.
#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    finished: i64,
    token: i64,
    deadline_ms: u64,
}

struct Simulation {
    fixture: Fixture,
    kind: Kind,
    now_ms: u64,
    holders: Rc<RefCell<BTreeMap<i64, Holder>>>,
    calls: Vec<TaskHandle<()>>,
}

impl Simulation {
    fn start<T>(&mut self, call: impl Future<Output = Result<T, Error>> + 'static) {
        self.calls.push(self.fixture.tasks.start(async {
            if let Err(Error::Failed(failure)) = call.await {
                panic!("{failure}");
            }
        }));
    }

    fn act(&mut self, step: usize, action: u8, choice: usize) {
        let store = Yielding(self.fixture.store.clone());
        let session = SESSIONS[choice % SESSIONS.len()];
        let holder = *self.holders.borrow_mut().entry(session).or_default();
        let id = holder.finished + 1;
        self.calls.retain(|call| !call.is_done());

        match action {
            0..8 => self.start(self.kind.acquire(store, session, id)),
            8..20 => self.renew(store, session),
            20..24 if holder.token != 0 => self.start(self.kind.revoke(store, holder.token, false)),
            24 if holder.token != 0 => self.start(kill(store, 100 + step as i64, session, false)),
            25..28 => {
                self.holders.borrow_mut().insert(session, Holder { finished: id, ..Holder::default() });
                // Not among `calls`, since a client retries this until it succeeds.
                let ending = self.fixture.tasks.start(async move { end(store, session, id).await.unwrap() });
                for _ in 0..choice % 32 {
                    self.fixture.tasks.step(&ending);
                }
            }
            28..32 => self.start(async move { Ok(reconcile(store).await?) }),
            32 => self.start(async move { Ok(revocation::start_timers(&store, SessionId(session)).await?) }),
            33..38 => {
                self.now_ms += 1_300;
                self.fixture.store.advance(1_300);
            }
            _ if self.calls.is_empty() => {}
            38 => self.fixture.tasks.stop(&self.calls.remove(choice % self.calls.len())),
            _ => self.fixture.tasks.step(&self.calls[choice % self.calls.len()]),
        }
    }

    fn renew(&mut self, store: Yielding, session: i64) {
        let sent_ms = self.now_ms;
        let holders = self.holders.clone();
        self.start(async move {
            let Some(ttl_s) = store.keep_alive(session).await? else { return Ok(()) };
            let report = acquisitions::report(&store, SessionId(session)).await?.unwrap_or_default();

            let mut holders = holders.borrow_mut();
            let holder = holders.entry(session).or_default();
            for acquisition in report.acquisitions {
                if acquisition.id > holder.finished && acquisition.state() == State::Granted {
                    holder.token = acquisition.token;
                    holder.deadline_ms = holder.deadline_ms.max(sent_ms + 1_000 * ttl_s as u64);
                }
            }
            Ok(())
        });
    }

    /// Ends every acquisition while earlier requests are still in flight.
    fn finish(&mut self) {
        for (session, holder) in self.holders.borrow().clone() {
            self.fixture.run(|store| end(store, session, holder.finished + 1)).unwrap();
        }
        self.fixture.tasks.settle();
        self.fixture.run(reconcile).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::with_cases(tenure_harness::size(32, 256)) })]

    #[test]
    fn holders_never_overlap_and_everything_is_released(
        kind in prop::sample::select(&KINDS[..]),
        actions in prop::collection::vec((0..200u8, 0..960usize), 200..1_500),
    ) {
        let fixture = Fixture::with_sessions(&SESSIONS);
        let mut simulation = Simulation { fixture, kind, now_ms: 0, holders: Rc::default(), calls: Vec::new() };
        for (step, (action, choice)) in actions.into_iter().enumerate() {
            simulation.act(step, action, choice);
            let holders = simulation.holders.borrow();
            let active = holders.values().filter(|holder| holder.deadline_ms > simulation.now_ms);
            prop_assert!(active.count() <= 1, "at {} ms: {holders:?}", simulation.now_ms);
        }

        simulation.finish();
        simulation.fixture.run(|store| async move { store.grant(9, 10).await.unwrap() });
        prop_assert!(simulation.fixture.run(|store| kind.acquire(store, 9, 1)).unwrap().is_some());
        prop_assert_eq!(simulation.fixture.store.keys(b"/_tenure/revoked/"), []);
    }
}
