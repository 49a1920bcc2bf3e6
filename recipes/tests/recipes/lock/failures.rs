//! Failures that other lock services have had. They are listed in
//! recipes/tests/known-failures.md.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use prost::Message;
use tenure_proto::tenure::v1::LockRecord;
use tenure_recipes::lock::{self, Acquired, Waited};
use tenure_recipes::{Error, Failure, Primitives, Refusal};
use tenure_state::solo::{Settings, Solo};

use super::fixture::{Fixture, exclusive, owner, permits, request, shared};
use crate::support::Fault;

#[test]
fn cancelled_acquire_does_not_retry_but_finds_its_lost_result() {
    for (fault, is_granted) in [(Fault::RequestLost, false), (Fault::ReplyLost, true)] {
        let fixture = Fixture::with_sessions(&[1]);
        // The first transaction only reads.
        fixture.store.on_txn(1, fault);
        let result = fixture.run(|store| async move {
            let request = request(1, "a", &[shared("x")]).checked().unwrap();
            let (queue, is_cancelled) = (true, AtomicBool::new(true));
            lock::acquire_checked(&store, &request, queue, &is_cancelled).await
        });

        assert_eq!(matches!(result, Ok(Acquired::Granted { .. })), is_granted, "{result:?}");
        assert_eq!(fixture.is_clean(), !is_granted);
    }
}

#[test]
fn wrongly_expected_record_neither_miscounts_nor_exceeds_the_capacity() {
    let permit = [permits("x", 1, 4)];
    for expected in 1..=4 {
        let fixture = Fixture::with_sessions(&[1]);
        let tokens = ["a", "b", "c"].map(|id| fixture.hold(request(1, id, &permit)).token);
        let record = fixture.snapshot("x").record.unwrap();
        let value = LockRecord { holders: expected, permits_used: expected, ..record }.encode_to_vec();

        fixture.store.expect_value(value.clone());
        fixture.hold(request(1, "d", &permit));
        assert_matches!(fixture.try_acquire(request(1, "e", &permit)), Ok(Acquired::Busy { .. }));

        fixture.store.expect_value(value);
        assert!(fixture.release("x", tokens[0]));
        let snapshot = fixture.snapshot("x");
        snapshot.check("x", true);
        assert_eq!(snapshot.record.unwrap().permits_used, 3);
    }
}

#[test]
fn repeated_release_keeps_later_grant() {
    let fixture = Fixture::with_sessions(&[1]);
    let first = fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.store.on_txn(0, Fault::ReplyLost);
    assert!(fixture.release("x", first.token), "the release recovers its lost outcome");

    let second = fixture.hold(request(1, "a", &[exclusive("x")]));
    assert!(second.token > first.token);
    assert!(!fixture.release("x", first.token));
    assert_eq!(fixture.snapshot("x").holders[0].2, second.token);
}

#[test]
fn retried_acquire_creates_exactly_one_entry() {
    for fault in [Fault::ReplyLost, Fault::RequestLost] {
        for held in [false, true] {
            for step in 0..6 {
                let fixture = Fixture::with_sessions(&[1, 2]);
                if held {
                    fixture.hold(request(1, "a", &[exclusive("x")]));
                }

                fixture.store.on_txn(step, fault);
                let first = fixture.acquire(request(2, "b", &[exclusive("x")]));
                fixture.store.clear_faults();
                let retry = fixture.acquire(request(2, "b", &[exclusive("x")])).unwrap();

                match (&retry, held) {
                    (Acquired::Granted { .. }, false) | (Acquired::Queued(_), true) => {}
                    other => panic!("{fault:?} at {step}: {other:?}"),
                }
                if let Ok(Acquired::Queued(ticket)) = first {
                    assert_matches!(retry, Acquired::Queued(retry) if retry.number == ticket.number);
                }
                let snapshot = fixture.snapshot("x");
                snapshot.check("x", true);
                assert_eq!(snapshot.waiters.len(), usize::from(held));

                assert!(fixture.leave("x", 2, "b"));
                let snapshot = fixture.snapshot("x");
                snapshot.check("x", true);
                assert_eq!((snapshot.waiters.len(), snapshot.holders.len()), (0, usize::from(held)));
            }
        }
    }
}

#[test]
fn expiry_anywhere_in_queue_preserves_exclusion() {
    // Two readers hold the lock; a writer, a reader and a writer wait. The session of any one of
    // them ends.
    for expired in 1..=5 {
        let mut fixture = Fixture::with_sessions(&[1, 2, 3, 4, 5]);
        fixture.start_reconciler();
        for session in [1, 2] {
            fixture.hold(request(session, "r", &[shared("x")]));
        }
        let specs = [exclusive("x"), shared("x"), exclusive("x")];
        let waiters: Vec<_> =
            (3..).zip(specs).map(|(session, spec)| fixture.start(request(session, "w", &[spec]))).collect();
        fixture.tasks.settle();

        fixture.store.expire(expired);
        fixture.tasks.settle();
        fixture.snapshot("x").check("x", true);

        for holder in [1, 2] {
            fixture.leave("x", holder, "r");
            fixture.tasks.settle();
            fixture.snapshot("x").check("x", true);
        }

        // The first live waiter is granted the lock. An expired waiter has returned as well.
        let finished = waiters.iter().filter(|waiter| waiter.is_done()).count();
        let expected = if expired > 2 { 2 } else { 1 };
        assert_eq!(finished, expected, "session {expired} expired");
    }
}

#[test]
fn lock_freed_between_read_and_enqueue_is_granted() {
    // The holder's session ends between the waiter's read and its transaction. Each transaction of
    // the waiter is tried.
    for step in 0..4 {
        let mut fixture = Fixture::with_sessions(&[1, 2]);
        fixture.start_reconciler();
        fixture.hold(request(1, "a", &[exclusive("x")]));

        fixture.store.on_txn(step, Fault::Expires(1));
        let waiter = fixture.start(request(2, "b", &[exclusive("x")]));
        fixture.tasks.settle();
        fixture.store.expire(1);
        fixture.tasks.settle();

        assert_eq!(waiter.done().len(), 1, "{step}");
        fixture.snapshot("x").check("x", true);
    }
}

#[test]
fn spurious_wakeup_grants_nothing() {
    let mut fixture = Fixture::with_sessions(&[1]);
    fixture.hold(request(1, "a", &[exclusive("x")]));
    let ticket = fixture.queue(request(1, "b", &[exclusive("x")]));
    let waiter = fixture.wait(&ticket);
    fixture.tasks.settle();

    // Compaction cancels the watch. The waiter reads the state again and continues to wait.
    for _ in 0..3 {
        let revision = fixture.store.revision();
        fixture.store.compact(revision);
        fixture.hold(request(1, "other", &[exclusive("y")]));
        fixture.leave("y", 1, "other");
        fixture.reconcile("x");
        fixture.tasks.settle();
        assert!(!waiter.is_done());
    }

    fixture.leave("x", 1, "a");
    fixture.tasks.settle();
    assert_matches!(waiter.done().unwrap(), Waited::Granted { .. });
}

#[test]
fn tokens_increase_across_restart() {
    let fixture = Fixture::with_sessions(&[1]);
    let before = fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.store.with(|solo| *solo = Solo::restore(Settings::default(), solo.memory().clone(), solo.now()));
    assert!(fixture.release("x", before.token));
    assert!(fixture.hold(request(1, "a", &[exclusive("x")])).token > before.token);
}

#[test]
fn holder_survives_leader_change() {
    let mut fixture = Fixture::with_sessions(&[1]);
    fixture.start_reconciler();
    let grant = fixture.hold(request(1, "a", &[exclusive("x")]));

    for _ in 0..20 {
        fixture.store.advance(5_000);
        fixture.store.change_leader();
        fixture.run(|store| async move { assert!(store.keep_alive(1).await.unwrap().is_some()) });
        fixture.tasks.settle();
    }

    assert_eq!(fixture.snapshot("x").holders[0].2, grant.token);
}

#[test]
fn failed_acquire_leaks_no_keys() {
    for fault in [Fault::Refused, Fault::RequestLost, Fault::Expires(2), Fault::ExpiresAfter(2)] {
        for step in 0..5 {
            let mut fixture = Fixture::with_sessions(&[1, 2]);
            fixture.start_reconciler();
            fixture.hold(request(1, "a", &[exclusive("x")]));

            fixture.store.on_txn(step, fault);
            let acquired = fixture.acquire(request(2, "b", &[exclusive("x")]));
            fixture.store.clear_faults();
            fixture.tasks.settle();

            let refused = matches!(acquired, Err(Error::Failed(Failure::Unavailable(_))));
            assert!(!refused || fault == Fault::Refused);
            let snapshot = fixture.snapshot("x");
            snapshot.check("x", true);
            if acquired.is_err() {
                assert!(snapshot.waiters.is_empty(), "{fault:?} at {step}");
            }

            fixture.leave("x", 2, "b");
            assert!(fixture.leave("x", 1, "a"));
            fixture.tasks.settle();
            assert!(fixture.is_clean(), "{fault:?} at {step}");
        }
    }
}

#[test]
fn overlapping_lock_sets_do_not_deadlock() {
    let names = ["a", "b", "c", "d"];
    let sets: Vec<Vec<&str>> = (1..16)
        .map(|set| {
            names.iter().enumerate().filter(|(bit, _)| set >> bit & 1 == 1).map(|(_, name)| *name).collect()
        })
        .collect();

    let mut fixture = Fixture::with_sessions(&[1]);
    fixture.start_reconciler();
    let mut waiting = BTreeMap::new();
    for (number, set) in sets.iter().chain(sets.iter().rev()).enumerate() {
        let mut locks: Vec<_> = set.iter().map(|name| exclusive(name)).collect();
        if number % 2 == 0 {
            locks.reverse();
        }
        let id = format!("o{number}");
        waiting.insert(number, fixture.start(request(1, &id, &locks)));
        fixture.tasks.settle();
    }

    let mut order = Vec::new();
    while !waiting.is_empty() {
        let held: Vec<usize> = waiting.iter().filter(|(_, task)| task.is_done()).map(|(n, _)| *n).collect();
        assert!(!held.is_empty(), "{} clients are deadlocked", waiting.len());
        for number in held {
            order.push(number);
            for grant in waiting.remove(&number).unwrap().done() {
                assert!(fixture.release(&grant.name, grant.token));
                fixture.tasks.settle();
                for name in names {
                    fixture.snapshot(name).check(name, false);
                }
            }
        }
    }

    assert_eq!(order.len(), 30);
    assert!(fixture.is_clean());
}

#[test]
fn mass_expiry_of_holders_frees_all_permits() {
    let mut fixture = Fixture::with_sessions(&[1, 2]);
    fixture.start_reconciler();
    for number in 0..80 {
        fixture.hold(request(1, &format!("p{number}"), &[permits("x", 1, 80)]));
    }
    let all = fixture.start(request(2, "all", &[permits("x", 80, 80)]));
    fixture.tasks.settle();

    fixture.store.expire(1);
    fixture.tasks.settle();

    assert_eq!(all.done().len(), 1);
    let snapshot = fixture.snapshot("x");
    snapshot.check("x", true);
    assert!(snapshot.marks.len() == 1 && snapshot.marks.contains(&owner(2, "all")));
}

#[test]
fn abandon_removes_waiter_but_keeps_grant() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.hold(request(1, "a", &[exclusive("x")]));
    let ticket = fixture.queue(request(2, "b", &[exclusive("x")]));
    let abandon = |ticket: lock::QueuePlace| {
        fixture.run(|store| async move { lock::abandon(&store, &ticket, 0).await.unwrap() })
    };

    assert_matches!(abandon(ticket), Waited::Gone { .. });
    assert!(fixture.snapshot("x").waiters.is_empty());

    let ticket = fixture.queue(request(2, "b", &[exclusive("x")]));
    fixture.leave("x", 1, "a");
    assert_matches!(
        abandon(ticket),
        Waited::Granted { .. },
        "another call may already have returned the grant"
    );
    assert_eq!(fixture.snapshot("x").holder_ids(), ["b"]);
}

#[test]
fn leaving_queue_aborts_pending_acquire() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.hold(request(1, "o", &[exclusive("x")]));
    let ticket = fixture.queue(request(2, "o", &[exclusive("x")]));

    assert!(fixture.leave("x", 2, "o"));
    let waited = fixture.run(|store| async move { lock::wait(&store, &ticket).await });
    assert_eq!(waited, Err(Refusal::acquisition_ended().into()));
}
