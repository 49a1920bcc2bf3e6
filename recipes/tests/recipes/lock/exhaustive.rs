//! Every interleaving of three clients that acquire a lock, wait and release, with their sessions
//! ending at any moment. In each state, an exclusive lock has one holder, no client waits for a
//! free lock, no owner appears twice, and every client with a live session gets its turn.
//!
//! With TENURE_LONG=1, other clients may also write between a client's reads while sessions end.
//! docs/internals/known-failures.md lists the numbers of states.

use std::time::Instant;

use prost::Message;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{LockMode, LockRecord, LockSpec};
use tenure_recipes::lock::{self, Acquired, LockRequest, Waited};
use tenure_recipes::{Error, Primitives, Reason};

use super::ground::{Picture, exclusive, owner, permits, root, shared};
use crate::support::explore::{Answer, Ask, Gated, Planted, Rules, Scene, Shelf, explore, finds};

const NAME: &str = "x";

/// Acquires the lock and releases it.
async fn take_a_turn(store: Gated, session: i64, spec: LockSpec) {
    let request = LockRequest { locks: vec![spec], owner: owner(session, "o"), ..LockRequest::default() };
    store.knows(&"start");
    let grants = match lock::acquire(&store, &root(), request, true).await {
        Ok(Acquired::Granted { grants, .. }) => grants,
        Ok(Acquired::Queued(ticket)) => {
            store.knows(&ticket);
            match lock::wait(&store, &root(), &ticket).await.unwrap() {
                Waited::Granted { grants, .. } => grants,
                Waited::Gone { .. } => return,
            }
        }
        Err(Error::Refused(refusal)) if refusal.reason == Reason::SessionGone => return,
        other => panic!("{other:?}"),
    };

    store.knows(&grants[0].token);
    lock::release(&store, &root(), NAME, grants[0].token, Some(&owner(session, "o")), 0).await.unwrap();
}

/// Returns a state with one client for each of `specs`, and a reconciler.
fn scene_of(specs: &[LockSpec], rules: Rules) -> Scene {
    let mut state = Scene::new(rules);
    for (session, spec) in (1..).zip(specs.iter().cloned()) {
        state.client_of(session, move |store| take_a_turn(store, session, spec.clone()));
    }
    state.reconciler(|store| async move { lock::reconcile(&store, &root(), NAME, 0).await.unwrap() });
    state
}

fn check(state: &Scene, is_final: bool, clients: usize) {
    let snapshot = Picture::of(state.store.keys(), NAME);
    let settled = is_final || state.mortal.len() == clients;
    snapshot.check(NAME, settled);
    assert!(!is_final || snapshot.record.is_none(), "the lock's record was leaked: {snapshot:#?}");
}

fn every_order_of(specs: &[LockSpec], max_expirations: usize, atomic_reads: bool) {
    let rules = Rules { deaths_max: max_expirations, whole_looks: atomic_reads, ..Rules::default() };
    let task = Instant::now();
    let explored =
        explore(scene_of(specs, rules), |_, _| {}, |state, is_final| check(state, is_final, specs.len()));
    assert!(explored.ends > 0);

    let reads = if atomic_reads { "atomic" } else { "interleaved" };
    let seconds = task.elapsed().as_secs();
    eprintln!(
        "{} clients, {max_expirations} expirations, {reads} reads: {explored:?}, {seconds} s",
        specs.len()
    );
}

/// Explores three clients whose sessions may all end, and three whose reads are interleaved with
/// other clients' writes. The long form combines both, for two clients with any session ends and
/// for three with one.
fn every_order_of_three(specs: [LockSpec; 3]) {
    every_order_of(&specs, 3, true);
    every_order_of(&specs, 0, false);
    if std::env::var_os("TENURE_LONG").is_some() {
        every_order_of(&specs[..2], 2, false);
        every_order_of(&specs, 1, false);
    }
}

#[test]
fn mutex_is_correct_in_every_interleaving() {
    every_order_of_three([exclusive(NAME), exclusive(NAME), exclusive(NAME)]);
}

#[test]
fn read_write_lock_is_correct_in_every_interleaving() {
    every_order_of_three([shared(NAME), exclusive(NAME), shared(NAME)]);
}

#[test]
fn semaphore_is_correct_in_every_interleaving() {
    every_order_of_three([permits(NAME, 1, 2), permits(NAME, 2, 2), permits(NAME, 1, 2)]);
}

/// Performs a transaction without its conditions, whatever has changed since the client's read.
fn ignores_what_is_compared(store: &mut Shelf, request: &Ask) -> Option<Answer> {
    match request {
        Ask::Txn(txn) => store.answer(&Ask::Txn(TxnRequest { compare: Vec::new(), ..txn.clone() })),
        other => store.answer(other),
    }
}

/// Applies `corrupt` to the keys that a read returns.
fn lies(store: &mut Shelf, request: &Ask, corrupt: impl Fn(&mut Vec<KeyValue>)) -> Option<Answer> {
    let mut reply = store.answer(request)?;
    match &mut reply {
        Answer::Range(Ok(range)) => corrupt(&mut range.kvs),
        Answer::Txn(Ok(txn)) => {
            for response in &mut txn.responses {
                if let Some(Response::ResponseRange(range)) = &mut response.response {
                    corrupt(&mut range.kvs);
                }
            }
        }
        _ => {}
    }
    Some(reply)
}

/// Applies `corrupt` to the lock's record when a client reads it to acquire the lock. A client that
/// leaves reads the record alone, with a range request, and gets the true one.
fn lies_about_the_state(
    store: &mut Shelf,
    request: &Ask,
    corrupt: impl Fn(&mut LockRecord),
) -> Option<Answer> {
    if matches!(request, Ask::Range(_)) {
        return store.answer(request);
    }

    lies(store, request, |kvs| {
        for kv in kvs.iter_mut().filter(|kv| kv.key.ends_with(b"/state")) {
            let mut record = LockRecord::decode(kv.value.clone()).unwrap();
            corrupt(&mut record);
            kv.value = record.encode_to_vec().into();
        }
    })
}

/// Grants the lock to every client, whether or not it is held.
fn overlooks_holders(store: &mut Shelf, request: &Ask) -> Option<Answer> {
    lies_about_the_state(store, request, |record| {
        record.mode = LockMode::Exclusive.into();
        record.holders = 0;
        record.exclusive = None;
    })
}

fn grants_one_permit_too_many(store: &mut Shelf, request: &Ask) -> Option<Answer> {
    lies_about_the_state(store, request, |record| record.permits_used = record.permits_used.saturating_sub(1))
}

/// Hides the queue. Reads return no waiters, and transactions do not check for any.
fn skips_who_waits(store: &mut Shelf, request: &Ask) -> Option<Answer> {
    let Ask::Txn(mut txn) = request.clone() else {
        return lies(store, request, |kvs| kvs.retain(|kv| part_of_queue(&kv.key).is_none()));
    };
    txn.compare.retain(|compare| compare.range_end.is_empty());
    lies(store, &Ask::Txn(txn), |kvs| kvs.retain(|kv| part_of_queue(&kv.key).is_none()))
}

fn part_of_queue(key: &[u8]) -> Option<usize> {
    key.windows(7).position(|part| part == b"/queue/")
}

#[test]
fn planted_bugs_are_detected() {
    let explore_with = |planted: Planted, specs: [LockSpec; 2]| {
        let rules = Rules { whole_looks: true, planted: Some(planted), ..Rules::default() };
        explore(scene_of(&specs, rules), |_, _| {}, |state, is_final| check(state, is_final, 2))
    };
    let mutex = || [exclusive(NAME), exclusive(NAME)];

    finds("holders are miscounted", || explore_with(ignores_what_is_compared, mutex()));
    finds("two exclusive holders", || explore_with(overlooks_holders, mutex()));
    finds("two modes at once", || explore_with(overlooks_holders, [shared(NAME), exclusive(NAME)]));
    finds("permits exceed the capacity", || {
        explore_with(grants_one_permit_too_many, [permits(NAME, 1, 2), permits(NAME, 2, 2)])
    });
    finds("holders or waiters without a record", || explore_with(skips_who_waits, mutex()));
}

/// Needs four clients: a holder, a waiter, one that reads early and joins the queue late, and one
/// that reads later but joins before it. The late client's place is in front of the other's. A
/// client that hands the lock on must therefore see it, or its transaction must conflict.
#[test]
fn late_waiter_with_earlier_position_is_not_skipped() {
    for (late_steps, waiter_steps) in
        (0..5).flat_map(|late_steps| (0..7).map(move |waiter_steps| (late_steps, waiter_steps)))
    {
        let mut state = Scene::new(Rules::default());
        for session in 1..=4 {
            state.open(session);
            state.client(true, move |store| take_a_turn(store, session, exclusive(NAME)));
        }

        let [holder, waiter, late, other] = [0, 1, 2, 3];
        for _ in 0..2 {
            assert!(state.step(holder), "the holder reads and then acquires");
        }
        while state.step(waiter) {}
        for _ in 0..late_steps {
            state.step(late);
        }

        // Another write raises the revision, so that the other client gets a later place.
        state.prepare(|store| async move {
            let put = PutRequest { key: b"elsewhere"[..].into(), ..PutRequest::default() };
            let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
            store.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
        });
        while state.step(other) {}

        while state.step(holder) {}
        for _ in 0..waiter_steps {
            state.step(waiter);
        }
        while state.step(late) {}

        while (0..4).any(|client| state.step(client)) {}
        assert!(
            state.unfinished().is_empty(),
            "{:?} are deadlocked ({late_steps}, {waiter_steps})",
            state.unfinished()
        );
    }
}

/// The first waiter in a free lock's queue also waits for another lock, and then its session ends.
/// A client that asked for the lock meanwhile joins the queue, which the lock's record does not
/// show. A later client must not be granted the lock ahead of that place.
#[test]
fn free_lock_is_not_granted_ahead_of_a_waiter() {
    for (early_steps, late_steps) in
        (0..40).flat_map(|early_steps| (0..12).map(move |late_steps| (early_steps, late_steps)))
    {
        let mut state = Scene::new(Rules::default());
        for session in 1..=4 {
            state.open(session);
        }
        state.prepare(|store| async move {
            let other = LockSpec { name: "y".into(), ..exclusive(NAME) };
            for (session, locks) in [(1, vec![other.clone()]), (2, vec![exclusive(NAME), other.clone()])] {
                let request = LockRequest { locks, owner: owner(session, "o"), ..LockRequest::default() };
                lock::acquire(&store, &root(), request, true).await.unwrap();
            }
        });
        for session in [3, 4] {
            state.client(true, move |store| take_a_turn(store, session, exclusive(NAME)));
        }

        let [early, late] = [0, 1];
        for _ in 0..early_steps {
            state.step(early);
        }
        state.store.expire(2);
        for _ in 0..late_steps {
            state.step(late);
        }
        while state.step(early) {}

        let is_queued = |state: &Scene, session| {
            Picture::of(state.store.keys(), NAME).waiters.iter().any(|(owner, _)| owner.session == session)
        };
        let is_holder = |state: &Scene, session| {
            Picture::of(state.store.keys(), NAME).holders.iter().any(|(owner, ..)| owner.session == session)
        };
        let queued_first = is_queued(&state, 3) && !is_holder(&state, 4);
        while state.step(late) {
            let skipped = queued_first && is_queued(&state, 3) && is_holder(&state, 4);
            assert!(!skipped, "({early_steps}, {late_steps})");
        }

        while (0..2).any(|client| state.step(client)) {}
        assert!(
            state.unfinished().is_empty(),
            "{:?} are deadlocked ({early_steps}, {late_steps})",
            state.unfinished()
        );
    }
}
