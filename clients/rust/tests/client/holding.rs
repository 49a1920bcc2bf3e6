//! Tests locks, elections and registrations against a live member, through a network that fails. A
//! holder learns of its loss in time, releases only when its code has ended, and never releases
//! another holder's grant.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure_client::proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_client::proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest,
};
use tenure_client::proto::tenure::v1::{BreakLockRequest, Health};
use tenure_client::{Client, Error, ObserverEvent, Options};
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

use crate::fixture;
use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until};

const TTL: Duration = Duration::from_secs(5);

/// Sets its flag when it is dropped.
struct DropFlag(Arc<AtomicBool>);

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

fn client_with_short_timeouts(endpoint: &str) -> Client {
    let options = Options {
        attempt_timeout: Duration::from_millis(500),
        ping_interval: Duration::from_millis(200),
        ping_timeout: Duration::from_millis(200),
        ..Options::default()
    };
    Client::with_options(endpoint, options).unwrap()
}

async fn holder_token(client: &Client, name: &str) -> Option<i64> {
    client.lock(name).inspect().await.unwrap().holders.first().map(|holder| holder.token)
}

#[tokio::test]
async fn hundreds_of_waiters_take_turns_at_the_queue() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let session = client.session(Duration::from_secs(60)).await.unwrap();
    let lock = client.lock("x").session(&session);
    let queued = || async { lock.inspect().await.unwrap().lock.unwrap().waiter_count };

    let holder = lock.acquire().await.unwrap();
    let take = |lock: tenure_client::Lock| async move { lock.run(|held| async move { held.token() }).await };
    let waiters: tokio::task::JoinSet<_> = std::iter::repeat_n(lock.clone(), 300).map(take).collect();
    wait_until("the queue has filled", || async { queued().await >= 256 }).await;
    assert!(lock.acquire_within(Duration::from_secs(1)).await.unwrap().is_none());
    assert_eq!(queued().await, 256);

    let first = holder.token();
    holder.release().await.unwrap();
    assert!(waiters.join_all().await.into_iter().all(|token| token.unwrap() > first));
}

/// L20, E14.
#[tokio::test]
async fn lock_is_released_only_after_the_work_ends() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let ended = Arc::new(AtomicBool::new(false));

    let lock = client.lock("x");
    let first = lock.run(|held| {
        let client = client.clone();
        let ended = ended.clone();
        async move {
            wait_until("a waiter is queued", || async {
                client.lock("x").inspect().await.unwrap().lock.unwrap().waiter_count == 1
            })
            .await;
            held.kv().put("written", "under it").await.unwrap();
            ended.store(true, Ordering::SeqCst);
            held.token()
        }
    });
    let second = async {
        wait_until("the lock is held", || async { holder_token(&client, "x").await.is_some() }).await;
        let second = client.lock("x").acquire().await.unwrap();
        assert!(ended.load(Ordering::SeqCst));
        second
    };
    let (first, second) = tokio::join!(first, second);

    assert!(first.unwrap() < second.token());
    second.release().await.unwrap();
    assert_eq!(holder_token(&client, "x").await, None);
}

/// L18, S8, E9: the holder is told before the server releases the lock, and its code is dropped by
/// then.
#[tokio::test]
async fn partitioned_holder_is_notified_before_its_lock_expires() {
    let cluster = Cluster::single();
    let direct = cluster.client();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let client = client_with_short_timeouts(&proxy.endpoint);
    let notified = Arc::new(AtomicBool::new(false));
    let dropped = Arc::new(AtomicBool::new(false));

    let lock = client.lock("x").ttl(TTL);
    let run = lock.run(|held| {
        let flag = DropFlag(dropped.clone());
        let notified = notified.clone();
        let direct = direct.clone();
        proxy.set(Mode::BlackHole);
        async move {
            let _flag = flag;
            let loss = held.lost().await;
            assert!(held.check().is_err() && held.remaining().is_zero(), "{loss}");
            assert_eq!(
                holder_token(&direct, "x").await,
                Some(held.token()),
                "the server must not have released the lock yet"
            );
            notified.store(true, Ordering::SeqCst);
            // This code ignores the loss.
            std::future::pending::<()>().await
        }
    });
    let error = tokio::time::timeout(TIMEOUT, run).await.unwrap().unwrap_err();

    assert_matches!(error, Error::Lost(_));
    assert!(notified.load(Ordering::SeqCst) && dropped.load(Ordering::SeqCst));

    let next = tokio::time::timeout(TIMEOUT, direct.lock("x").acquire()).await.unwrap().unwrap();
    next.release().await.unwrap();
}

/// L3, L6: the release is sent again when another client already holds the lock.
#[tokio::test]
async fn retried_release_does_not_free_the_next_grant() {
    let cluster = Cluster::single();
    let direct = cluster.client();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let first = client_with_short_timeouts(&proxy.endpoint).lock("x").acquire().await.unwrap();

    proxy.set(Mode::LoseReplies);
    let releasing = tokio::spawn(first.release());
    let second = tokio::time::timeout(TIMEOUT, direct.lock("x").acquire()).await.unwrap().unwrap();
    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    releasing.await.unwrap().unwrap();

    assert_eq!(holder_token(&direct, "x").await, Some(second.token()));
    second.kv().put("k", "v").await.unwrap();
}

/// L5.
#[tokio::test]
async fn waiter_leaves_queue_on_cancel_but_not_on_reconnect() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let holder = client.lock("x").acquire().await.unwrap();
    let waiter_count = || async { client.lock("x").inspect().await.unwrap().lock.unwrap().waiter_count };
    assert!(client.lock("x").try_acquire().await.unwrap().is_none());
    assert!(client.lock("x").acquire_within(Duration::from_millis(50)).await.unwrap().is_none());

    let cancelled = tokio::spawn({
        let client = client.clone();
        async move { client.lock("x").acquire().await.map(|_| ()) }
    });
    wait_until("the waiter is queued", || async { waiter_count().await == 1 }).await;
    cancelled.abort();
    wait_until("the queue is empty", || async { waiter_count().await == 0 }).await;

    let proxy = Proxy::start(cluster.endpoint()).await;
    let lock = client_with_short_timeouts(&proxy.endpoint).lock("x").ttl(Duration::from_mins(1));
    let reconnecting = tokio::spawn(async move { lock.acquire().await });
    wait_until("the waiter is queued", || async { waiter_count().await == 1 }).await;
    let first_waiter = client.lock("x").inspect().await.unwrap().waiters[0].clone();

    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    let second_waiter = tokio::spawn({
        let client = client.clone();
        async move { client.lock("x").acquire().await }
    });
    wait_until("a second waiter is queued", || async { waiter_count().await == 2 }).await;
    assert_eq!(client.lock("x").inspect().await.unwrap().waiters[0].owner_id, first_waiter.owner_id);

    holder.release().await.unwrap();
    let reconnecting = tokio::time::timeout(TIMEOUT, reconnecting).await.unwrap().unwrap().unwrap();
    assert!(!second_waiter.is_finished());
    reconnecting.release().await.unwrap();
    second_waiter.await.unwrap().unwrap().release().await.unwrap();
}

/// Finished work is not reported as failed. A shared session that stays open does not keep locks
/// and terms that are no longer used.
#[tokio::test]
async fn failed_release_is_retried_in_the_background() {
    let cluster = Cluster::single();
    let direct = cluster.client();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let options = Options {
        request_timeout: Duration::from_millis(500),
        attempt_timeout: Duration::from_millis(200),
        ping_interval: Duration::from_millis(200),
        ping_timeout: Duration::from_millis(200),
        ..Options::default()
    };
    let client = Client::with_options(&proxy.endpoint, options.clone()).unwrap();
    let session = client.session(Duration::from_mins(5)).await.unwrap();

    let lock = client.lock("x").session(&session);
    let cut_off = || proxy.set(Mode::BlackHole);
    assert_eq!(lock.run(|_| async { cut_off() }).await, Ok(()));
    let candidate = client.election("e").candidate("a").session(&session);
    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    wait_until("the lock is free", || async { holder_token(&direct, "x").await.is_none() }).await;

    assert_eq!(candidate.run(|_| async { cut_off() }).await, Ok(()));
    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    wait_until("the election is vacant", || async { direct.election("e").leader().await.unwrap().vacant })
        .await;

    // The release is cancelled before a member has answered.
    let locked = lock.acquire().await.unwrap();
    proxy.set(Mode::BlackHole);
    tokio::time::timeout(Duration::from_millis(50), locked.release()).await.unwrap_err();
    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    wait_until("the lock is free again", || async { holder_token(&direct, "x").await.is_none() }).await;
    assert!(session.check().is_ok());

    // Closing the lock's own session fails at first.
    let locked = client.lock("x").ttl(Duration::from_mins(5)).acquire().await.unwrap();
    proxy.set(Mode::BlackHole);
    drop(locked);
    tokio::time::sleep(2 * options.request_timeout).await;
    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    wait_until("the lock is free long before its TTL", || async {
        holder_token(&direct, "x").await.is_none()
    })
    .await;
}

#[tokio::test]
async fn registration_update_fails_after_a_takeover() {
    let cluster = Cluster::single();
    let registry = cluster.client().registry();
    let first = registry.instance("web", "w1").register().await.unwrap();
    first.update(|registration| registration.version = "2".into()).await.unwrap();

    // The incarnation is the time in milliseconds, so this one is later.
    let second = registry.instance("web", "w1").takeover().register().await.unwrap();
    let error = first.update(|registration| registration.version = "3".into()).await.unwrap_err();

    assert!(error.to_string().contains("another process"), "{error}");
    let error = first.drain(TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("another process"), "the successor must not be drained: {error}");
    second.deregister().await.unwrap();
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn failed_report_of_a_new_health_is_retried_before_the_next_heartbeat() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let client = client_with_short_timeouts(&proxy.endpoint);
    let instance = client.registry().instance("web", "w1").health(Health::Starting);
    let registered = instance.ttl(Duration::from_hours(1)).register().await.unwrap();

    // The heartbeat fails alongside this call.
    proxy.set(Mode::Cut);
    registered.set_health(Health::Passing, "");
    assert!(client.kv().get("k").await.is_err());

    proxy.set(Mode::Pass);
    let admin = cluster.client().admin();
    wait_until("the instance is routable", || async {
        admin.lookup(Default::default()).await.unwrap().instances[0].routable
    })
    .await;
}

#[tokio::test]
async fn broken_lock_reports_operator_and_reason() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let locked = client.lock("x").acquire().await.unwrap();

    let name = "x".to_owned();
    let token = locked.token();
    let reason = "the host is dead".to_owned();
    let by = "an operator".to_owned();
    let request = BreakLockRequest { name, token, reason, by, ..BreakLockRequest::default() };
    assert!(client.admin().break_lock(request).await.unwrap().broken);

    let loss = tokio::time::timeout(TIMEOUT, locked.lost()).await.unwrap().to_string();
    assert!(loss.contains("an operator") && loss.contains("the host is dead"), "{loss}");
    let error = locked.kv().put("k", "v").await.unwrap_err();
    assert_matches!(error, Error::Stale(_));
}

/// E3, E4: the observer receives every term once and in order, and every vacancy.
#[tokio::test]
async fn observer_misses_no_events_across_disconnections() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let election = cluster.client().election("e");
    let mut observer = client_with_short_timeouts(&proxy.endpoint).election("e").observe();
    let mut next = async || tokio::time::timeout(TIMEOUT, observer.next()).await.unwrap().unwrap();
    assert_matches!(next().await, ObserverEvent::Vacant(_));

    for (round, mode) in [Mode::Pass, Mode::Cut, Mode::BlackHole].into_iter().enumerate() {
        proxy.set(mode);
        for id in ["a", "b"] {
            election.candidate(id).value(id).run(|term| async move { term.token() }).await.unwrap();
        }
        proxy.set(if mode == Mode::Pass { Mode::Pass } else { Mode::Cut });
        proxy.set(Mode::Pass);

        for number in 1..=2 {
            let epoch = 2 * round as i64 + number;
            let ObserverEvent::Started(started) = next().await else { panic!("no start of {epoch}") };
            let ObserverEvent::Ended(ended) = next().await else { panic!("no end of {epoch}") };
            let ObserverEvent::Vacant(vacant) = next().await else { panic!("no vacancy after {epoch}") };
            assert_eq!((started.epoch, ended.epoch, vacant.epoch), (epoch, epoch, epoch));
        }
    }
}

/// R4, R7: the resolver keeps the last known instances, and an instance that the registry has lost
/// registers again.
#[tokio::test]
async fn resolver_and_registration_survive_a_partition() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let mut resolver = client_with_short_timeouts(&proxy.endpoint).registry().resolve("web").await.unwrap();
    assert!(resolver.instances().is_empty() && resolver.pick().is_none());

    let instance = client_with_short_timeouts(&proxy.endpoint).registry().instance("web", "w1").endpoint(
        "http",
        "127.0.0.1",
        80,
    );
    let registered = instance.ttl(TTL).register().await.unwrap();
    tokio::time::timeout(TIMEOUT, resolver.changed()).await.unwrap().unwrap();
    assert_eq!(resolver.pick().unwrap().registration().id, "w1");

    registered.update(|registration| registration.version = "2".into()).await.unwrap();
    tokio::time::timeout(TIMEOUT, resolver.changed()).await.unwrap().unwrap();

    proxy.set(Mode::BlackHole);
    let lost = || async {
        let response = client.admin().lookup(Default::default()).await.unwrap();
        !response.instances.first().is_some_and(|instance| instance.routable)
    };
    wait_until("the instance is not routable", lost).await;
    assert_eq!(resolver.instances().len(), 1, "the resolver must keep the last known instances");

    proxy.set(Mode::Cut);
    proxy.set(Mode::Pass);
    wait_until("the instance is routable again", || async { !lost().await }).await;
    let response = client.admin().lookup(Default::default()).await.unwrap();
    assert_eq!(response.instances[0].registration.as_ref().unwrap().version, "2");

    registered.deregister().await.unwrap();
    wait_until("the resolver has no instances", || async { resolver.instances().is_empty() }).await;
}

/// Two shared holders cannot both become exclusive.
#[tokio::test]
async fn lock_upgrade_succeeds_only_for_the_sole_holder() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let mut first = client.lock("x").shared().acquire().await.unwrap();
    let second = client.lock("x").shared().acquire().await.unwrap();
    assert!(!first.upgrade().await.unwrap(), "there is another holder");
    second.release().await.unwrap();

    let before = first.held();
    let token = first.token();
    assert!(first.upgrade().await.unwrap());
    assert!(first.token() > token);
    assert_matches!(before.kv().put("k", "old").await, Err(Error::Stale(_)));
    first.kv().put("k", "new").await.unwrap();
    assert!(client.lock("x").shared().try_acquire().await.unwrap().is_none());

    let token = first.token();
    first.downgrade().await.unwrap();
    assert_eq!(first.token(), token);
    let third = client.lock("x").shared().try_acquire().await.unwrap().expect("the lock is shared again");
    first.kv().put("k", "with another").await.unwrap();
    third.release().await.unwrap();
    first.release().await.unwrap();
}

#[tokio::test]
async fn drained_instance_is_drained_again_after_its_record_was_lost() {
    let mut cluster = Cluster::revertible();
    let client = cluster.client();
    let registered = client.registry().instance("web", "w1").ttl(TTL).register().await.unwrap();
    registered.drain(TIMEOUT).await.unwrap();

    cluster.revert();
    wait_until("the instance is registered and drained", || async {
        let response = client.admin().lookup(Default::default()).await.unwrap_or_default();
        response.instances.first().is_some_and(|instance| instance.drain.is_some())
    })
    .await;
}

#[tokio::test]
async fn candidate_keeps_running_while_quota_is_exceeded() {
    let cluster = Cluster::with_flags(1, &["--compact-when-full=false"]);
    let client = cluster.client();
    let alarm = async |action: AlarmAction| {
        let request = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
        let channel = Channel::from_shared(format!("http://{}", cluster.endpoint())).unwrap().connect_lazy();
        MaintenanceClient::new(channel).alarm(request).await.unwrap();
    };
    let elected = tokio::sync::Notify::new();
    let candidate = client.election("e").candidate("a");

    alarm(AlarmAction::Activate).await;
    let free_space = async {
        // The candidate is refused alongside these calls.
        for _ in 0..10 {
            assert!(client.session(TTL).await.is_err());
        }
        alarm(AlarmAction::Deactivate).await;
    };
    let run = candidate.run_until(elected.notified(), |_| async { elected.notify_one() });
    tokio::join!(fixture::with_timeout(run), free_space).0.unwrap();
}

#[tokio::test]
async fn failure_or_panic_of_a_leader_is_recorded() {
    let cluster = Cluster::single();
    let election = cluster.client().election("e");
    let candidate = election.candidate("a");

    candidate.run(async |_| {}).await.unwrap();
    candidate.run(async |term| term.fail("no database")).await.unwrap();
    let panicking =
        tokio::spawn(async move { candidate.run(async |term| assert_eq!(term.epoch(), 0)).await });
    assert!(panicking.await.unwrap_err().is_panic());

    let terms = election.history(3).await.unwrap();
    let ends: Vec<_> = terms.iter().map(|term| (term.failed, term.note.as_str())).collect();
    assert_eq!(ends, [(true, "the leader's work panicked"), (true, "no database"), (false, "")]);
}

#[tokio::test]
async fn candidate_outlasts_a_refused_login_only_after_an_accepted_one() {
    let cluster = Cluster::single();
    let root = cluster.client().as_user("root", "root");
    let users = root.users();
    for name in ["root", "app"] {
        let user = AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        users.add(user).await.unwrap();
        users.grant_role(AuthUserGrantRoleRequest { user: name.into(), role: "root".into() }).await.unwrap();
    }
    users.enable(AuthEnableRequest {}).await.unwrap();

    for client in [cluster.client(), cluster.client().as_user("app", "mistyped")] {
        let candidate = client.election("e").candidate("a");
        let result = fixture::with_timeout(candidate.run_until(std::future::pending(), async |_| ())).await;
        assert!(result.unwrap_err().is_unauthorized());
    }

    let app = cluster.client().as_user("app", "app");
    app.kv().get("key").await.unwrap();
    let set_password = async |password: &str| {
        let request = AuthUserChangePasswordRequest {
            name: "app".into(),
            password: password.into(),
            ..Default::default()
        };
        users.change_password(request).await.unwrap();
    };
    set_password("other").await;

    let repair = async {
        // The candidate is refused alongside these calls.
        for _ in 0..2 {
            assert!(app.session(TTL).await.err().unwrap().is_unauthorized());
        }
        set_password("app").await;
    };
    let elected = tokio::sync::Notify::new();
    let candidate = app.election("e").candidate("a");
    let run = candidate.run_until(elected.notified(), |_| async { elected.notify_one() });
    tokio::join!(fixture::with_timeout(run), repair).0.unwrap();
}
