//! Follow, inspect, list and watch: the calls that tell users and storage services about locks.

use tenure_proto::tenure::v1::lock_event::{End, ReleaseRequested};
use tenure_proto::tenure::v1::{Ended, ended};
use tenure_recipes::lock::{self, AcquireProgress, AcquireState, BreakRequest, LockUpdate};
use tenure_recipes::{Root, session};

use super::fixture::{Fixture, NOW, exclusive, owner, request, root, shared};
use crate::support::{Store, TaskHandle, Tasks};

/// An [`AcquireProgress`] whose events a test requests one by one.
struct ProgressReader(Option<AcquireProgress<Store>>);

impl ProgressReader {
    fn new(fixture: &Fixture, session: i64, id: &str) -> ProgressReader {
        ProgressReader(Some(lock::follow(&fixture.store, &root(), "x", &owner(session, id)).unwrap()))
    }

    fn start_next(
        &mut self,
        tasks: &mut Tasks,
    ) -> TaskHandle<(Option<AcquireState>, AcquireProgress<Store>)> {
        let mut progress = self.0.take().unwrap();
        let task = tasks.start(async move {
            let state = progress.next().await.unwrap().map(|(state, _)| state);
            (state, progress)
        });
        tasks.settle();
        task
    }

    fn finish_next(
        &mut self,
        task: &TaskHandle<(Option<AcquireState>, AcquireProgress<Store>)>,
    ) -> Option<AcquireState> {
        let (state, progress) = task.done();
        self.0 = Some(progress);
        state
    }

    fn next(&mut self, fixture: &mut Fixture) -> Option<AcquireState> {
        let task = self.start_next(&mut fixture.tasks);
        self.finish_next(&task)
    }
}

#[test]
fn follow_reports_queueing_grant_and_release() {
    let mut fixture = Fixture::with_sessions(&[1]);
    let first = fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.queue(request(1, "b", &[exclusive("x")]));
    let mut reader = ProgressReader::new(&fixture, 1, "b");
    assert!(matches!(reader.next(&mut fixture), Some(AcquireState::Queued(_))));

    let granted = reader.start_next(&mut fixture.tasks);
    assert!(!granted.is_done());
    fixture.release("x", first.token);
    fixture.tasks.settle();
    let Some(AcquireState::Granted(grant)) = reader.finish_next(&granted) else { panic!("not granted") };

    let release_requested = reader.start_next(&mut fixture.tasks);
    let release_request = ReleaseRequested { reason: "upgrade".into(), by: "ops".into() };
    let token = grant.token;
    let sent = release_request.clone();
    assert!(fixture.run(|store| async move {
        lock::request_release(&store, &root(), "x", token, None, &sent).await.unwrap()
    }));
    fixture.tasks.settle();
    assert_eq!(reader.finish_next(&release_requested), Some(AcquireState::ReleaseRequested(release_request)));

    let ended = reader.start_next(&mut fixture.tasks);
    assert!(fixture.release("x", grant.token), "a release request does not change the token");
    fixture.tasks.settle();
    match reader.finish_next(&ended) {
        Some(AcquireState::Ended(ended)) => {
            assert_eq!((ended.how(), ended.token), (End::Released, grant.token))
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(reader.next(&mut fixture), None);
}

#[test]
fn follow_reports_why_acquisition_ended() {
    for (cause, waiting) in [
        (End::Expired, false),
        (End::Expired, true),
        (End::Closed, false),
        (End::Killed, true),
        (End::Broken, false),
    ] {
        let mut fixture = Fixture::with_sessions(&[1, 2]);
        if waiting {
            fixture.hold(request(2, "other", &[exclusive("x")]));
            fixture.queue(request(1, "a", &[exclusive("x")]));
        } else {
            fixture.hold(request(1, "a", &[exclusive("x")]));
        }

        let mut reader = ProgressReader::new(&fixture, 1, "a");
        reader.next(&mut fixture).unwrap();
        let ended = reader.start_next(&mut fixture.tasks);

        let token = fixture.snapshot("x").holders[0].2;
        fixture.run(move |store| async move {
            let root = Root::server();
            let record = Ended {
                session: 1,
                reason: "dead".into(),
                how: ended::How::Killed.into(),
                ..Ended::default()
            };
            let break_request = BreakRequest { reason: "dead".into(), ..BreakRequest::default() };
            match cause {
                End::Expired => store.expire(1),
                End::Closed => assert!(session::close(&store, &root, 77, 1, 0).await.unwrap()),
                End::Killed => {
                    assert!(tenure_recipes::acquisitions::kill(&store, &root, 77, &record).await.unwrap())
                }
                _ => assert!(
                    lock::break_grant(&store, &root, "x", token, None, &break_request)
                        .await
                        .unwrap()
                        .is_some()
                ),
            }
        });
        fixture.tasks.settle();

        match reader.finish_next(&ended) {
            Some(AcquireState::Ended(ended)) => {
                assert_eq!(ended.how(), cause);
                assert_eq!(
                    ended.reason,
                    if matches!(cause, End::Killed | End::Broken) { "dead" } else { "" }
                );
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn follow_of_unknown_acquisition_ends_immediately() {
    let mut fixture = Fixture::with_sessions(&[1]);
    match ProgressReader::new(&fixture, 1, "a").next(&mut fixture) {
        Some(AcquireState::Ended(ended)) => assert_eq!(ended.how(), End::Nothing),
        other => panic!("{other:?}"),
    }
}

#[test]
fn successor_grant_time_is_time_of_reconciliation() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.hold(request(1, "a", &[exclusive("x")]));
    fixture.queue(request(2, "b", &[exclusive("x")]));

    fixture.store.expire(1);
    fixture.reconcile("x");

    let inspected = fixture.run(|store| async move { lock::inspect(&store, &root(), "x", 0).await.unwrap() });
    let holder = &inspected.holders[0];
    assert_eq!((&*holder.owner_id, holder.since_unix_ms), ("b", NOW));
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

    let inspected = fixture.run(|store| async move { lock::inspect(&store, &root(), "x", 0).await.unwrap() });
    assert_eq!((inspected.lock.holder_count, inspected.lock.waiter_count), (2, 1));
    let holder = &inspected.holders[0];
    assert_eq!((&*holder.owner_id, holder.token, holder.since_unix_ms), ("a", grant.token, 5));
    assert_eq!((holder.ttl_s, &*holder.labels["host"]), (10, "n1"));
    assert_eq!(inspected.waiters[0].locks.len(), 2);

    let page = |after: &'static str| {
        let listed =
            fixture.run(move |store| async move { lock::list(&store, &root(), "", after, 1).await.unwrap() });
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

    let mut watch = Some(lock::watch(&fixture.store, &root(), "", true).unwrap());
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
            let mut summary =
                fixture.run(|store| async move { lock::summary(&store, &root(), &name).await.unwrap() });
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
    let mut stream = Some(lock::floor(&fixture.store, &root(), "x").unwrap());
    let mut next = |fixture: &mut Fixture| {
        let mut floor = stream.take().unwrap();
        let task = fixture.tasks.start(async move { (floor.next().await.unwrap().0, floor) });
        fixture.tasks.settle();
        let (value, floor) = task.done();
        stream = Some(floor);
        value
    };

    assert_eq!(next(&mut fixture), first.token);
    let check = |fixture: &Fixture, token| {
        fixture.run(move |store| async move { lock::check(&store, &root(), "x", token, None).await.unwrap() })
    };
    assert!(check(&fixture, first.token).current);

    fixture.queue(request(1, "b", &[exclusive("x")]));
    fixture.release("x", first.token);
    let second = fixture.store.revision();
    assert_eq!(next(&mut fixture), second);
    assert!(!check(&fixture, first.token).current && check(&fixture, second).current);

    fixture.release("x", second);
    assert!(next(&mut fixture) > second, "all tokens of a free lock are stale");
    let freed = check(&fixture, second);
    assert!(!freed.current && freed.floor > second);
}
