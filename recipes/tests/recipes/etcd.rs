//! Queues of etcd's lock and election services. Waiters get their turns in the order of arrival,
//! whichever others leave. A waiter that loses its place learns of it at once. An observer misses
//! no leader.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use proptest::prelude::*;
use tenure_proto::etcdserverpb::DeleteRangeRequest;
use tenure_recipes::etcd::election::{self, Observer};
use tenure_recipes::etcd::line::{self, QueuePlace, Waited};
use tenure_recipes::etcd::lock;
use tenure_recipes::{Failure, Primitives};
use tenure_state::LeaseId;

use crate::support::{Fault, Store, TaskHandle, Tasks, run};

type Waiter = TaskHandle<Result<(QueuePlace, Waited), Failure>>;

fn grant(store: &Store, lease: i64) {
    let store = store.clone();
    run(async move { store.grant(lease, 30).await }).unwrap();
}

/// Starts a call that takes the lease's place in the queue and waits for its turn.
fn wait(store: &Store, tasks: &mut Tasks, lease: i64) -> Waiter {
    let store = store.clone();
    tasks.start(async move {
        let entry = line::enqueue(&store, "l".into(), lease, lease.to_string().into()).await?;
        let turn = line::wait(&store, &entry).await?;
        Ok((entry, turn))
    })
}

/// Grants a lease and starts a call that waits with it.
fn enqueue(store: &Store, tasks: &mut Tasks, lease: i64) -> Waiter {
    grant(store, lease);
    wait(store, tasks, lease)
}

fn expect_front(waiter: &Waiter) -> QueuePlace {
    match waiter.done() {
        Ok((entry, Waited::Front { .. })) => entry,
        other => panic!("{other:?}"),
    }
}

fn unlock(store: &Store, key: Bytes) {
    let store = store.clone();
    run(async move { lock::unlock(&store, key).await }).unwrap();
}

#[test]
fn key_names_match_etcd_clients() {
    assert_eq!(line::key(b"l", 0x3cee_a1fc), Bytes::from("l/3ceea1fc"));
    assert_eq!(line::key(b"", -0x2a), Bytes::from("/-2a"));
    assert_eq!(line::key(b"a", i64::MIN), Bytes::from("a/-8000000000000000"));
    assert_eq!(line::keys(b"a"), (Bytes::from("a/"), Bytes::from("a0")));
}

#[test]
fn waiters_acquire_in_arrival_order() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let waiters: Vec<Waiter> = (1..=20).map(|lease| enqueue(&store, &mut tasks, lease)).collect();
    tasks.settle();

    let mut last = 0;
    for (number, waiter) in waiters.iter().enumerate() {
        let entry = expect_front(waiter);
        assert!(entry.create_revision > last);
        last = entry.create_revision;

        let changes_before = store.calls().changes;
        unlock(&store, entry.key);
        tasks.settle();
        assert_eq!(
            store.calls().changes - changes_before,
            usize::from(number < 19),
            "exactly one waiter is woken"
        );
    }
}

/// In this case etcd 3.4 tells the waiter that it holds the lock. Later versions report the loss
/// only after all earlier waiters have left.
#[test]
fn waiter_is_notified_when_its_lease_expires() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let waiters: Vec<Waiter> = (1..=3).map(|lease| enqueue(&store, &mut tasks, lease)).collect();
    tasks.settle();

    store.expire(2);
    tasks.settle();
    assert_eq!(waiters[1].done().unwrap().1, Waited::Gone);
    assert!(!waiters[2].is_done(), "the next waiter must still wait");

    unlock(&store, expect_front(&waiters[0]).key);
    tasks.settle();
    expect_front(&waiters[2]);
}

#[test]
fn waiter_deleted_with_predecessor_gets_no_lock() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let first = enqueue(&store, &mut tasks, 1);
    let second = enqueue(&store, &mut tasks, 2);
    tasks.settle();

    store.with(|solo| {
        let all =
            DeleteRangeRequest { key: "l/".into(), range_end: "l0".into(), ..DeleteRangeRequest::default() };
        solo.delete_range(&all).unwrap();
    });
    tasks.settle();

    expect_front(&first);
    assert_eq!(second.done().unwrap().1, Waited::Gone);
}

#[test]
fn lock_calls_with_same_lease_share_queue_entry() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let first = enqueue(&store, &mut tasks, 1);
    let second = enqueue(&store, &mut tasks, 2);
    tasks.settle();

    let retry = wait(&store, &mut tasks, 2);
    tasks.settle();
    unlock(&store, expect_front(&first).key);
    tasks.settle();

    let first = expect_front(&second);
    let retry = expect_front(&retry);
    assert_eq!(first.create_revision, retry.create_revision);
    assert_eq!((first.fresh, retry.fresh), (true, false));
    assert_eq!(retry.value, Bytes::from("2"));
}

#[test]
fn lost_response_creates_no_second_queue_entry() {
    for fault in [Fault::ReplyLost, Fault::RequestLost] {
        let store = Store::default();
        let mut tasks = Tasks::default();
        store.on_txn(0, fault);

        let waiter = enqueue(&store, &mut tasks, 1);
        tasks.settle();
        assert!(expect_front(&waiter).fresh, "{fault:?}");
        assert_eq!(store.keys(b"l/").len(), 1);
    }
}

#[test]
fn waiters_survive_compaction() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let waiters: Vec<Waiter> = (1..=3).map(|lease| enqueue(&store, &mut tasks, lease)).collect();
    tasks.settle();

    unlock(&store, expect_front(&waiters[0]).key);
    unlock(&store, line::key(b"l", 2));
    store.compact(store.revision());
    tasks.settle();

    assert_eq!(waiters[1].done().unwrap().1, Waited::Gone);
    expect_front(&waiters[2]);
}

#[test]
fn leave_deletes_key_only_if_create_revision_matches() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let waiter = enqueue(&store, &mut tasks, 1);
    tasks.settle();
    let old = expect_front(&waiter);

    unlock(&store, old.key.clone());
    let new = wait(&store, &mut tasks, 1);
    tasks.settle();
    let new = expect_front(&new);

    for (entry, remaining) in [(old, 1), (new, 0)] {
        let client = store.clone();
        run(async move { line::leave(&client, &entry.key, entry.create_revision).await }).unwrap();
        assert_eq!(store.keys(b"l/").len(), remaining);
    }
}

#[test]
fn proclaim_requires_leader_key_and_keeps_lease() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let waiter = enqueue(&store, &mut tasks, 1);
    tasks.settle();
    let entry = expect_front(&waiter);
    let proclaim = |created| {
        let store = store.clone();
        let key = entry.key.clone();
        run(async move { election::proclaim(&store, &key, created, "new".into()).await }).unwrap()
    };

    assert_eq!(proclaim(entry.create_revision + 1), None);
    assert!(proclaim(entry.create_revision).is_some());
    let stored = &store.keys(b"l/")[0];
    assert_eq!((&stored.value[..], stored.lease), (&b"new"[..], 1));

    let client = store.clone();
    let (leader, _) = run(async move { election::leader(&client, b"l").await }).unwrap();
    assert_eq!(leader.as_ref(), Some(stored));
}

/// Starts an observer. Returns the values that it has reported, which grow while it runs.
fn observe(store: &Store, tasks: &mut Tasks) -> Rc<RefCell<Vec<String>>> {
    let values = Rc::new(RefCell::new(Vec::new()));
    let store = store.clone();
    let sink = values.clone();

    tasks.start(async move {
        let mut observer = Observer::begin(store, "l".into()).await.unwrap();
        while let Ok((leader, _)) = observer.next().await {
            sink.borrow_mut().push(String::from_utf8(leader.value.to_vec()).unwrap());
        }
    });
    values
}

/// etcd's observer follows one key at a time and reads the state again in between. So it misses
/// leaders of that period, and takes the first candidate that writes a key for the leader.
#[test]
fn observer_reports_every_leader_and_no_candidate() {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let values = observe(&store, &mut tasks);
    tasks.settle();
    assert!(values.borrow().is_empty());

    let enqueue = |lease: i64| {
        grant(&store, lease);
        let store = store.clone();
        run(async move { line::enqueue(&store, "l".into(), lease, lease.to_string().into()).await }).unwrap()
    };

    // All of this happens before the observer runs again.
    let first = enqueue(1);
    for lease in 2..=4 {
        enqueue(lease);
    }
    let client = store.clone();
    run(
        async move { election::proclaim(&client, &first.key, first.create_revision, "1 again".into()).await },
    )
    .unwrap();
    for lease in [3, 1, 2, 4] {
        store.expire(lease);
    }
    enqueue(5);

    tasks.settle();
    assert_eq!(*values.borrow(), ["1", "1 again", "2", "4", "5"]);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Enqueue(i64),
    Expire(i64),
    Unlock(usize),
    Compact,
    Settle,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..30i64).prop_map(Step::Enqueue),
        2 => (1..30i64).prop_map(Step::Expire),
        3 => (0..4usize).prop_map(Step::Unlock),
        1 => Just(Step::Compact),
        4 => Just(Step::Settle),
    ]
}

/// Checks that a waiter is notified of its turn only if it was at the front at that revision, and that
/// after each `Settle` the waiter at the front has been notified.
fn check_queue_matches_keys(steps: Vec<Step>) {
    let store = Store::default();
    let mut tasks = Tasks::default();
    let mut waiting: Vec<Waiter> = Vec::new();
    let mut granted: Vec<i64> = Vec::new();

    for step in steps.into_iter().chain([Step::Settle]) {
        match step {
            Step::Enqueue(lease) => {
                if store.with(|solo| solo.machine().leases().get(LeaseId(lease)).is_none()) {
                    waiting.push(enqueue(&store, &mut tasks, lease));
                }
            }
            Step::Expire(lease) => store.expire(lease),
            Step::Unlock(number) => {
                if let Some(kv) = store.keys(b"l/").get(number) {
                    unlock(&store, kv.key.clone());
                }
            }
            Step::Compact => {
                if store.with(|solo| solo.machine().compacted() < solo.machine().revision()) {
                    store.compact(store.revision());
                }
            }
            Step::Settle => {
                tasks.settle();
                waiting.retain(|waiting| match waiting.result() {
                    None => true,
                    Some(Ok((entry, Waited::Front { revision }))) => {
                        assert!(revision >= entry.create_revision);
                        if entry.fresh {
                            granted.push(entry.create_revision);
                        } else {
                            // The lease ended and was granted again before its first call ran, so
                            // that both calls share one place.
                            assert!(
                                granted.contains(&entry.create_revision),
                                "a retry gets the result of the first call"
                            );
                        }
                        false
                    }
                    Some(Ok((_, Waited::Gone)) | Err(Failure::LeaseUnknown)) => false,
                    Some(Err(failure)) => panic!("{failure}"),
                });

                if let Some(front) = store.keys(b"l/").iter().map(|kv| kv.create_revision).min() {
                    assert!(granted.contains(&front), "{front} is at the front but was not notified");
                }
                assert!(
                    granted.is_sorted_by(|a, b| a < b),
                    "tokens rise in the order of grants: {granted:?}"
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: tenure_harness::size(200, 2_000), ..ProptestConfig::default() })]

    #[test]
    #[ignore = "takes too long for the default run"]
    fn front_waiter_is_always_notified(steps in prop::collection::vec(step(), 1..60)) {
        check_queue_matches_keys(steps);
    }
}
