//! Tests a client whose endpoints lead to two different clusters.

use std::time::{Duration, Instant};

use tenure_client::{CLUSTER_CHANGED, Client, Error, Options, TWO_CLUSTERS};
use tokio::sync::mpsc;

use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until, with_timeout};

/// A cluster behind a proxy. Its key `name` has the cluster's name.
struct Side {
    cluster: Cluster,
    proxy: Proxy,
    id: String,
}

impl Side {
    async fn start(name: &str, writes: usize) -> Side {
        let cluster = Cluster::single();
        let client = cluster.client();
        for _ in 0..writes {
            client.kv().put("name", name).await.unwrap();
        }

        let status = client.status().await.remove(0).status.unwrap();
        let id = format!("{:x}", status.header.unwrap().cluster_id);
        Side { proxy: Proxy::start(cluster.endpoint()).await, cluster, id }
    }
}

async fn name(client: &Client) -> Result<String, Error> {
    let found = client.kv().get("name").await?;
    Ok(String::from_utf8(found.first().unwrap().value.to_vec()).unwrap())
}

/// Returns a client of both clusters that has pinned `first`.
async fn pinned_client(first: &Side, second: &Side) -> Client {
    let endpoints = format!("{},{}", first.proxy.endpoint, second.proxy.endpoint);
    let options = Options { request_timeout: Duration::from_secs(3), ..Options::default() };
    let client = Client::with_options(&endpoints, options).unwrap();

    second.proxy.set(Mode::Cut);
    name(&client).await.unwrap();
    second.proxy.set(Mode::Pass);
    client
}

#[tokio::test]
async fn other_cluster_is_skipped_while_an_endpoint_is_silent() {
    let own = Side::start("own", 1).await;
    let other = Side::start("other", 5).await;
    let client = pinned_client(&own, &other).await;
    let session = client.session(TIMEOUT).await.unwrap();

    own.proxy.set(Mode::Cut);
    let text = name(&client).await.unwrap_err().to_string();
    assert!(text.contains(&own.id) && text.contains(&other.id), "{text}");
    client.kv().put("name", "misplaced").await.unwrap_err();
    assert_eq!(name(&other.cluster.client()).await.unwrap(), "other");

    own.proxy.set(Mode::Pass);
    assert_eq!(name(&client).await.unwrap(), "own");
    session.check().unwrap();
}

#[tokio::test]
async fn client_stays_with_its_cluster_and_never_adopts_one_that_served_beside_it() {
    let own = Side::start("own", 1).await;
    let stray = Side::start("stray", 20).await;
    let second = Proxy::start(own.cluster.endpoint()).await;
    let endpoints = format!("{},{},{}", own.proxy.endpoint, stray.proxy.endpoint, second.endpoint);
    let options = Options { request_timeout: Duration::from_secs(3), ..Options::default() };
    let client = Client::with_options(&endpoints, options).unwrap().ordered_endpoints();
    [&stray.proxy, &second].iter().for_each(|proxy| proxy.set(Mode::Cut));
    assert_eq!(name(&client).await.unwrap(), "own");
    [&stray.proxy, &second].iter().for_each(|proxy| proxy.set(Mode::Pass));

    own.proxy.set(Mode::Cut);
    assert_eq!(name(&client).await.unwrap(), "own");

    assert_eq!(client.lock("job").acquire().await.err().unwrap().reason(), TWO_CLUSTERS);

    second.set(Mode::Cut);
    let text = name(&client).await.unwrap_err().to_string();
    assert!(text.contains("which has served beside it"), "{text}");
}

#[tokio::test]
async fn nothing_is_granted_while_two_clusters_serve() {
    let own = Side::start("own", 1).await;
    let other = Side::start("other", 1).await;
    let client = pinned_client(&own, &other).await;
    other.proxy.set(Mode::Delay(Duration::from_millis(100)));

    let error = client.lock("job").acquire().await.err().unwrap();
    assert_eq!(error.reason(), TWO_CLUSTERS);
    for side in [&own, &other] {
        let expected = format!("{} is in cluster {}", side.proxy.endpoint, side.id);
        assert!(error.to_string().contains(&expected), "{error}");
    }
    let candidate = client.election("e").candidate("a");
    assert_eq!(candidate.run(async |_| ()).await.unwrap_err().reason(), TWO_CLUSTERS);
    assert!(error.is_temporary());
    assert_eq!(name(&client).await.unwrap(), "own");

    other.proxy.set(Mode::Cut);
    client.lock("job").run(async |_| ()).await.unwrap();
}

#[tokio::test]
async fn late_second_cluster_spares_holders_but_not_waiters() {
    let own = Side::start("own", 1).await;
    let other = Side::start("other", 1).await;
    let client = pinned_client(&own, &other).await;
    other.proxy.set(Mode::Cut);
    let lock = client.lock("job").ttl(TIMEOUT);
    let locked = lock.acquire().await.unwrap();

    let meet_other_and_release = async {
        wait_until("the waiter is queued", || async { lock.inspect().await.unwrap().waiters.len() == 1 })
            .await;
        other.proxy.set(Mode::Pass);
        own.proxy.set(Mode::Cut);
        assert!(name(&client).await.unwrap_err().to_string().contains(&other.id));
        own.proxy.set(Mode::Pass);
        wait_until("the client has returned to its cluster", || async { name(&client).await.is_ok() }).await;

        locked.check().unwrap();
        locked.release().await.unwrap();
    };
    let (waited, ()) = tokio::join!(with_timeout(lock.acquire()), meet_other_and_release);

    assert_eq!(waited.err().unwrap().reason(), TWO_CLUSTERS);
    assert!(own.cluster.client().lock("job").acquire_within(TIMEOUT / 2).await.unwrap().is_some());
}

#[tokio::test]
async fn cluster_without_a_quorum_blocks_nothing() {
    let own = Side::start("own", 1).await;
    let mut cluster = Cluster::with_members(2);
    let follower = 1 - cluster.leader().await;
    cluster.kill(1 - follower);
    let leftover =
        Side { proxy: Proxy::start(&cluster.endpoints[follower]).await, cluster, id: String::new() };
    let client = pinned_client(&own, &leftover).await;

    let is_granted = || async { client.lock("job").run(async |_| ()).await.is_ok() };
    wait_until("the member has noticed that it has no leader", is_granted).await;
}

#[tokio::test]
async fn first_request_waits_only_for_an_address_that_cannot_be_a_member() {
    for (members, waits) in [(2, false), (1, true)] {
        let cluster = Cluster::with_members(members);
        let own = Proxy::start(cluster.endpoint()).await;
        let hung = Proxy::start(cluster.endpoint()).await;
        hung.set(Mode::BlackHole);
        let client =
            Client::connect(&format!("{},{}", own.endpoint, hung.endpoint)).unwrap().ordered_endpoints();
        let session = client.session(TIMEOUT).await.unwrap();

        // The server refuses this name at once, so that the time includes no write.
        let began = Instant::now();
        let error = client.lock("").session(&session).try_acquire().await.err().unwrap();
        assert_eq!(error.reason(), "NAME_INVALID");
        assert_eq!(began.elapsed().as_secs() > 0, waits);
    }
}

#[tokio::test]
async fn calls_fail_until_the_client_follows_a_recreated_server() {
    const TTL: Duration = Duration::from_secs(3);
    let mut cluster = Cluster::single();
    let client = cluster.client();
    let lock = client.lock("job").ttl(TTL);
    let locked = lock.acquire().await.unwrap();
    let waiter = tokio::spawn({
        let lock = lock.clone().ttl(5 * TTL);
        async move { lock.acquire().await.err().unwrap() }
    });
    wait_until("the waiter is queued", || async { lock.inspect().await.unwrap().waiters.len() == 1 }).await;
    let candidate = client.election("e").candidate("a").ttl(TTL);
    let (sender, mut terms) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let lead = |term: tenure_client::Term| {
            sender.send(()).unwrap();
            async move { drop(term.lost().await) }
        };
        candidate.run_until(std::future::pending(), lead).await
    });
    with_timeout(terms.recv()).await.unwrap();
    let mut observer = client.election("e").observe();
    observer.next().await.unwrap();
    let mut watch = client.watch("name").await.unwrap();
    let _registered = client.registry().instance("web", "w1").ttl(TTL).register().await.unwrap();

    cluster.replace(0);

    let errors = [
        name(&client).await.unwrap_err(),
        with_timeout(watch.next()).await.unwrap_err(),
        with_timeout(waiter).await.unwrap(),
    ];
    for error in errors {
        assert_eq!(error.reason(), CLUSTER_CHANGED, "{error}");
        assert!(error.to_string().contains("for one TTL"), "{error}");
    }
    with_timeout(locked.lost()).await;

    let fresh = cluster.client();
    with_timeout(observer.next()).await.unwrap();
    with_timeout(terms.recv()).await.unwrap();
    assert_eq!(client.check_continuity().unwrap_err().reason(), CLUSTER_CHANGED);
    let resolver = fresh.registry().resolve("web").await.unwrap();
    wait_until("the instance is registered again", || async { resolver.instances().len() == 1 }).await;
}
