//! Tests a client whose endpoints lead to two different clusters.

use std::time::Duration;

use tenure_client::{CLUSTER_CHANGED, Client, Error, Options};

use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, with_timeout};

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
async fn cluster_with_a_lower_revision_is_skipped() {
    let own = Side::start("own", 5).await;
    let other = Side::start("other", 1).await;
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
async fn client_moves_to_a_higher_revision_and_never_returns() {
    let old = Side::start("old", 1).await;
    let new = Side::start("new", 20).await;
    let client = pinned_client(&old, &new).await;
    // A cluster that the first session finds beside its own would be refused for good.
    new.proxy.set(Mode::Cut);
    let locked = client.lock("job").ttl(TIMEOUT).acquire().await.unwrap();
    assert_eq!(name(&client).await.unwrap(), "old");
    new.proxy.set(Mode::Pass);

    // Asking for the status of all endpoints is no reason to move.
    assert!(client.status().await.iter().all(|member| member.status.is_ok()));
    locked.check().unwrap();

    old.proxy.set(Mode::Cut);
    assert_eq!(name(&client).await.unwrap(), "new");
    assert!(matches!(locked.check(), Err(Error::Lost(text)) if text.contains(&new.id)));
    assert_eq!(locked.kv().put("name", "stale").await.unwrap_err().reason(), CLUSTER_CHANGED);
    locked.release().await.unwrap();

    let direct = old.cluster.client();
    for _ in 0..30 {
        direct.kv().put("name", "old").await.unwrap();
    }
    old.proxy.set(Mode::Pass);
    new.proxy.set(Mode::Cut);
    let text = name(&client).await.unwrap_err().to_string();
    assert!(text.contains("which this client has left"), "{text}");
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

    second.set(Mode::Cut);
    let text = name(&client).await.unwrap_err().to_string();
    assert!(text.contains("which has served beside it"), "{text}");
}

#[tokio::test]
async fn calls_and_watches_fail_if_only_a_wrong_cluster_is_left() {
    let mut cluster = Cluster::single();
    let client = cluster.client();
    client.kv().put("name", "own").await.unwrap();
    let mut watch = client.watch("name").await.unwrap();

    cluster.replace(0);

    let error = name(&client).await.unwrap_err();
    assert_eq!(error.reason(), CLUSTER_CHANGED);
    assert!(error.to_string().contains("restart the application"), "{error}");
    assert_eq!(with_timeout(watch.next()).await.unwrap_err(), error);
}
