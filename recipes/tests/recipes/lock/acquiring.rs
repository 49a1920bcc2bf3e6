//! Results of each call when nothing fails.

use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::tenure::v1::{LockMode, LockPolicy};
use tenure_recipes::lock::{self, Acquired, BreakRequest, Converted, Waited};
use tenure_recipes::{Error, Primitives, Reason};

use super::fixture::{Fixture, exclusive, owner, permits, request, root, shared};

#[test]
fn uncontended_acquire_and_release_write_once_each() {
    let fixture = Fixture::with_sessions(&[1]);
    let before = fixture.store.calls();

    let grant = fixture.hold(request(1, "a", &[exclusive("x")]));
    let acquired = fixture.store.calls();
    assert_eq!(
        (acquired.txns - before.txns - 1, acquired.ranges - before.ranges),
        (1, 0),
        "one read of two keys, and one write"
    );
    assert_eq!(grant.token, fixture.store.revision());

    assert!(fixture.release("x", grant.token));
    let released = fixture.store.calls();
    assert_eq!((released.txns - acquired.txns, released.ranges - acquired.ranges), (1, 1));
    assert!(fixture.is_clean());
}

#[test]
fn release_grants_first_waiter_in_same_revision() {
    let mut fixture = Fixture::with_sessions(&[1, 2, 3]);
    let first = fixture.hold(request(1, "a", &[exclusive("x")]));
    let tickets: Vec<_> =
        [2, 3].map(|session| fixture.queue(request(session, "w", &[exclusive("x")]))).into();
    let waiters: Vec<_> = tickets.iter().map(|ticket| fixture.wait(ticket)).collect();
    fixture.tasks.settle();
    fixture.snapshot("x").check("x", true);

    assert!(fixture.release("x", first.token));
    let revision = fixture.store.revision();
    fixture.tasks.settle();

    match waiters[0].done().unwrap() {
        Waited::Granted { grants, .. } => {
            assert_eq!(grants[0].token, revision, "release and grant share a revision")
        }
        other => panic!("{other:?}"),
    }
    assert!(!waiters[1].is_done());
    let snapshot = fixture.snapshot("x");
    snapshot.check("x", true);
    assert_eq!((snapshot.holders[0].0.session, snapshot.waiters.len()), (2, 1));
    assert!(!fixture.release("x", first.token), "that grant has ended");
}

/// No reconciler runs here. The next client that asks for the lock must notice that its holder's
/// session has ended.
#[test]
fn acquire_removes_expired_holder_without_reconciler() {
    let fixture = Fixture::with_sessions(&[1, 2, 3]);
    let first = fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.queue(request(2, "b", &[exclusive("x")]));
    assert!(fixture.release("x", first.token));
    assert_eq!(fixture.snapshot("x").holders.len(), 1, "the second client holds the lock");

    fixture.store.expire(2);
    assert!(matches!(
        fixture.try_acquire(request(3, "c", &[exclusive("x")])).unwrap(),
        Acquired::Granted { .. }
    ));
}

#[test]
fn handoff_in_long_queue_wakes_one_waiter_and_reads_few_keys() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let mut token = fixture.hold(request(1, "holder", &[exclusive("x")])).token;
    let waiters: Vec<_> = (0..500)
        .map(|number| {
            let ticket = fixture.queue(request(1, &format!("w{number:03}"), &[exclusive("x")]));
            fixture.wait(&ticket)
        })
        .collect();
    fixture.tasks.settle();

    for task in waiters {
        let before = fixture.store.calls();
        assert!(fixture.release("x", token));
        fixture.tasks.settle();

        let after = fixture.store.calls();
        assert_eq!(after.changes - before.changes, 1, "one notification per handoff");
        assert!(after.keys - before.keys <= 4, "{} keys read", after.keys - before.keys);
        match task.done().unwrap() {
            Waited::Granted { grants, .. } => token = grants[0].token,
            other => panic!("{other:?}"),
        }
    }

    assert!(fixture.release("x", token));
    assert!(fixture.is_clean());
}

#[test]
fn readers_share_and_do_not_overtake_waiting_writer() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let first = fixture.hold(request(1, "r1", &[shared("x")]));
    let second = fixture.hold(request(1, "r2", &[shared("x")]));
    let writer = fixture.start(request(1, "w", &[exclusive("x")]));
    fixture.tasks.settle();
    let late = [3, 4].map(|number| fixture.start(request(1, &format!("r{number}"), &[shared("x")])));
    fixture.tasks.settle();
    assert!(!late[0].is_done() && !writer.is_done());

    fixture.release("x", second.token);
    fixture.tasks.settle();
    assert!(!writer.is_done());

    fixture.release("x", first.token);
    fixture.tasks.settle();
    let write_grant = writer.done().remove(0);
    assert_eq!(fixture.snapshot("x").holder_ids(), ["w"]);

    fixture.release("x", write_grant.token);
    fixture.tasks.settle();
    let tokens = late.map(|task| task.done()[0].token);
    assert_eq!(tokens[0] + 1, tokens[1], "adjacent readers are granted in successive revisions");
    assert!(
        tokens[0] > write_grant.token && write_grant.token > second.token,
        "tokens rise in the order of grants"
    );
    fixture.snapshot("x").check("x", true);
}

#[test]
fn many_readers_are_granted_across_several_txns() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let writer = fixture.hold(request(1, "w", &[exclusive("x")]));
    let readers: Vec<_> =
        (0..100).map(|number| fixture.start(request(1, &format!("r{number}"), &[shared("x")]))).collect();
    fixture.tasks.settle();

    fixture.release("x", writer.token);
    fixture.tasks.settle();

    assert!(readers.iter().all(|reader| reader.done().len() == 1));
    let snapshot = fixture.snapshot("x");
    snapshot.check("x", true);
    assert_eq!((snapshot.holders.len(), snapshot.waiters.len()), (100, 0));
}

#[test]
fn large_permit_request_is_not_starved_by_small_ones() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let small: Vec<_> =
        (0..3).map(|n| fixture.hold(request(1, &format!("s{n}"), &[permits("x", 1, 4)]))).collect();
    let large = fixture.start(request(1, "large", &[permits("x", 4, 0)]));
    fixture.tasks.settle();
    let late = fixture.start(request(1, "late", &[permits("x", 1, 4)]));
    fixture.tasks.settle();
    assert!(!late.is_done(), "a free permit must not go to a later waiter");

    for grant in &small {
        fixture.release("x", grant.token);
    }
    fixture.tasks.settle();
    let large = large.done().remove(0);
    assert!(!late.is_done());
    fixture.snapshot("x").check("x", true);

    fixture.release("x", large.token);
    fixture.tasks.settle();
    assert_eq!(late.done()[0].permits, 1);
}

#[test]
fn mismatched_semaphore_capacity_is_rejected() {
    let fixture = Fixture::with_sessions(&[1]);
    let rejection = |request| match fixture.acquire(request) {
        Err(Error::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    };

    assert_eq!(rejection(request(1, "a", &[permits("x", 1, 0)])).reason, Reason::CapacityMismatch);
    fixture.hold(request(1, "a", &[permits("x", 1, 4)]));
    let other = rejection(request(1, "b", &[permits("x", 1, 5)]));
    assert_eq!((other.reason, &*other.details["capacity"]), (Reason::CapacityMismatch, "4"));

    let policy = LockPolicy { capacity: 6, ..LockPolicy::default() };
    fixture.run(|store| async move { lock::set_policy(&store, &root(), "x", &policy).await.unwrap() });
    fixture.hold(request(1, "b", &[permits("x", 5, 6)]));
    assert_eq!(rejection(request(1, "c", &[permits("x", 7, 0)])).reason, Reason::CapacityMismatch);
}

#[test]
fn failed_try_acquire_writes_nothing() {
    let fixture = Fixture::with_sessions(&[1]);
    fixture.hold(request(1, "a", &[exclusive("x")]));
    let revision = fixture.store.revision();

    match fixture.try_acquire(request(1, "b", &[exclusive("x")])).unwrap() {
        Acquired::Busy { obstacle, .. } => assert_eq!(obstacle, "x"),
        other => panic!("{other:?}"),
    }
    assert_eq!(fixture.store.revision(), revision);
}

#[test]
fn multiple_locks_are_granted_atomically() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let on_b = fixture.hold(request(1, "b", &[exclusive("b")]));
    let on_c = fixture.hold(request(1, "c", &[exclusive("c")]));
    let all = fixture.start(request(1, "all", &[exclusive("c"), exclusive("a"), shared("b")]));
    fixture.tasks.settle();
    let later = fixture.start(request(1, "behind", &[exclusive("a")]));
    fixture.tasks.settle();
    assert!(!later.is_done(), "the first in the queue of a free lock keeps its turn");

    fixture.release("b", on_b.token);
    fixture.tasks.settle();
    assert!(!all.is_done());

    fixture.release("c", on_c.token);
    let revision = fixture.store.revision();
    fixture.tasks.settle();
    let grants = all.done();
    assert!(grants.iter().all(|grant| grant.token == revision));
    assert_eq!(grants.iter().map(|grant| &*grant.name).collect::<Vec<_>>(), ["a", "b", "c"]);

    fixture.release("a", revision);
    fixture.tasks.settle();
    assert!(later.is_done());
    for name in ["a", "b", "c"] {
        fixture.snapshot(name).check(name, true);
    }
}

#[test]
fn downgrade_keeps_token_and_upgrade_issues_new_one() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let grant = fixture.hold(request(1, "a", &[exclusive("x")]));
    let reader = fixture.start(request(1, "r", &[shared("x")]));
    fixture.tasks.settle();
    let convert = |fixture: &Fixture, token, mode| {
        fixture.run(move |store| async move {
            lock::convert(&store, &root(), "x", token, mode, Some(&owner(1, "a")), 0).await.unwrap()
        })
    };

    match convert(&fixture, grant.token, LockMode::Shared) {
        Converted::Granted { grant: downgraded, revision } => {
            assert_eq!(downgraded.token, grant.token);
            fixture.tasks.settle();
            assert_eq!(
                reader.result().unwrap()[0].token,
                revision,
                "readers are granted in the same revision"
            );
        }
        other => panic!("{other:?}"),
    }
    fixture.snapshot("x").check("x", true);

    assert!(matches!(convert(&fixture, grant.token, LockMode::Exclusive), Converted::Busy { .. }));
    let reader = fixture.snapshot("x").holders.iter().find(|(owner, ..)| owner.id == "r").unwrap().2;
    fixture.release("x", reader);

    let writer = fixture.start(request(1, "w", &[exclusive("x")]));
    fixture.tasks.settle();
    let upgraded = match convert(&fixture, grant.token, LockMode::Exclusive) {
        Converted::Granted { grant, .. } => grant,
        other => panic!("{other:?}"),
    };
    assert!(upgraded.token > grant.token && !writer.is_done());

    match convert(&fixture, grant.token, LockMode::Exclusive) {
        Converted::Granted { grant: repeated, .. } => {
            assert_eq!(repeated.token, upgraded.token, "a repeated upgrade returns the same token")
        }
        other => panic!("{other:?}"),
    }
    fixture.snapshot("x").check("x", true);

    let guard = upgraded.guard.unwrap();
    let txn = TxnRequest { compare: guard.compare.into_iter().collect(), ..TxnRequest::default() };
    assert!(fixture.run(|store| async move { store.txn(txn).await.unwrap() }).succeeded);

    assert!(!fixture.release("x", grant.token) && fixture.release("x", upgraded.token));
    fixture.tasks.settle();
    assert!(writer.is_done());
}

#[test]
fn stale_reads_preserve_queue_order_and_policy() {
    let fixture = Fixture::with_sessions(&[1]);
    fixture.hold(request(1, "holder", &[exclusive("x")]));
    let wait = |id| fixture.queue(request(1, id, &[exclusive("x")]));
    wait("w1");
    let stale_revision = fixture.store.revision();
    wait("w2");
    wait("w3");

    fixture.store.fall_behind(stale_revision);
    // Sorts before the others if the numbers of their places are equal.
    wait("a");

    let policy = LockPolicy { delay_s: 5, ..LockPolicy::default() };
    fixture.store.fall_behind(fixture.store.revision());
    fixture.run(|store| async move { lock::set_policy(&store, &root(), "x", &policy).await.unwrap() });
    wait("b");

    let waiters = fixture.snapshot("x").waiters;
    let waiters: Vec<_> = waiters.iter().map(|(owner, queued)| (&*owner.id, queued.delay_s)).collect();
    assert_eq!(waiters, [("w1", 0), ("w2", 0), ("w3", 0), ("a", 0), ("b", 5)]);
}

#[test]
fn stale_read_does_not_pass_the_waiter_that_read_the_same_revision() {
    let fixture = Fixture::with_sessions(&[1]);
    fixture.hold(request(1, "holder", &[exclusive("x")]));
    let wait = |id| fixture.queue(request(1, id, &[exclusive("x")]));
    wait("w1");
    let stale_revision = fixture.store.revision();
    wait("w2");

    fixture.store.fall_behind(stale_revision);
    wait("a");

    let waiters = fixture.snapshot("x").waiters;
    assert_eq!(waiters.iter().map(|(owner, _)| &*owner.id).collect::<Vec<_>>(), ["w1", "w2", "a"]);
}

#[test]
fn leaving_queue_unblocks_later_waiters() {
    let mut fixture = Fixture::with_sessions(&[1]);
    fixture.hold(request(1, "r1", &[shared("x")]));
    let writer = fixture.queue(request(1, "w", &[exclusive("x")]));
    let reader = fixture.start(request(1, "r2", &[shared("x")]));
    let other = fixture.start(request(1, "w2", &[exclusive("x")]));
    fixture.tasks.settle();

    assert!(fixture.leave("x", 1, "w"));
    let revision = fixture.store.revision();
    fixture.tasks.settle();
    assert_eq!(reader.done()[0].token, revision, "in the revision in which the writer left");

    assert!(fixture.leave("x", 1, "w2") && !fixture.leave("x", 1, "w2"));
    fixture.tasks.settle();
    assert!(other.done().is_empty());
    fixture.snapshot("x").check("x", true);

    let gone = fixture.wait(&writer);
    fixture.tasks.settle();
    assert!(matches!(gone.done().unwrap(), Waited::Gone { .. }));

    assert!(fixture.leave("x", 1, "r1") && fixture.leave("x", 1, "r2"));
    assert!(fixture.is_clean());
}

#[test]
fn lock_delay_applies_to_expiry_but_not_release() {
    let mut fixture = Fixture::with_sessions(&[1, 2]);
    fixture.start_reconciler();
    let mut with_delay = request(1, "a", &[exclusive("x")]);
    with_delay.delay_s = Some(5);
    let grant = fixture.hold(with_delay.clone());
    let waiter = fixture.start(request(2, "b", &[exclusive("x")]));
    fixture.tasks.settle();

    fixture.release("x", grant.token);
    fixture.tasks.settle();
    let token = waiter.done()[0].token;
    fixture.release("x", token);

    fixture.hold(with_delay);
    let waiter = fixture.start(request(2, "b", &[exclusive("x")]));
    fixture.tasks.settle();
    fixture.store.expire(1);
    fixture.tasks.settle();
    assert!(!waiter.is_done() && fixture.snapshot("x").delayed);
    fixture.snapshot("x").check("x", true);

    fixture.store.advance(4_000);
    fixture.tasks.settle();
    assert!(!waiter.is_done());

    fixture.store.advance(2_000);
    fixture.tasks.settle();
    let token = waiter.done()[0].token;
    fixture.snapshot("x").check("x", true);

    fixture.release("x", token);
    fixture.tasks.settle();
    assert!(fixture.is_clean());
}

#[test]
fn breaking_lock_applies_lock_delay_unless_skipped() {
    let mut fixture = Fixture::with_sessions(&[1, 2]);
    fixture.start_reconciler();
    for skip_delay in [true, false] {
        let mut with_delay = request(1, "a", &[exclusive("x")]);
        with_delay.delay_s = Some(3);
        let grant = fixture.hold(with_delay);
        let waiter = fixture.start(request(2, "b", &[exclusive("x")]));
        fixture.tasks.settle();

        let token = grant.token;
        let break_request =
            BreakRequest { reason: "host dead".into(), skip_delay, ..BreakRequest::default() };
        let broken = fixture.run(|store| async move {
            let wrong =
                lock::break_grant(&store, &root(), "x", token - 1, None, &break_request).await.unwrap();
            assert_eq!(wrong, None, "another grant is not broken");
            lock::break_grant(&store, &root(), "x", token, None, &break_request).await.unwrap()
        });
        assert!(broken.is_some());
        fixture.release("x", token);
        fixture.tasks.settle();
        assert_eq!(waiter.is_done(), skip_delay);

        fixture.store.advance(4_000);
        fixture.tasks.settle();
        let token = waiter.done()[0].token;
        fixture.snapshot("x").check("x", true);
        fixture.release("x", token);
    }
}

#[test]
fn full_queue_rejects_new_waiters() {
    let fixture = Fixture::with_sessions(&[1]);
    let policy = LockPolicy { queue_max: 2, ..LockPolicy::default() };
    fixture.run(|store| async move { lock::set_policy(&store, &root(), "x", &policy).await.unwrap() });
    fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.queue(request(1, "b", &[exclusive("x")]));
    fixture.queue(request(1, "c", &[exclusive("x")]));

    match fixture.acquire(request(1, "d", &[exclusive("x")])) {
        Err(Error::Refused(refusal)) => assert_eq!(refusal.reason, Reason::QueueFull),
        other => panic!("{other:?}"),
    }
}
