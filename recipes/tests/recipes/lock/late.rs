//! Requests and losses that arrive after the lock has changed.

use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::{LockMode, LockPolicy};
use tenure_recipes::lock::{self, AcquireState, Converted, LockRequest};
use tenure_recipes::{Error, Reason, Refusal};

use super::fixture::{Fixture, exclusive, owner, permits, request, root, shared};

fn convert(fixture: &Fixture, session: i64, token: i64, mode: LockMode) -> Converted {
    let owner = owner(session, "o");
    fixture.run(|store| async move {
        lock::convert(&store, &root(), "x", token, mode, Some(&owner), 0).await.unwrap()
    })
}

fn reader(session: i64, delay_s: i64) -> LockRequest {
    LockRequest { delay_s: Some(delay_s), ..request(session, "o", &[shared("x")]) }
}

#[test]
fn pre_upgrade_token_is_accepted_only_to_retry_the_upgrade() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    let token = fixture.hold(reader(1, 0)).token;
    let upgraded = convert(&fixture, 1, token, LockMode::Exclusive);

    assert!(matches!(convert(&fixture, 1, token, LockMode::Shared), Converted::NotCurrent { .. }));
    assert!(matches!(convert(&fixture, 2, token, LockMode::Exclusive), Converted::NotCurrent { .. }));
    assert_eq!(convert(&fixture, 1, token, LockMode::Exclusive), upgraded);
}

#[test]
fn longest_lock_delay_applies_and_blocks_upgrades() {
    let fixture = Fixture::with_sessions(&[1, 2, 3]);
    let token = fixture.hold(reader(3, 0)).token;
    fixture.hold(reader(1, 60));
    fixture.hold(reader(2, 2));
    for session in [1, 2] {
        fixture.store.expire(session);
        fixture.reconcile("x");
    }

    fixture.store.advance(5_000);
    fixture.reconcile("x");
    assert!(fixture.snapshot("x").delayed);
    assert!(matches!(convert(&fixture, 3, token, LockMode::Exclusive), Converted::Busy { .. }));
}

#[test]
fn reduced_capacity_rejects_oversized_waiter() {
    let fixture = Fixture::with_sessions(&[1, 2, 3]);
    let large = LockRequest { acquisition_id: 1, ..request(2, "large", &[permits("x", 3, 0)]) };
    fixture.hold(request(1, "first", &[permits("x", 1, 3)]));
    fixture.queue(large.clone());
    fixture.queue(request(3, "small", &[permits("x", 1, 0)]));

    let policy = LockPolicy { capacity: 2, ..LockPolicy::default() };
    fixture.run(|store| async move { lock::set_policy(&store, &root(), "x", &policy).await.unwrap() });
    assert_eq!(fixture.snapshot("x").holder_ids(), ["first", "small"]);
    assert!(
        matches!(fixture.acquire(large), Err(Error::Refused(refusal)) if refusal.reason == Reason::CapacityMismatch)
    );
}

#[test]
fn leaving_queue_aborts_pending_acquire() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.hold(request(1, "o", &[exclusive("x")]));
    let ticket = fixture.queue(request(2, "o", &[exclusive("x")]));

    assert!(fixture.leave("x", 2, "o"));
    let waited = fixture.run(|store| async move { lock::wait_unless_left(&store, &root(), &ticket).await });
    assert_eq!(waited, Err(Refusal::acquisition_ended().into()));
}

#[test]
fn follow_reports_release_request_made_before_it_started() {
    let fixture = Fixture::with_sessions(&[1]);
    let token = fixture.hold(request(1, "o", &[exclusive("x")])).token;

    fixture.run(|store| async move {
        let request = ReleaseRequested { reason: "deploy".into(), by: String::new() };
        assert!(lock::request_release(&store, &root(), "x", token, None, &request).await.unwrap());

        let mut progress = lock::follow(&store, &root(), "x", &owner(1, "o")).unwrap();
        assert!(matches!(progress.next().await, Ok(Some((AcquireState::Granted(_), _)))));
        assert_eq!(progress.next().await.unwrap().unwrap().0, AcquireState::ReleaseRequested(request));
    });
}
