//! One test per rule of the holder protocol. Session 1 holds, session 2 waits.

use tenure_proto::tenure::v1::acquisition::State;
use tenure_proto::tenure::v1::campaign_event::Event;
use tenure_proto::tenure::v1::{
    Acquisition, ElectionPolicy, ElectionPolicyRequest, LockPolicy, TransferRequest,
};
use tenure_recipes::tracking::revocation;
use tenure_recipes::{Primitives, Reason};

use super::*;
use crate::lock::fixture::Fixture;
use crate::support::Fault;

/// Returns a store with a holder and a waiter, and the holder's token.
fn contended(kind: Kind, delay_s: i64) -> (Fixture, i64) {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.run(|store| async move {
        lock::set_policy(&store, &root(), NAME, &LockPolicy { delay_s, ..Default::default() }).await.unwrap();
        let set = Some(ElectionPolicy { lock_delay_s: delay_s, ..Default::default() });
        Elections::new(store, root())
            .policy(&ElectionPolicyRequest { name: NAME.into(), set })
            .await
            .unwrap();
    });

    let token = fixture.run(|store| kind.acquire(store, 1, 1)).unwrap().unwrap();
    assert_eq!(fixture.run(|store| kind.acquire(store, 2, 1)), Ok(None));
    (fixture, token)
}

fn report(fixture: &Fixture, session: i64) -> Vec<Acquisition> {
    let report = fixture.run(|store| async move { acquisitions::report(&store, &root(), session).await });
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

/// Runs `check` for each kind, with a function that revokes the grant and with one that kills its
/// session. That function takes `skip_delay`.
fn each_revocation(delay_s: i64, check: impl Fn(&Fixture, &dyn Fn(bool))) {
    for kind in KINDS {
        let (fixture, token) = contended(kind, delay_s);
        check(&fixture, &|skip| fixture.run(|store| kind.revoke(store, token, skip)).unwrap());

        let (fixture, _) = contended(kind, delay_s);
        check(&fixture, &|skip| fixture.run(|store| kill(store, 100, 1, skip)).unwrap());
    }
}

#[test]
fn successor_waits_for_a_revoked_holder_without_an_acquisition_id() {
    for (kind, is_killed, acknowledges) in
        KINDS.into_iter().flat_map(|kind| (0..4).map(move |case| (kind, case < 2, case % 2 == 0)))
    {
        let fixture = Fixture::with_sessions(&[1, 2]);
        let is_untold = || {
            fixture.run(|store| async move { revocation::is_untold(&store, &root(), 1, true).await }).unwrap()
        };
        let token = fixture.run(|store| kind.acquire(store, 1, 0)).unwrap().unwrap();
        assert_eq!(fixture.run(|store| kind.acquire(store, 2, 1)), Ok(None));
        assert!(!is_untold());

        if is_killed {
            fixture.run(|store| kill(store, 100, 1, false)).unwrap();
        } else {
            fixture.run(|store| kind.revoke(store, token, false)).unwrap();
        }
        fixture.run(|store| kind.release(store, token + 1)).unwrap();
        assert_eq!(waiter_after(&fixture, 2), State::Waiting, "{kind:?}");
        assert!(is_untold());

        if acknowledges {
            fixture.run(|store| kind.release(store, token)).unwrap();
        }
        assert_eq!(waiter_after(&fixture, if acknowledges { 0 } else { 70 }), State::Granted, "{kind:?}");
        // A session that has outlasted the wait must still learn that its grant is gone.
        assert_eq!(is_untold(), !is_killed && !acknowledges, "{kind:?}");
    }
}

#[test]
fn renewal_without_a_report_cannot_tell_of_a_revocation_until_it_is_acknowledged() {
    for (kind, wait_s) in KINDS.into_iter().flat_map(|kind| [(kind, 0), (kind, 70)]) {
        let fixture = Fixture::with_sessions(&[1, 2]);
        let is_untold = |has_report| {
            let read = |store| async move { revocation::is_untold(&store, &root(), 1, has_report).await };
            fixture.run(read).unwrap()
        };
        let token = fixture.run(|store| kind.acquire(store, 1, 1)).unwrap().unwrap();
        assert_eq!(fixture.run(|store| kind.acquire(store, 2, 1)), Ok(None));
        fixture.run(|store| kind.revoke(store, token, false)).unwrap();

        // The session outlasts the longer wait, and with it the record of the revocation.
        let expected = if wait_s == 0 { State::Waiting } else { State::Granted };
        assert_eq!(waiter_after(&fixture, wait_s), expected, "{kind:?}");
        fixture.run(|store| end(store, 1, 2)).unwrap();
        assert_eq!([true, false].map(is_untold), [false, true], "{kind:?}");

        fixture.run(|store| end(store, 1, 1)).unwrap();
        assert_eq!([true, false].map(is_untold), [false, false], "{kind:?}");
    }
}

#[test]
fn successor_starts_when_the_revoked_holder_acknowledges() {
    each_revocation(0, |fixture, revoke| {
        revoke(false);
        assert_eq!(waiter_after(fixture, 2), State::Waiting);

        fixture.run(|store| end(store, 1, 1)).unwrap();
        assert_eq!(waiter_after(fixture, 0), State::Granted);
        assert_eq!(fixture.store.keys(b"/_tenure/revoked/"), []);
    });
}

#[test]
fn successor_of_unresponsive_holder_waits_for_ttl() {
    each_revocation(0, |fixture, revoke| {
        fixture.store.advance(3_500);
        revoke(false);
        assert_eq!(waiter_after(fixture, 6), State::Waiting);
        assert_eq!(waiter_after(fixture, 2), State::Granted);
    });
}

#[test]
fn lock_delay_starts_when_revocation_is_acknowledged() {
    each_revocation(5, |fixture, revoke| {
        revoke(false);
        assert_eq!(waiter_after(fixture, 7), State::Waiting);

        fixture.run(|store| end(store, 1, 1)).unwrap();
        assert_eq!(waiter_after(fixture, 4), State::Waiting);
        assert_eq!(waiter_after(fixture, 2), State::Granted);
    });
}

#[test]
fn skip_delay_grants_successor_immediately() {
    for calls in [&[true][..], &[false, true]] {
        each_revocation(5, |fixture, revoke| {
            for &skip_delay in calls {
                revoke(skip_delay);
            }
            assert_eq!(waiter_after(fixture, 0), State::Granted);
        });
    }
}

#[test]
fn forced_transfer_waits_for_the_deposed_leader() {
    let (fixture, _) = contended(Kind::Election, 0);
    let request = TransferRequest {
        name: NAME.into(),
        transfer_id: "t".into(),
        to_candidate_id: "c2".into(),
        deadline_s: 2,
        force: true,
        ..Default::default()
    };
    fixture
        .run(|store| async move { Elections::new(store, root()).transfer(&request).await.map(drop) })
        .unwrap();
    assert_eq!(report(&fixture, 1)[0].handover.as_ref().unwrap().to_candidate_id, "c2");

    assert_eq!(waiter_after(&fixture, 11), State::Waiting);
    assert_eq!(report(&fixture, 1)[0].state(), State::Revoked);
    assert_eq!(waiter_after(&fixture, 2), State::Granted);
}

#[test]
fn interrupted_revocation_blocks_successor_until_timer_expires() {
    let (fixture, token) = contended(Kind::Mutex, 0);
    // The transactions find the holder, revoke the grant, and start the timer.
    fixture.store.on_txn(2, Fault::Refused);
    fixture.run(|store| Kind::Mutex.revoke(store, token, false)).unwrap_err();
    assert_eq!(waiter_after(&fixture, 20), State::Waiting);

    fixture.run(|store| async move { revocation::start_timers(&store, &root(), 1).await }).unwrap();
    assert_eq!(waiter_after(&fixture, 11), State::Granted);
}

#[test]
fn streams_announce_the_revocation_and_the_successors_grant() {
    for kind in KINDS {
        let (mut fixture, token) = contended(kind, 0);
        let [holder, waiter] = [1, 2].map(|session| {
            let mut reports = acquisitions::follow(&fixture.store, &root(), session);
            fixture.tasks.start(async move {
                reports.read().await.unwrap();
                reports.changed().await.unwrap();
                reports.read().await.unwrap().unwrap().acquisitions.remove(0)
            })
        });
        fixture.tasks.settle();

        fixture.run(|store| kind.revoke(store, token, false)).unwrap();
        fixture.tasks.settle();
        assert_eq!(holder.done().revocation.unwrap().reason, "stuck");

        fixture.run(|store| end(store, 1, 1)).unwrap();
        fixture.tasks.settle();
        let granted = waiter.done();
        assert_eq!(granted.state(), State::Granted);
        assert_eq!(granted.epoch, if matches!(kind, Kind::Election) { 2 } else { 0 });

        let compare = Vec::from_iter(granted.guard.unwrap().compare);
        let guarded = tenure_proto::etcdserverpb::TxnRequest { compare, ..Default::default() };
        assert!(fixture.run(|store| async move { store.txn(guarded).await }).unwrap().succeeded);
    }
}

#[test]
fn retry_of_ended_acquisition_is_rejected() {
    for kind in KINDS {
        let (fixture, token) = contended(kind, 0);
        assert_eq!(fixture.run(|store| kind.acquire(store, 1, 1)), Ok(Some(token)));

        // A waiter, a request that has not arrived yet, and a revoked grant.
        fixture.run(|store| end(store, 2, 1)).unwrap();
        fixture.run(|store| end(store, 2, 2)).unwrap();
        fixture.run(|store| kind.revoke(store, token, true)).unwrap();
        for (session, id) in [(2, 1), (2, 2), (1, 1)] {
            assert_eq!(refusal(&fixture, kind, session, id), Reason::AcquisitionEnded);
        }

        // Late requests leave a later acquisition of the same identity alone.
        fixture.run(|store| kind.acquire(store, 2, 3)).unwrap().unwrap();
        fixture.run(|store| end(store, 2, 1)).unwrap();
        assert_eq!(refusal(&fixture, kind, 2, 1), Reason::AcquisitionEnded);
        assert_eq!(waiter_after(&fixture, 0), State::Granted);
        assert_eq!(fixture.store.keys(b"/_tenure/slot/").len(), 2);
    }
}

#[test]
fn conflicting_or_invalid_acquisition_id_is_rejected() {
    for kind in KINDS {
        let (fixture, _) = contended(kind, 0);
        for session in [1, 2] {
            assert_eq!(refusal(&fixture, kind, session, 1 << 40 | 1), Reason::IdentityConflict);
        }
        for id in [-1, 1 << 60] {
            assert_eq!(refusal(&fixture, kind, 1, id), Reason::IdInvalid);
        }
    }
}

#[test]
fn loss_of_one_lock_revokes_the_whole_acquisition() {
    let fixture = Fixture::with_sessions(&[1]);
    let both = LockRequest { acquisition_id: 1, ..request(1, "o", &[exclusive("a"), exclusive("b")]) };
    let token = fixture.hold(both).token;
    assert_eq!(report(&fixture, 1)[0].state(), State::Granted);

    assert!(fixture.release("a", token));
    assert_eq!(report(&fixture, 1)[0].state(), State::Revoked);

    fixture.run(|store| end(store, 1, 1)).unwrap();
    assert!(fixture.is_clean());
}

#[test]
fn untracked_leader_learns_on_reconnect_that_it_was_deposed() {
    let fixture = Fixture::with_sessions(&[1]);
    let first_event = || {
        fixture.run(|store| async move {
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

    fixture.run(|store| Kind::Election.revoke(store, elected.token, false)).unwrap();
    assert!(matches!(first_event(), Event::Ended(ended) if ended.note == "stuck"));
    fixture.run(|store| Kind::Election.release(store, elected.token)).unwrap();
    assert!(matches!(first_event(), Event::Elected(elected) if elected.epoch == 2));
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
    fixture.run(|store| async move { acquisitions::end(&store, &root(), 2, &ids, 0).await }).unwrap();
    assert!(fixture.store.revision() - before <= 10);
    assert_eq!(fixture.snapshot("b").holder_ids(), ["last"]);
    for spec in &locks {
        fixture.snapshot(&spec.name).check(&spec.name, true);
    }
}

#[test]
fn revocation_invalidates_token_immediately() {
    each_revocation(0, |fixture, revoke| {
        let token = report(fixture, 1)[0].token;
        let holder_key_exists = || {
            let keys = [
                fixture.store.keys(b"/_tenure/lock/x/holder/"),
                fixture.store.keys(b"/_tenure/election/x/term/leader/"),
            ];
            keys.concat().iter().any(|kv| kv.create_revision == token)
        };
        assert!(holder_key_exists());

        revoke(false);
        assert!(!holder_key_exists());
    });
}

#[test]
fn releasing_revoked_grant_keeps_newer_request_queued() {
    let fixture = Fixture::with_sessions(&[1]);
    let token = fixture.run(|store| Kind::Mutex.acquire(store, 1, 1)).unwrap().unwrap();
    fixture.run(|store| Kind::Mutex.revoke(store, token, false)).unwrap();
    assert_eq!(fixture.run(|store| Kind::Mutex.acquire(store, 1, 2)), Ok(None));

    assert!(!fixture.release(NAME, token));
    assert_eq!(report(&fixture, 1)[1].state(), State::Waiting);
}
