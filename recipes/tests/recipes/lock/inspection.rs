//! Inspect, list and watch: the calls that tell users and storage services about locks.

use tenure_proto::tenure::v1::lock_event::End;
use tenure_recipes::Token;
use tenure_recipes::lock::{self, LockRequest, LockUpdate};

use super::fixture::{Fixture, NOW, exclusive, request, shared};

#[test]
fn successor_grant_time_is_time_of_reconciliation() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.queue(request(2, "b", &[exclusive("x")]));

    fixture.store.expire(1);
    fixture.reconcile("x");

    let inspected = fixture.run(|store| async move { lock::inspect(&store, "x", 0).await.unwrap() });
    let holder = &inspected.holders[0];
    assert_eq!((&*holder.owner_id, holder.since_unix_ms), ("b", NOW));
}

#[test]
fn inspect_and_list_give_the_cause_and_the_rest_of_a_delay() {
    let fixture = Fixture::with_sessions(&[1]);
    fixture.hold(LockRequest { delay_s: Some(90), ..request(1, "a", &[exclusive("x")]) });
    fixture.store.expire(1);
    fixture.reconcile("x");

    let inspected = fixture.run(|store| async move { lock::inspect(&store, "x", 0).await.unwrap() });
    let delay = inspected.lock.delay.unwrap();
    assert_eq!((delay.lost_session_id, &*delay.lost_owner_id, delay.how()), (1, "a", End::Expired));
    assert_eq!(delay.remaining_s, 90);

    let (listed, ..) = fixture.run(|store| async move { lock::list(&store, "", "", 0).await.unwrap() });
    assert_eq!(listed[0].delay, Some(delay));
}

#[test]
fn inspect_lists_holders_and_waiters() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    let mut labelled = request(1, "a", &[shared("x")]);
    labelled.labels.insert("host".into(), "n1".into());
    labelled.unix_ms = 5;
    let grant = fixture.hold(labelled);
    fixture.hold(request(2, "b", &[shared("x")]));
    fixture.queue(request(2, "w", &[exclusive("x"), exclusive("y")]));

    let inspected = fixture.run(|store| async move { lock::inspect(&store, "x", 0).await.unwrap() });
    assert_eq!((inspected.lock.holder_count, inspected.lock.waiter_count), (2, 1));
    let holder = &inspected.holders[0];
    assert_eq!((&*holder.owner_id, holder.token, holder.since_unix_ms), ("a", grant.token, 5));
    assert_eq!((holder.ttl_s, &*holder.labels["host"]), (10, "n1"));
    assert_eq!(inspected.waiters[0].locks.len(), 2);

    let page = |after: &'static str| {
        let listed = fixture.run(move |store| async move { lock::list(&store, "", after, 1).await.unwrap() });
        (listed.0.iter().map(|lock| lock.name.clone()).collect::<Vec<_>>(), listed.1)
    };
    assert_eq!(page(""), (vec!["x".to_owned()], true));
    assert_eq!(page("x"), (vec!["y".to_owned()], false));
}

#[test]
fn watch_updates_match_lock_summaries() {
    let mut fixture = Fixture::with_sessions(&[1, 2]);
    fixture.start_reconciler();
    fixture.hold(request(1, "a", &[exclusive("one")]));

    let mut watch = Some(lock::watch(&fixture.store, "", true).unwrap());
    let mut next = |fixture: &mut Fixture| {
        let mut stream = watch.take().unwrap();
        let task = fixture.tasks.start(async move { (stream.next().await.unwrap(), stream) });
        fixture.tasks.settle();
        let (update, stream) = task.done();
        watch = Some(stream);
        update
    };

    let initial = next(&mut fixture);
    assert!(initial.complete && initial.locks.len() == 1);
    let compare = |fixture: &Fixture, update: &LockUpdate| {
        for lock in &update.locks {
            let name = lock.name.clone();
            let mut summary = fixture.run(|store| async move { lock::summary(&store, &name).await.unwrap() });
            summary.delay = None;
            assert_eq!(*lock, summary);
        }
    };
    compare(&fixture, &initial);

    fixture.hold(request(2, "b", &[exclusive("two")]));
    let update = next(&mut fixture);
    compare(&fixture, &update);

    fixture.queue(request(2, "c", &[exclusive("one")]));
    let update = next(&mut fixture);
    compare(&fixture, &update);

    fixture.leave("one", 1, "a");
    let update = next(&mut fixture);
    compare(&fixture, &update);

    fixture.leave("one", 2, "c");
    let freed = next(&mut fixture);
    assert_eq!((freed.locks[0].holder_count, &*freed.locks[0].name), (0, "one"));
    compare(&fixture, &freed);
}

#[test]
fn token_floor_rises_with_each_grant() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let first = fixture.hold(request(1, "a", &[exclusive("x")]));
    let mut stream = Some(lock::floor(&fixture.store, "x").unwrap());
    let mut next = |fixture: &mut Fixture| {
        let mut floor = stream.take().unwrap();
        let task = fixture.tasks.start(async move { (floor.next().await.unwrap().0, floor) });
        fixture.tasks.settle();
        let (value, floor) = task.done();
        stream = Some(floor);
        value
    };

    assert_eq!(next(&mut fixture), Token(first.token));
    let check = |fixture: &Fixture, token| {
        fixture.run(move |store| async move { lock::check(&store, "x", token, None).await.unwrap() })
    };
    assert!(check(&fixture, Token(first.token)).current);

    fixture.queue(request(1, "b", &[exclusive("x")]));
    fixture.release("x", first.token);
    let second = fixture.store.revision();
    assert_eq!(next(&mut fixture), Token(second));
    assert!(!check(&fixture, Token(first.token)).current && check(&fixture, Token(second)).current);

    fixture.release("x", second);
    assert!(next(&mut fixture) > Token(second), "all tokens of a free lock are stale");
    let freed = check(&fixture, Token(second));
    assert!(!freed.current && freed.floor > Token(second));
}
