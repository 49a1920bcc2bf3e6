//! Every interleaving of three clients that acquire a lock, wait and release, with their sessions
//! ending at any moment. In each state, an exclusive lock has one holder, no client waits for a
//! free lock, no owner appears twice, and every client with a live session gets its turn.
//!
//! With TENURE_LONG=1, other clients may also write between a client's reads while sessions end.
//! recipes/tests/known-failures.md lists the numbers of states.

use std::time::Instant;

use prost::Message;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{LockMode, LockRecord, LockSpec};
use tenure_recipes::lock::{self, Acquired, LockRequest, Waited};
use tenure_recipes::{Error, Primitives, Reason, SessionId, Token};

use super::fixture::{LockSnapshot, exclusive, owner, permits, shared};
use crate::support::explore::{
    Call, Gated, ModelStore, Planted, Reply, Rules, SystemState, assert_finds, explore,
};

const NAME: &str = "x";

/// Acquires the lock and releases it.
async fn acquire_and_release(store: Gated, session: i64, spec: LockSpec) {
    let request = LockRequest { locks: vec![spec], owner: owner(session, "o"), ..LockRequest::default() };
    store.checkpoint(&"start");
    let grants = match lock::acquire(&store, request, true).await {
        Ok(Acquired::Granted { grants, .. }) => grants,
        Ok(Acquired::Queued(ticket)) => {
            store.checkpoint(&ticket);
            match lock::wait(&store, &ticket).await.unwrap() {
                Waited::Granted { grants, .. } => grants,
                Waited::Gone { .. } => return,
            }
        }
        Err(Error::Refused(refusal)) if refusal.reason == Reason::SessionGone => return,
        other => panic!("{other:?}"),
    };

    store.checkpoint(&grants[0].token);
    lock::release(&store, NAME, Token(grants[0].token), Some(&owner(session, "o")), 0, 0).await.unwrap();
}

/// Returns a state with one client for each of `specs`, and a reconciler.
fn initial_state(specs: &[LockSpec], rules: Rules) -> SystemState {
    let mut state = SystemState::new(rules);
    for (session, spec) in (1..).zip(specs.iter().cloned()) {
        state.add_session_client(session, move |store| acquire_and_release(store, session, spec.clone()));
    }
    state.add_reconciler(|store| async move { _ = lock::reconcile(&store, NAME, 0).await.unwrap() });
    state
}

fn check(state: &SystemState, is_final: bool, clients: usize) {
    let snapshot = LockSnapshot::of(state.store.keys(), NAME);
    let settled = is_final || state.expirable.len() == clients;
    snapshot.check(NAME, settled);
    assert!(!is_final || snapshot.record.is_none(), "the lock's record was leaked: {snapshot:#?}");
}

fn explore_clients(specs: &[LockSpec], max_expirations: usize, atomic_reads: bool) {
    let rules = Rules { max_expirations, atomic_reads, ..Rules::default() };
    let task = Instant::now();
    let explored = explore(
        initial_state(specs, rules),
        |_, _| {},
        |state, is_final| check(state, is_final, specs.len()),
    );
    assert!(explored.final_states > 0);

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
fn explore_three_clients(specs: [LockSpec; 3]) {
    explore_clients(&specs, 3, true);
    explore_clients(&specs, 0, false);
    if std::env::var_os("TENURE_LONG").is_some() {
        explore_clients(&specs[..2], 2, false);
        explore_clients(&specs, 1, false);
    }
}

#[test]
fn two_clients_are_correct_in_every_interleaving() {
    for specs in [
        [exclusive(NAME), exclusive(NAME)],
        [shared(NAME), exclusive(NAME)],
        [permits(NAME, 1, 2), permits(NAME, 2, 2)],
    ] {
        explore_clients(&specs, 2, true);
        explore_clients(&specs, 0, false);
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn mutex_is_correct_in_every_interleaving() {
    explore_three_clients([exclusive(NAME), exclusive(NAME), exclusive(NAME)]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn read_write_lock_is_correct_in_every_interleaving() {
    explore_three_clients([shared(NAME), exclusive(NAME), shared(NAME)]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn semaphore_is_correct_in_every_interleaving() {
    explore_three_clients([permits(NAME, 1, 2), permits(NAME, 2, 2), permits(NAME, 1, 2)]);
}

/// Performs a transaction without its conditions, whatever has changed since the client's read.
fn ignore_compares(store: &mut ModelStore, request: &Call) -> Option<Reply> {
    match request {
        Call::Txn(txn) => store.execute(&Call::Txn(TxnRequest { compare: Vec::new(), ..txn.clone() })),
        other => store.execute(other),
    }
}

/// Applies `corrupt` to the keys that a read returns.
fn corrupt_reads(
    store: &mut ModelStore,
    request: &Call,
    corrupt: impl Fn(&mut Vec<KeyValue>),
) -> Option<Reply> {
    let mut reply = store.execute(request)?;
    match &mut reply {
        Reply::Range(Ok(range)) => corrupt(&mut range.kvs),
        Reply::Txn(Ok(txn)) => {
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
fn corrupt_record(
    store: &mut ModelStore,
    request: &Call,
    corrupt: impl Fn(&mut LockRecord),
) -> Option<Reply> {
    if matches!(request, Call::Range(_)) {
        return store.execute(request);
    }

    corrupt_reads(store, request, |kvs| {
        for kv in kvs.iter_mut().filter(|kv| kv.key.ends_with(b"/state")) {
            let mut record = LockRecord::decode(kv.value.clone()).unwrap();
            corrupt(&mut record);
            kv.value = record.encode_to_vec().into();
        }
    })
}

/// Grants the lock to every client, whether or not it is held.
fn hide_holders(store: &mut ModelStore, request: &Call) -> Option<Reply> {
    corrupt_record(store, request, |record| {
        record.mode = LockMode::Exclusive.into();
        record.holders = 0;
        record.exclusive = None;
    })
}

fn undercount_permits(store: &mut ModelStore, request: &Call) -> Option<Reply> {
    corrupt_record(store, request, |record| record.permits_used = record.permits_used.saturating_sub(1))
}

/// Hides the queue. Reads return no waiters, and transactions do not check for any.
fn hide_waiters(store: &mut ModelStore, request: &Call) -> Option<Reply> {
    let Call::Txn(mut txn) = request.clone() else {
        return corrupt_reads(store, request, |kvs| kvs.retain(|kv| queue_segment_offset(&kv.key).is_none()));
    };
    txn.compare.retain(|compare| compare.range_end.is_empty());
    corrupt_reads(store, &Call::Txn(txn), |kvs| kvs.retain(|kv| queue_segment_offset(&kv.key).is_none()))
}

fn queue_segment_offset(key: &[u8]) -> Option<usize> {
    key.windows(7).position(|part| part == b"/queue/")
}

#[test]
fn planted_bugs_are_detected() {
    let explore_with = |planted: Planted, specs: [LockSpec; 2]| {
        let rules = Rules { atomic_reads: true, planted: Some(planted), ..Rules::default() };
        explore(initial_state(&specs, rules), |_, _| {}, |state, is_final| check(state, is_final, 2))
    };
    let mutex = || [exclusive(NAME), exclusive(NAME)];

    assert_finds("holders are miscounted", || explore_with(ignore_compares, mutex()));
    assert_finds("two exclusive holders", || explore_with(hide_holders, mutex()));
    assert_finds("two modes at once", || explore_with(hide_holders, [shared(NAME), exclusive(NAME)]));
    assert_finds("permits exceed the capacity", || {
        explore_with(undercount_permits, [permits(NAME, 1, 2), permits(NAME, 2, 2)])
    });
    assert_finds("holders or waiters without a record", || explore_with(hide_waiters, mutex()));
}

/// Needs four clients: a holder, a waiter, one that reads early and joins the queue late, and one
/// that reads later but joins before it. The late client's place is in front of the other's. A
/// client that hands the lock on must therefore see it, or its transaction must conflict.
#[test]
fn late_waiter_with_earlier_position_is_not_skipped() {
    for (late_steps, waiter_steps) in
        (0..5).flat_map(|late_steps| (0..7).map(move |waiter_steps| (late_steps, waiter_steps)))
    {
        let mut state = SystemState::new(Rules::default());
        for session in 1..=4 {
            state.open(session);
            state.add_client(true, move |store| acquire_and_release(store, session, exclusive(NAME)));
        }

        let [holder, waiter, late, other] = [0, 1, 2, 3];
        for _ in 0..2 {
            assert!(state.step(holder), "the holder reads and then acquires");
        }
        while state.step(waiter) {}
        for _ in 0..late_steps {
            state.step(late);
        }

        // Another write raises the revision, so that the other client gets a later position.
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
        let mut state = SystemState::new(Rules::default());
        for session in 1..=4 {
            state.open(session);
        }
        state.prepare(|store| async move {
            let other = LockSpec { name: "y".into(), ..exclusive(NAME) };
            for (session, locks) in [(1, vec![other.clone()]), (2, vec![exclusive(NAME), other.clone()])] {
                let request = LockRequest { locks, owner: owner(session, "o"), ..LockRequest::default() };
                lock::acquire(&store, request, true).await.unwrap();
            }
        });
        for session in [3, 4] {
            state.add_client(true, move |store| acquire_and_release(store, session, exclusive(NAME)));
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

        let is_queued = |state: &SystemState, session| {
            LockSnapshot::of(state.store.keys(), NAME)
                .waiters
                .iter()
                .any(|(owner, _)| owner.session == session)
        };
        let is_holder = |state: &SystemState, session| {
            LockSnapshot::of(state.store.keys(), NAME)
                .holders
                .iter()
                .any(|(owner, ..)| owner.session == session)
        };
        let queued_first = is_queued(&state, SessionId(3)) && !is_holder(&state, SessionId(4));
        while state.step(late) {
            let skipped = queued_first && is_queued(&state, SessionId(3)) && is_holder(&state, SessionId(4));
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
