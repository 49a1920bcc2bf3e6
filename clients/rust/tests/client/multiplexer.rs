//! Tests that a busy client moves its acquisitions and releases to a stream, with unchanged results.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tenure_client::proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
};
use tenure_client::{Client, Lock, Options};

use crate::fixture::grpc_proxy::{GrpcProxy, Streams};
use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until, with_timeout};

const UNLIMITED: Streams = Streams::Limited(usize::MAX);

/// Starts a member behind a proxy, and a client that keeps its connection even if the member is slow.
async fn start(streams: Streams) -> (Cluster, Arc<GrpcProxy>, Client) {
    let cluster = Cluster::single();
    let proxy = GrpcProxy::start(cluster.endpoint(), streams).await;
    let options = Options { attempt_timeout: TIMEOUT, request_timeout: TIMEOUT, ..Options::default() };
    let client = Client::with_options(&proxy.endpoint, options).unwrap();
    (cluster, proxy, client)
}

async fn new_lock(client: &Client) -> Lock {
    client.lock("x").session(&client.session(Duration::from_mins(10)).await.unwrap())
}

/// Acquires and releases the lock until the condition holds.
async fn repeat_until(lock: &Lock, mut condition: impl FnMut() -> bool) {
    let repeat = async {
        while !condition() {
            lock.try_acquire().await.unwrap().unwrap().release().await.unwrap();
        }
    };
    with_timeout(repeat).await;
}

/// Acquires and releases the lock until that takes no unary call.
async fn reach_stream(lock: &Lock, proxy: &GrpcProxy) {
    let mut previous = None;
    let is_unchanged = || {
        let count = proxy.unary_lock_calls.load(Relaxed);
        previous.replace(count) == Some(count)
    };
    repeat_until(lock, is_unchanged).await;
}

#[tokio::test]
async fn stream_carries_refusals_waits_and_cancellations() {
    let (cluster, proxy, client) = start(UNLIMITED).await;
    let lock = new_lock(&client).await;
    let invalid = lock.clone().permits(3, 2);
    let unary_error = invalid.acquire().await.err().unwrap();
    reach_stream(&lock, &proxy).await;
    let unary_calls = proxy.unary_lock_calls.load(Relaxed);

    assert_eq!(invalid.acquire().await.err(), Some(unary_error));
    let locked = lock.acquire().await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none());

    let direct = cluster.client().lock("x");
    let has_waiters = async |count| direct.inspect().await.unwrap().waiters.len() == count;
    tokio::select! {
        _ = lock.acquire() => panic!("the lock is held"),
        () = wait_until("a waiter is queued", || has_waiters(1)) => {}
    }
    wait_until("the waiter has left", || has_waiters(0)).await;

    let release = async {
        wait_until("a waiter is queued", || has_waiters(1)).await;
        locked.release().await
    };
    let _granted = with_timeout(futures::future::try_join(lock.acquire(), release)).await.unwrap();
    assert_eq!(proxy.unary_lock_calls.load(Relaxed), unary_calls);
}

#[tokio::test]
async fn calls_stay_unary_behind_a_proxy_without_streams() {
    for streams in [Streams::Refused, Streams::Buffered] {
        let (_cluster, proxy, client) = start(streams).await;
        let lock = new_lock(&client).await;
        repeat_until(&lock, || proxy.streams.load(Relaxed) > 0).await;

        let unary_calls = proxy.unary_lock_calls.load(Relaxed);
        repeat_until(&lock, || proxy.unary_lock_calls.load(Relaxed) > unary_calls + 10).await;
    }
}

#[tokio::test]
async fn stream_is_replaced_before_a_usual_body_limit() {
    let (_cluster, proxy, client) = start(Streams::Limited(1 << 20)).await;
    let lock = new_lock(&client).await;
    let lock = (0..12).fold(lock, |lock, index| lock.label(format!("l{index}"), "v".repeat(250)));

    repeat_until(&lock, || proxy.streams.load(Relaxed) > 1).await;
    reach_stream(&lock, &proxy).await;
    assert_eq!(proxy.resets.load(Relaxed), 0);
}

#[tokio::test]
async fn calls_of_a_broken_stream_are_repeated() {
    let (_cluster, proxy, client) = start(Streams::Limited(500)).await;
    repeat_until(&new_lock(&client).await, || proxy.resets.load(Relaxed) > 1).await;
}

#[tokio::test]
async fn release_fails_over_from_a_silent_or_closed_stream() {
    for mode in [Mode::BlackHole, Mode::Cut] {
        let (cluster, proxy, _) = start(UNLIMITED).await;
        let first = Proxy::start(&proxy.endpoint).await;
        let second = Proxy::start(cluster.endpoint()).await;
        second.set(Mode::Cut);
        let options = Options { request_timeout: TIMEOUT, ..Options::default() };
        let client =
            Client::with_options(&format!("{},{}", first.endpoint, second.endpoint), options).unwrap();
        let lock = new_lock(&client).await;
        reach_stream(&lock, &proxy).await;
        let locked = lock.acquire().await.unwrap();

        first.set(mode);
        second.set(Mode::Pass);
        locked.release().await.unwrap();
        assert!(lock.inspect().await.unwrap().holders.is_empty());
    }
}

#[tokio::test]
async fn stream_follows_new_credentials() {
    let (_cluster, proxy, client) = start(UNLIMITED).await;
    let client = client.as_user("root", "secret");
    let lock = new_lock(&client).await;
    reach_stream(&lock, &proxy).await;

    let users = client.users();
    let user = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    users.add(user).await.unwrap();
    users.grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    users.enable(AuthEnableRequest {}).await.unwrap();
    reach_stream(&lock, &proxy).await;
    assert_eq!(proxy.streams.load(Relaxed), 2);

    // This invalidates the stream's token.
    let change = AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    users.change_password(change).await.unwrap();
    reach_stream(&lock, &proxy).await;
    assert_eq!(proxy.streams.load(Relaxed), 3);
}
