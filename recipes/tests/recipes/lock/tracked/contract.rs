//! Rules of the holder protocol that need a fault, invalid ids or many waiters. The scripts tell the
//! others. Session 1 holds, session 2 waits.

use tenure_proto::tenure::v1::Acquisition;
use tenure_proto::tenure::v1::acquisition::State;
use tenure_recipes::tracking::revocation;
use tenure_recipes::{Primitives, Reason, SessionId};

use super::*;
use crate::lock::fixture::Fixture;
use crate::support::Fault;

/// Returns a store with a holder and a waiter, and the holder's token.
fn contended(kind: Kind) -> (Fixture, i64) {
    let fixture = Fixture::with_sessions(&[1, 2]);
    let token = fixture.run(|store| kind.acquire(store, 1, 1)).unwrap().unwrap();
    assert_eq!(fixture.run(|store| kind.acquire(store, 2, 1)), Ok(None));
    (fixture, token)
}

fn report(fixture: &Fixture, session: i64) -> Vec<Acquisition> {
    let report = fixture.run(|store| async move { acquisitions::report(&store, SessionId(session)).await });
    report.unwrap().unwrap().acquisitions
}

/// Lets time pass while both sessions are renewed. Returns the waiter's state afterwards.
fn waiter_after(fixture: &Fixture, seconds: u64) -> State {
    for _ in 0..seconds {
        fixture.store.advance(1_000);
        fixture.run(|store| async move { store.keep_alive_all(&[1, 2]).await.unwrap() });
        fixture.run(reconcile).unwrap();
    }
    report(fixture, 2)[0].state()
}

fn refusal(fixture: &Fixture, kind: Kind, session: i64, id: i64) -> Reason {
    match fixture.run(|store| kind.acquire(store, session, id)) {
        Err(Error::Refused(refusal)) => refusal.reason,
        other => panic!("{kind:?} was not refused: {other:?}"),
    }
}

#[test]
fn interrupted_revocation_blocks_successor_until_timer_expires() {
    let (fixture, token) = contended(Kind::Mutex);
    // The transactions find the holder, revoke the grant, and start the timer.
    fixture.store.on_txn(2, Fault::Refused);
    fixture.run(|store| Kind::Mutex.revoke(store, token, false)).unwrap_err();
    assert_eq!(waiter_after(&fixture, 20), State::Waiting);

    fixture.run(|store| async move { revocation::start_timers(&store, SessionId(1)).await }).unwrap();
    assert_eq!(waiter_after(&fixture, 11), State::Granted);
}

#[test]
fn conflicting_or_invalid_acquisition_id_is_rejected() {
    for kind in KINDS {
        let (fixture, _) = contended(kind);
        for session in [1, 2] {
            assert_eq!(refusal(&fixture, kind, session, 1 << 40 | 1), Reason::IdentityConflict);
        }
        for id in [-1, 1 << 60] {
            assert_eq!(refusal(&fixture, kind, 1, id), Reason::IdInvalid);
        }
    }
}

#[test]
fn many_waiters_are_removed_in_few_revisions() {
    let fixture = Fixture::with_sessions(&[1, 2, 3]);
    let locks = ["a", "b", "c", "d", "e", "f", "g", "h"].map(exclusive);
    fixture.hold(request(1, "holder", &locks[..1]));
    let ids: Vec<i64> = (1..=100).collect();
    for id in &ids {
        fixture.queue(LockRequest { acquisition_id: *id, ..request(2, &id.to_string(), &locks) });
    }
    fixture.queue(request(3, "last", &locks[1..2]));

    let before = fixture.store.revision();
    fixture.run(|store| async move { acquisitions::end(&store, SessionId(2), &ids, 0).await }).unwrap();
    assert!(fixture.store.revision() - before <= 10);
    assert_eq!(fixture.snapshot("b").holder_ids(), ["last"]);
    for spec in &locks {
        fixture.snapshot(&spec.name).check(&spec.name, true);
    }
}
