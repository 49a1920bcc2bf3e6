//! Requests and losses that arrive after the lock has changed.

use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::{LockMode, LockPolicy};
use tenure_recipes::lock::{self, AcquireState, Converted, LockRequest};
use tenure_recipes::{Error, Reason, Refusal};

use super::ground::{Ground, exclusive, owner, permits, request, root, shared};

fn convert(ground: &Ground, session: i64, token: i64, mode: LockMode) -> Converted {
    let owner = owner(session, "o");
    ground.run(|store| async move {
        lock::convert(&store, &root(), "x", token, mode, Some(&owner), 0).await.unwrap()
    })
}

fn reader(session: i64, delay_s: i64) -> LockRequest {
    LockRequest { delay_s: Some(delay_s), ..request(session, "o", &[shared("x")]) }
}

#[test]
fn former_token_only_repeats_its_owners_upgrade() {
    let ground = Ground::with_sessions(&[1, 2]);
    let token = ground.hold(reader(1, 0)).token;
    let upgraded = convert(&ground, 1, token, LockMode::Exclusive);

    assert!(matches!(convert(&ground, 1, token, LockMode::Shared), Converted::NotCurrent { .. }));
    assert!(matches!(convert(&ground, 2, token, LockMode::Exclusive), Converted::NotCurrent { .. }));
    assert_eq!(convert(&ground, 1, token, LockMode::Exclusive), upgraded);
}

#[test]
fn lock_delay_survives_a_shorter_one_and_refuses_upgrades() {
    let ground = Ground::with_sessions(&[1, 2, 3]);
    let token = ground.hold(reader(3, 0)).token;
    ground.hold(reader(1, 60));
    ground.hold(reader(2, 2));
    for session in [1, 2] {
        ground.store.expire(session);
        ground.help("x");
    }

    ground.store.advance(5_000);
    ground.help("x");
    assert!(ground.picture("x").delayed);
    assert!(matches!(convert(&ground, 3, token, LockMode::Exclusive), Converted::Busy { .. }));
}

#[test]
fn reduced_capacity_refuses_a_waiter_that_wants_more() {
    let ground = Ground::with_sessions(&[1, 2, 3]);
    let large = LockRequest { acquisition_id: 1, ..request(2, "large", &[permits("x", 3, 0)]) };
    ground.hold(request(1, "first", &[permits("x", 1, 3)]));
    ground.queue(large.clone());
    ground.queue(request(3, "small", &[permits("x", 1, 0)]));

    let policy = LockPolicy { capacity: 2, ..LockPolicy::default() };
    ground.run(|store| async move { lock::set_policy(&store, &root(), "x", &policy).await.unwrap() });
    assert_eq!(ground.picture("x").holder_ids(), ["first", "small"]);
    assert!(
        matches!(ground.acquire(large), Err(Error::Refused(refusal)) if refusal.reason == Reason::CapacityMismatch)
    );
}

#[test]
fn leave_ends_a_call_that_still_waits() {
    let ground = Ground::with_sessions(&[1, 2]);
    ground.hold(request(1, "o", &[exclusive("x")]));
    let place = ground.queue(request(2, "o", &[exclusive("x")]));

    assert!(ground.leave("x", 2, "o"));
    let waited = ground.run(|store| async move { lock::wait_unless_left(&store, &root(), &place).await });
    assert_eq!(waited, Err(Refusal::acquisition_ended().into()));
}

#[test]
fn follow_repeats_a_pending_request_to_release() {
    let ground = Ground::with_sessions(&[1]);
    let token = ground.hold(request(1, "o", &[exclusive("x")])).token;

    ground.run(|store| async move {
        let request = ReleaseRequested { reason: "deploy".into(), by: String::new() };
        assert!(lock::request_release(&store, &root(), "x", token, None, &request).await.unwrap());

        let mut progress = lock::follow(&store, &root(), "x", &owner(1, "o")).unwrap();
        assert!(matches!(progress.next().await, Ok(Some((AcquireState::Granted(_), _)))));
        assert_eq!(progress.next().await.unwrap().unwrap().0, AcquireState::ReleaseRequested(request));
    });
}
