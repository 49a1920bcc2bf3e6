//! Tests watches and observers of a cluster that loses its history but keeps its ID.

use tenure_client::{Client, Error, ObserverEvent};

use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, wait_until, with_timeout};

/// Raises the revision by `count`, and returns it.
async fn advance(client: &Client, count: usize) -> i64 {
    let mut revision = 0;
    for _ in 0..count {
        revision = client.kv().put("other", "").await.unwrap();
    }
    revision
}

#[tokio::test]
async fn watches_fail_if_the_revision_went_back_and_new_ones_work() {
    let mut cluster = Cluster::revertible();
    let client = cluster.client();
    let revision = advance(&client, 5).await;
    let running = client.watch("k").await.unwrap();

    cluster.revert();
    let late = client.watch("k").from(revision + 1).await.unwrap();
    for mut watch in [running, late] {
        assert_eq!(with_timeout(watch.next()).await.unwrap_err(), Error::Compacted { at: 0 });
    }

    let revision = client.kv().get("k").await.unwrap().revision;
    let mut watch = client.watch("k").from(revision + 1).await.unwrap();
    let written = client.kv().put("k", "v").await.unwrap();
    assert_eq!(with_timeout(watch.next()).await.unwrap().revision, written);
}

#[tokio::test]
async fn jump_over_a_lost_revision_ends_a_running_watch_and_a_new_one() {
    let mut cluster = Cluster::revertible();
    let client = cluster.client();
    let revision = advance(&client, 5).await;
    let mut running = client.watch("k").await.unwrap();

    cluster.revert_with_jumps();
    let _locked = cluster.client().lock("job").acquire().await.unwrap();
    let written = client.kv().put("k", "v").await.unwrap();
    assert_eq!(with_timeout(running.next()).await.unwrap_err(), Error::Compacted { at: 0 });

    let mut late = client.watch("k").from(revision + 1).await.unwrap();
    let Err(Error::Compacted { at }) = with_timeout(late.next()).await else { panic!("the watch continues") };
    let mut current = client.watch("k").from(at).await.unwrap();
    assert_eq!(with_timeout(current.next()).await.unwrap().revision, written);
}

#[tokio::test]
async fn watch_waits_for_a_future_revision() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let start = advance(&client, 1).await + 30;
    let mut watch = client.watch("other").from(start).await.unwrap();

    let (change, _) = tokio::join!(with_timeout(watch.next()), advance(&client, 30));
    assert_eq!(change.unwrap().revision, start);
}

#[tokio::test]
async fn resolver_follows_a_cluster_that_has_passed_its_revision_again() {
    let mut cluster = Cluster::revertible();
    let proxy = Proxy::start(cluster.endpoint()).await;
    advance(&cluster.client(), 10).await;
    let resolver = Client::connect(&proxy.endpoint).unwrap().registry().resolve("web").await.unwrap();

    proxy.set(Mode::Cut);
    cluster.revert();
    let direct = cluster.client();
    let _registered = direct.registry().instance("web", "new").register().await.unwrap();
    advance(&direct, 20).await;
    proxy.set(Mode::Pass);

    wait_until("the instance is known", || async { resolver.instances().len() == 1 }).await;
}

#[tokio::test]
async fn observer_reports_another_leader_or_value_under_the_same_epoch_and_token() {
    let mut cluster = Cluster::revertible();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let mut observer = Client::connect(&proxy.endpoint).unwrap().election("e").observe();

    for (id, value, expected) in [("a", "1", "a leads"), ("b", "1", "b leads"), ("b", "2", "2")] {
        cluster.revert();
        let candidate = cluster.client().election("e").candidate(id).value(value);
        // The observer must not see the end of the term.
        let event = candidate.run(async |_| {
            proxy.set(Mode::Pass);
            let event = observer.next().await.unwrap();
            proxy.set(Mode::Cut);
            event
        });

        let observed = match with_timeout(event).await.unwrap() {
            ObserverEvent::Started(term) => format!("{} leads", term.leader.unwrap().id),
            ObserverEvent::Proclaimed(proclaimed) => proclaimed.value,
            other => panic!("{other:?}"),
        };
        assert_eq!(observed, expected);
    }
}

#[tokio::test]
async fn reconnect_invalidates_a_watch_whose_revision_was_passed_again() {
    let mut cluster = Cluster::revertible();
    let client = cluster.client();
    client.kv().put("k", "lost").await.unwrap();
    let watch = client.watch("k").await.unwrap();

    cluster.revert();
    advance(&cluster.client(), 5).await;
    with_timeout(watch.invalidated()).await.unwrap();
}
