//! Tests that a client leaves a silent member and finds the fastest one.

use std::time::Duration;

use tenure_client::{Client, Options};

use crate::fixture::proxy::{MARK, Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until, with_timeout};

/// Returns a client of the proxies that no timeout helps within a test.
fn patient_client(proxies: [&Proxy; 2]) -> Client {
    let never = 10 * TIMEOUT;
    let options =
        Options { request_timeout: never, attempt_timeout: never, ping_timeout: never, ..Options::default() };
    Client::with_options(&proxies.map(|proxy| proxy.endpoint.as_str()).join(","), options).unwrap()
}

/// Returns a client of two proxies for one member, the proxy that it uses, and the other one.
async fn connect(cluster: &Cluster) -> (Client, Proxy, Proxy) {
    loop {
        let used = Proxy::start(cluster.endpoint()).await;
        let other = Proxy::start(cluster.endpoint()).await;
        let client = patient_client([&used, &other]);
        client.kv().get(MARK).await.unwrap();
        if (used.take_marks(), other.take_marks()) == (1, 0) {
            return (client, used, other);
        }
    }
}

#[tokio::test]
async fn waiter_leaves_a_silent_member_without_a_timeout() {
    let cluster = Cluster::single();
    let (client, used, other) = connect(&cluster).await;
    let session = client.session(10 * TIMEOUT).await.unwrap();

    used.set(Mode::BlackHole);
    let _locked = with_timeout(client.lock(MARK).session(&session).acquire()).await.unwrap();
    assert_eq!(other.take_marks(), 1);
}

#[tokio::test]
async fn stream_that_stays_behind_after_a_failover_notices_silence() {
    let cluster = Cluster::single();
    let left = Proxy::start(cluster.endpoint()).await;
    let ping = Duration::from_millis(500);
    let options = Options { ping_interval: ping, ping_timeout: ping, ..Options::default() };
    let endpoints = format!("{},{}", left.endpoint, cluster.endpoint());
    let client = Client::with_options(&endpoints, options).unwrap().ordered_endpoints();
    let mut resolver = client.registry().resolve("web").await.unwrap();

    // A session needs a second connection, so other calls move while the stream still works.
    left.set(Mode::Refuse);
    let _session = client.session(10 * TIMEOUT).await.unwrap();
    left.set(Mode::BlackHole);

    // Without pings, only the missing heartbeats would end the stream, after 25 s.
    let _registered = client.registry().instance("web", "a").register().await.unwrap();
    tokio::time::timeout(Duration::from_secs(15), resolver.changed()).await.unwrap().unwrap();
    assert_eq!(resolver.instances().len(), 1);
}

#[tokio::test]
async fn first_attempt_stays_open_beside_its_repetition() {
    let cluster = Cluster::single();
    let (client, used, other) = connect(&cluster).await;

    used.set(Mode::Delay(Duration::from_secs(3)));
    other.set(Mode::LoseReplyTo(MARK));
    with_timeout(client.kv().get(MARK).into_future()).await.unwrap();
    assert_eq!((used.take_marks(), other.take_marks()), (1, 1));
}

#[tokio::test]
async fn write_is_not_repeated_when_its_member_falls_silent() {
    let cluster = Cluster::single();
    let (client, used, other) = connect(&cluster).await;

    used.set(Mode::LoseReplies);
    let later_calls = async {
        client.kv().get("k").await.unwrap();
        client.kv().put("k", "v").await.unwrap();
    };
    tokio::select! {
        biased;
        result = client.kv().put(MARK, "v").into_future() => panic!("the write has ended: {result:?}"),
        () = with_timeout(later_calls) => {}
    }
    assert_eq!((used.take_marks(), other.take_marks()), (1, 0));
}

#[tokio::test]
async fn first_write_of_a_client_avoids_a_silent_member() {
    let cluster = Cluster::single();
    let (_, silent, other) = connect(&cluster).await;
    silent.set(Mode::BlackHole);

    // Each client starts at a random member.
    let writes = (0..16).map(|_| async { patient_client([&silent, &other]).kv().put(MARK, "v").await });
    with_timeout(futures::future::try_join_all(writes)).await.unwrap();
    assert_eq!((silent.take_marks(), other.take_marks()), (0, 16));
}

#[tokio::test]
async fn client_moves_to_the_faster_member_with_its_watch() {
    let cluster = Cluster::single();
    let (client, used, other) = connect(&cluster).await;
    let mut watch = client.watch("k").await.unwrap();

    used.set(Mode::Delay(Duration::from_millis(100)));
    wait_until("the client has moved", || async {
        client.kv().get(MARK).await.unwrap();
        other.take_marks() > 0
    })
    .await;

    used.set(Mode::BlackHole);
    let revision = client.kv().put("k", "v").await.unwrap();
    assert_eq!(with_timeout(watch.next()).await.unwrap().revision, revision);
}

#[tokio::test]
async fn client_with_ordered_endpoints_stays_at_a_slow_member() {
    let cluster = Cluster::single();
    let (client, used, other) = connect(&cluster).await;
    let client = client.ordered_endpoints();

    used.set(Mode::Delay(Duration::from_millis(30)));
    for _ in 0..20 {
        client.kv().get(MARK).await.unwrap();
    }
    assert_eq!(other.take_marks(), 0);
}
