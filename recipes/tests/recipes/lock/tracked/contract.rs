//! One test per rule of the holder protocol. Session 1 holds, session 2 waits.

use tenure_proto::tenure::v1::acquisition::State;
use tenure_proto::tenure::v1::campaign_event::Event;
use tenure_proto::tenure::v1::{
    Acquisition, ElectionPolicy, ElectionPolicyRequest, LockPolicy, TransferRequest,
};
use tenure_recipes::tracking::revocation;
use tenure_recipes::{Primitives, Reason};

use super::*;
use crate::lock::ground::Ground;
use crate::support::Fault;

/// Returns a store with a holder and a waiter, and the holder's token.
fn contended(kind: Kind, delay_s: i64) -> (Ground, i64) {
    let ground = Ground::with_sessions(&[1, 2]);
    ground.run(|store| async move {
        lock::set_policy(&store, &root(), NAME, &LockPolicy { delay_s, ..Default::default() }).await.unwrap();
        let set = Some(ElectionPolicy { lock_delay_s: delay_s, ..Default::default() });
        Elections::new(store, root())
            .policy(&ElectionPolicyRequest { name: NAME.into(), set })
            .await
            .unwrap();
    });

    let token = ground.run(|store| kind.acquire(store, 1, 1)).unwrap().unwrap();
    assert_eq!(ground.run(|store| kind.acquire(store, 2, 1)), Ok(None));
    (ground, token)
}

fn report(ground: &Ground, session: i64) -> Vec<Acquisition> {
    let report = ground.run(|store| async move { acquisitions::report(&store, &root(), session).await });
    report.unwrap().unwrap().acquisitions
}

/// Lets time pass while both sessions are renewed. Returns the waiter's state afterwards.
fn waiter_after(ground: &Ground, seconds: u64) -> State {
    for _ in 0..seconds {
        ground.store.advance(1_000);
        ground.run(|store| async move { store.keep_alive_all(&[1, 2]).await.unwrap() });
        ground.run(reconcile).unwrap();
    }
    report(ground, 2)[0].state()
}

fn refusal(ground: &Ground, kind: Kind, session: i64, id: i64) -> Reason {
    match ground.run(|store| kind.acquire(store, session, id)) {
        Err(Error::Refused(refusal)) => refusal.reason,
        other => panic!("{kind:?} was not refused: {other:?}"),
    }
}

/// Runs `check` for each kind, with a function that revokes the grant and with one that kills its
/// session. That function takes `skip_delay`.
fn each_revocation(delay_s: i64, check: impl Fn(&Ground, &dyn Fn(bool))) {
    for kind in KINDS {
        let (ground, token) = contended(kind, delay_s);
        check(&ground, &|skip| ground.run(|store| kind.revoke(store, token, skip)).unwrap());

        let (ground, _) = contended(kind, delay_s);
        check(&ground, &|skip| ground.run(|store| kill(store, 100, 1, skip)).unwrap());
    }
}

#[test]
fn successor_starts_when_the_revoked_holder_acknowledges() {
    each_revocation(0, |ground, revoke| {
        revoke(false);
        assert_eq!(waiter_after(ground, 2), State::Waiting);

        ground.run(|store| end(store, 1, 1)).unwrap();
        assert_eq!(waiter_after(ground, 0), State::Granted);
        assert_eq!(ground.store.keys(b"/_tenure/revoked/"), []);
    });
}

#[test]
fn successor_of_a_silent_holder_waits_for_the_rest_of_the_ttl() {
    each_revocation(0, |ground, revoke| {
        ground.store.advance(3_500);
        revoke(false);
        assert_eq!(waiter_after(ground, 6), State::Waiting);
        assert_eq!(waiter_after(ground, 2), State::Granted);
    });
}

#[test]
fn lock_delay_starts_after_the_acknowledgement() {
    each_revocation(5, |ground, revoke| {
        revoke(false);
        assert_eq!(waiter_after(ground, 7), State::Waiting);

        ground.run(|store| end(store, 1, 1)).unwrap();
        assert_eq!(waiter_after(ground, 4), State::Waiting);
        assert_eq!(waiter_after(ground, 2), State::Granted);
    });
}

#[test]
fn skip_delay_starts_the_successor_at_once_also_in_a_second_call() {
    for calls in [&[true][..], &[false, true]] {
        each_revocation(5, |ground, revoke| {
            calls.iter().copied().for_each(revoke);
            assert_eq!(waiter_after(ground, 0), State::Granted);
        });
    }
}

#[test]
fn forced_transfer_waits_for_the_deposed_leader() {
    let (ground, _) = contended(Kind::Election, 0);
    let request = TransferRequest {
        name: NAME.into(),
        transfer_id: "t".into(),
        to_candidate_id: "c2".into(),
        deadline_s: 2,
        force: true,
        ..Default::default()
    };
    ground
        .run(|store| async move { Elections::new(store, root()).transfer(&request).await.map(drop) })
        .unwrap();
    assert_eq!(report(&ground, 1)[0].handover.as_ref().unwrap().to_candidate_id, "c2");

    assert_eq!(waiter_after(&ground, 11), State::Waiting);
    assert_eq!(report(&ground, 1)[0].state(), State::Revoked);
    assert_eq!(waiter_after(&ground, 2), State::Granted);
}

#[test]
fn revocation_whose_member_failed_blocks_until_its_timer_is_started() {
    let (ground, token) = contended(Kind::Mutex, 0);
    // The transactions find the holder, revoke the grant, and start the timer.
    ground.store.on_txn(2, Fault::Refused);
    ground.run(|store| Kind::Mutex.revoke(store, token, false)).unwrap_err();
    assert_eq!(waiter_after(&ground, 20), State::Waiting);

    ground.run(|store| async move { revocation::start_timers(&store, &root(), 1).await }).unwrap();
    assert_eq!(waiter_after(&ground, 11), State::Granted);
}

#[test]
fn streams_announce_the_revocation_and_the_successors_grant() {
    for kind in KINDS {
        let (mut ground, token) = contended(kind, 0);
        let [holder, waiter] = [1, 2].map(|session| {
            let mut reports = acquisitions::follow(&ground.store, &root(), session);
            ground.tasks.start(async move {
                reports.read().await.unwrap();
                reports.changed().await.unwrap();
                reports.read().await.unwrap().unwrap().acquisitions.remove(0)
            })
        });
        ground.tasks.settle();

        ground.run(|store| kind.revoke(store, token, false)).unwrap();
        ground.tasks.settle();
        assert_eq!(holder.done().revocation.unwrap().reason, "stuck");

        ground.run(|store| end(store, 1, 1)).unwrap();
        ground.tasks.settle();
        assert_eq!(waiter.done().state(), State::Granted);
    }
}

#[test]
fn ended_acquisitions_stay_ended() {
    for kind in KINDS {
        let (ground, token) = contended(kind, 0);
        assert_eq!(ground.run(|store| kind.acquire(store, 1, 1)), Ok(Some(token)));

        // A waiter, a request that has not arrived yet, and a revoked grant.
        ground.run(|store| end(store, 2, 1)).unwrap();
        ground.run(|store| end(store, 2, 2)).unwrap();
        ground.run(|store| kind.revoke(store, token, true)).unwrap();
        for (session, id) in [(2, 1), (2, 2), (1, 1)] {
            assert_eq!(refusal(&ground, kind, session, id), Reason::AcquisitionEnded);
        }

        // Late requests leave a later acquisition of the same identity alone.
        ground.run(|store| kind.acquire(store, 2, 3)).unwrap().unwrap();
        ground.run(|store| end(store, 2, 1)).unwrap();
        assert_eq!(refusal(&ground, kind, 2, 1), Reason::AcquisitionEnded);
        assert_eq!(waiter_after(&ground, 0), State::Granted);
        assert_eq!(ground.store.keys(b"/_tenure/slot/").len(), 2);
    }
}

#[test]
fn live_identity_refuses_a_second_id() {
    for kind in KINDS {
        let (ground, _) = contended(kind, 0);
        for session in [1, 2] {
            assert_eq!(refusal(&ground, kind, session, 1 << 40 | 1), Reason::IdentityConflict);
        }
        for id in [-1, 1 << 60] {
            assert_eq!(refusal(&ground, kind, 1, id), Reason::IdInvalid);
        }
    }
}

#[test]
fn loss_of_one_lock_revokes_the_whole_acquisition() {
    let ground = Ground::with_sessions(&[1]);
    let both = LockRequest { acquisition_id: 1, ..request(1, "o", &[exclusive("a"), exclusive("b")]) };
    let token = ground.hold(both).token;
    assert_eq!(report(&ground, 1)[0].state(), State::Granted);

    assert!(ground.release("a", token));
    assert_eq!(report(&ground, 1)[0].state(), State::Revoked);

    ground.run(|store| end(store, 1, 1)).unwrap();
    assert!(ground.is_clean());
}

#[test]
fn untracked_leader_learns_on_reconnect_that_it_was_deposed() {
    let ground = Ground::with_sessions(&[1]);
    let first_event = || {
        ground.run(|store| async move {
            let request = CampaignRequest {
                name: NAME.into(),
                session_id: 1,
                candidate_id: "a".into(),
                ..Default::default()
            };
            let mut campaign = Elections::new(store, root()).campaign(&request).await.unwrap();
            campaign.next().await.unwrap().unwrap().1
        })
    };
    let Event::Elected(elected) = first_event() else { panic!("not elected") };

    ground.run(|store| Kind::Election.revoke(store, elected.token, false)).unwrap();
    assert!(matches!(first_event(), Event::Ended(ended) if ended.note == "stuck"));
    assert!(matches!(first_event(), Event::Elected(elected) if elected.epoch == 2));
}

#[test]
fn many_waiters_are_removed_in_few_revisions() {
    let ground = Ground::with_sessions(&[1, 2, 3]);
    let locks = ["a", "b", "c", "d", "e", "f", "g", "h"].map(exclusive);
    ground.hold(request(1, "holder", &locks[..1]));
    let ids: Vec<i64> = (1..=100).collect();
    for id in &ids {
        ground.queue(LockRequest { acquisition_id: *id, ..request(2, &id.to_string(), &locks) });
    }
    ground.queue(request(3, "last", &locks[1..2]));

    let before = ground.store.revision();
    ground.run(|store| async move { acquisitions::end(&store, &root(), 2, &ids, 0).await }).unwrap();
    assert!(ground.store.revision() - before <= 10);
    assert_eq!(ground.picture("b").holder_ids(), ["last"]);
    locks.iter().for_each(|spec| ground.picture(&spec.name).check(&spec.name, true));
}

#[test]
fn token_is_invalid_from_the_revocation_on() {
    each_revocation(0, |ground, revoke| {
        let token = report(ground, 1)[0].token;
        let holder_key_exists = || {
            let keys = [
                ground.store.keys(b"/_tenure/lock/x/holder/"),
                ground.store.keys(b"/_tenure/election/x/term/leader/"),
            ];
            keys.concat().iter().any(|kv| kv.create_revision == token)
        };
        assert!(holder_key_exists());

        revoke(false);
        assert!(!holder_key_exists());
    });
}

#[test]
fn release_of_a_revoked_grant_ignores_its_owners_next_request() {
    let ground = Ground::with_sessions(&[1]);
    let token = ground.run(|store| Kind::Mutex.acquire(store, 1, 1)).unwrap().unwrap();
    ground.run(|store| Kind::Mutex.revoke(store, token, false)).unwrap();
    assert_eq!(ground.run(|store| Kind::Mutex.acquire(store, 1, 2)), Ok(None));

    assert!(!ground.release(NAME, token));
    assert_eq!(report(&ground, 1)[1].state(), State::Waiting);
}
