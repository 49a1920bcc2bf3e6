//! Tests calls whose response is lost. A read is repeated at another member. A write is reported as
//! unknown and sent only once.

use std::assert_matches;
use std::time::Duration;

use tenure_client::proto::tenure::v1::SetInstanceRequest;
use tenure_client::proto::tenure::v1::set_instance_request::Change;
use tenure_client::{Client, Error, Options};

use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until};

fn short_timeouts() -> Options {
    Options {
        request_timeout: Duration::from_secs(20),
        attempt_timeout: Duration::from_millis(500),
        ping_interval: Duration::from_millis(200),
        ping_timeout: Duration::from_millis(200),
        ..Options::default()
    }
}

#[tokio::test]
async fn lost_write_response_gives_unknown_outcome_without_retry() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let direct = cluster.client().kv();
    // The client knows another member, but must not send a write with an unknown outcome there.
    let endpoints = format!("{},{}", proxy.endpoint, cluster.endpoint());

    for _ in 0..4 {
        let client = Client::with_options(&endpoints, short_timeouts()).unwrap();
        let version = |found: tenure_client::Found| found.first().map_or(0, |pair| pair.version);
        let before = version(direct.get("k").await.unwrap());
        proxy.set(Mode::Pass);
        client.status().await;

        proxy.set(Mode::LoseReplies);
        match client.kv().put("k", "v").await {
            Err(Error::Unknown(_)) | Ok(_) => {}
            Err(other) => panic!("expected success or an unknown outcome, got: {other}"),
        }

        // The write may still have been in progress when the client stopped waiting.
        wait_until("the write is applied", || async { version(direct.get("k").await.unwrap()) > before })
            .await;
        assert_eq!(version(direct.get("k").await.unwrap()), before + 1);
        proxy.set(Mode::Cut);
    }
}

#[tokio::test]
async fn unconditional_change_of_an_instance_is_not_repeated() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let other = Proxy::start(cluster.endpoint()).await;
    let endpoints = format!("{},{}", proxy.endpoint, other.endpoint);
    let client = Client::with_options(&endpoints, short_timeouts()).unwrap().ordered_endpoints();
    let _registered = cluster.client().registry().instance("web", "a").register().await.unwrap();
    other.set(Mode::Cut);
    client.kv().get("k").await.unwrap();
    other.set(Mode::Pass);

    proxy.set(Mode::LoseReplies);
    let change = Some(Change::Maintenance(true));
    let request = SetInstanceRequest { service: "web".into(), id: "a".into(), change, ..Default::default() };
    let result = client.admin().set_instance(request).await;
    assert_matches!(result, Err(Error::Unknown(_)));
}

#[tokio::test]
async fn reads_fail_over_to_the_next_member() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    cluster.client().kv().put("k", "v").await.unwrap();
    let unreachable = format!("127.0.0.1:{}", tenure_harness::free_port());
    let endpoints = format!("{unreachable},{},{}", proxy.endpoint, cluster.endpoint());

    for mode in [Mode::LoseReplies, Mode::BlackHole, Mode::Cut] {
        proxy.set(mode);
        // Each client starts with a random member, so several are needed to cover all of them.
        for _ in 0..5 {
            let client = Client::with_options(&endpoints, short_timeouts()).unwrap();
            let found =
                tokio::time::timeout(TIMEOUT, client.kv().get("k").into_future()).await.unwrap().unwrap();
            assert_eq!(found.first().unwrap().value, "v");
        }
    }
}

#[tokio::test]
async fn unsent_write_fails_over_or_reports_unavailable() {
    let cluster = Cluster::single();
    let unreachable = format!("127.0.0.1:{}", tenure_harness::free_port());
    let options = Options { request_timeout: Duration::from_millis(500), ..short_timeouts() };

    let error = Client::with_options(&unreachable, options).unwrap().kv().put("k", "v").await.unwrap_err();
    assert_matches!(&error, Error::Unavailable(text) if text.contains(&unreachable));

    for _ in 0..5 {
        let endpoints = format!("{unreachable},{}", cluster.endpoint());
        Client::with_options(&endpoints, short_timeouts()).unwrap().kv().put("k", "v").await.unwrap();
    }
}

#[tokio::test]
async fn client_keeps_working_after_a_member_is_killed() {
    let mut cluster = Cluster::with_members(3);
    let client = Client::with_options(&cluster.endpoints.join(","), short_timeouts()).unwrap();
    client.kv().put("k", "before").await.unwrap();

    cluster.kill(0);
    wait_until("a write succeeds", || async { client.kv().put("k", "after").await.is_ok() }).await;
    assert_eq!(client.kv().get("k").await.unwrap().first().unwrap().value, "after");
}

#[tokio::test]
async fn owner_id_is_reused_only_if_no_request_can_still_arrive() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let client = Client::connect(&proxy.endpoint).unwrap();
    let lock = client.lock("reused").session(&client.session(Duration::from_mins(10)).await.unwrap());
    let direct = cluster.client().lock("reused");
    let owner = async || direct.inspect().await.unwrap().holders.remove(0).owner_id;
    let next_owner = async || lock.run(|_| owner()).await.unwrap();
    wait_until("an owner id is reused", || async { next_owner().await == next_owner().await }).await;

    let mut locked = lock.acquire().await.unwrap();
    locked.downgrade().await.unwrap();
    let converted = owner().await;
    locked.release().await.unwrap();
    assert_ne!(next_owner().await, converted);

    proxy.set(Mode::LoseReplyTo("reused"));
    let locked = lock.try_acquire().await.unwrap().unwrap();
    let repeated = owner().await;
    locked.release().await.unwrap();
    assert_ne!(next_owner().await, repeated);
}
