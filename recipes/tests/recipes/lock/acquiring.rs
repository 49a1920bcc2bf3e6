//! Acquiring with long queues and stale reads, and what a call costs. The scripts tell the rules.

use tenure_proto::tenure::v1::LockPolicy;
use tenure_recipes::lock::{self, Waited};

use super::fixture::{Fixture, exclusive, request, shared};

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
    fixture.run(|store| async move { lock::set_policy(&store, "x", &policy).await.unwrap() });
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
