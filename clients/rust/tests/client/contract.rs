//! Tests that a grant ends on the server after its code has stopped, whatever interrupts that code,
//! and that clients recover from outages.

use std::assert_matches;
use std::future::pending;
use std::time::Duration;

use futures::StreamExt;
use tenure_client::proto::tenure::v1::{BreakLockRequest, DeposeRequest, ElectionResignRequest};
use tenure_client::{Client, ConnectionState, DEADLOCK, Error, ObserverEvent, Session};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, wait_until, with_timeout};

/// Starts a member and opens a session that no test can outlast, so that leaks do not expire.
async fn start() -> (Cluster, Client, Session) {
    let cluster = Cluster::single();
    let client = cluster.client();
    let session = client.session(Duration::from_mins(10)).await.unwrap();
    (cluster, client, session)
}

async fn is_free(client: &Client) -> bool {
    client.lock("x").try_acquire().await.unwrap().is_some()
}

async fn break_lock(client: &Client, token: i64) {
    let request = BreakLockRequest { name: "x".into(), token, ..Default::default() };
    assert!(client.admin().break_lock(request).await.unwrap().broken);
}

#[tokio::test]
async fn revoked_lock_is_acknowledged_after_its_work_has_returned() {
    let (_cluster, client, session) = start().await;
    let other = client.lock("other").session(&session).acquire().await.unwrap();

    let result = with_timeout(client.lock("x").session(&session).run(async |held| {
        break_lock(&client, held.token()).await;
        held.lost().await;
        assert!(!is_free(&client).await);
    }))
    .await;

    assert_matches!(result, Err(Error::Lost(_)));
    wait_until("the lock is free", || is_free(&client)).await;
    other.check().unwrap();
}

#[tokio::test]
async fn lost_or_released_grant_cannot_be_used() {
    let (_cluster, client, _) = start().await;
    let locked = client.lock("x").acquire().await.unwrap();
    break_lock(&client, locked.token()).await;
    with_timeout(locked.lost()).await;

    let mut started = false;
    locked.run(async |_| started = true).await.unwrap_err();
    assert!(!started);

    let session = client.session(Duration::from_mins(10)).await.unwrap();
    let mut locked = client.lock("x").session(&session).shared().acquire().await.unwrap();
    let before = locked.held();
    assert!(locked.upgrade().await.unwrap());
    assert!(client.lock("x").check_token(locked.token()).await.unwrap());
    locked.release().await.unwrap();
    assert!(before.check().is_err());
}

#[tokio::test]
async fn term_that_ended_during_a_disconnection_is_lost() {
    let (cluster, direct, _) = start().await;
    let proxy = Proxy::start(cluster.endpoint()).await;
    let client = Client::connect(&proxy.endpoint).unwrap();
    let session = client.session(Duration::from_mins(10)).await.unwrap();

    for stand_again in [false, true] {
        let candidate = client.election("e").candidate("a").session(&session);
        let result = with_timeout(candidate.run(async |term| {
            proxy.set(Mode::Cut);
            let name = "e".to_owned();
            let token = term.token();
            if stand_again {
                let url = format!("http://{}", cluster.endpoint());
                let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy();
                let mut raw = tenure_grpc::tenure_v1::elections_client::ElectionsClient::new(channel);
                raw.resign(ElectionResignRequest { name, token, stand_again, ..Default::default() })
                    .await
                    .unwrap();
            } else {
                direct.admin().depose(DeposeRequest { name, token, ..Default::default() }).await.unwrap();
            }
            proxy.set(Mode::Pass);
            term.lost().await
        }));

        assert_matches!(result.await, Err(Error::Lost(_)));
        with_timeout(direct.election("e").candidate("b").run(async |_| ())).await.unwrap();
    }
}

#[tokio::test]
async fn cancelled_and_panicking_holders_release_their_grants() {
    let (_cluster, client, session) = start().await;
    let lock = client.lock("x").session(&session);
    let candidate = client.election("e").candidate("a").session(&session);

    for limit in (0..20).map(Duration::from_millis) {
        timeout(limit, lock.run(|_| pending::<()>())).await.unwrap_err();
        timeout(limit, candidate.run(|_| pending::<()>())).await.unwrap_err();
    }

    let locking = tokio::spawn(async move { lock.run(|_| async { panic!("in the work") }).await });
    let leading = tokio::spawn(async move { candidate.run(|_| async { panic!("in the work") }).await });
    assert!(with_timeout(locking).await.is_err() && with_timeout(leading).await.is_err());

    wait_until("the lock is free", || is_free(&client)).await;
    with_timeout(client.election("e").candidate("b").run(async |_| ())).await.unwrap();
    session.check().unwrap();
}

#[tokio::test]
async fn candidates_with_one_id_lead_in_turn() {
    let (_cluster, client, session) = start().await;
    let candidate = client.election("e").candidate("a").session(&session);
    let terms = (0..3).map(|_| candidate.run(async |term| term.epoch()));

    let mut epochs = with_timeout(futures::future::try_join_all(terms)).await.unwrap();
    epochs.sort_unstable();
    assert_eq!(epochs, [1, 2, 3]);
}

#[tokio::test]
async fn nested_acquisition_fails_if_it_would_deadlock() {
    let (_cluster, client, session) = start().await;
    let candidate = client.election("e").candidate("a").session(&session);
    let inner = with_timeout(candidate.run(|_| candidate.run(async |_| ()))).await.unwrap();
    assert_eq!(inner.unwrap_err().reason(), DEADLOCK);

    let shared = client.lock("x").shared();
    let inner = with_timeout(shared.run(async |_| {
        shared.run(async |_| ()).await.unwrap();

        let writer = client.lock("x");
        tokio::spawn(async move { writer.acquire().await });
        wait_until("a writer waits", || async { !shared.inspect().await.unwrap().waiters.is_empty() }).await;
        shared.run(async |_| ()).await
    }));
    assert_eq!(inner.await.unwrap().unwrap_err().reason(), DEADLOCK);
}

#[tokio::test]
async fn close_stops_the_work_before_releasing_resources() {
    let (cluster, client, session) = start().await;
    let other = cluster.client();
    let _registered = client.registry().instance("web", "w1").register().await.unwrap();
    let mut watch = client.watch("k").await.unwrap();

    let started = Notify::new();
    let lock = client.lock("x").session(&session);
    let work = lock.run(async |held| {
        started.notify_one();
        held.lost().await;
        assert!(!is_free(&other).await);
        pending::<()>().await;
    });
    let close = async {
        started.notified().await;
        client.close().await
    };
    let (work_result, close_result, watch_result) =
        with_timeout(futures::future::join3(work, close, watch.next())).await;

    assert_matches!(
        (work_result, close_result, watch_result),
        (Err(Error::Lost(_)), Ok(()), Err(Error::Closed))
    );
    assert_eq!(client.kv().get("k").await, Err(Error::Closed));
    assert!(other.registry().resolve("web").await.unwrap().instances().is_empty());
    wait_until("the lock is free", || is_free(&other)).await;
}

#[tokio::test]
async fn close_inside_critical_section_is_deferred_until_it_ends() {
    let (cluster, client, session) = start().await;
    let other = cluster.client();
    let mut was_free = None;
    let lock = client.lock("x").session(&session);
    let work = lock.run(async |_| {
        session.close().await.unwrap();
        client.close().await.unwrap();
        was_free = Some(is_free(&other).await);
    });

    assert_matches!(with_timeout(work).await, Err(Error::Lost(_)));
    assert_eq!(was_free, Some(false));
    wait_until("the lock is free", || is_free(&other)).await;
}

#[tokio::test]
async fn candidate_survives_outage_and_reports_connection_state() {
    use ConnectionState::{Connected, Lost, Suspended};

    let (cluster, direct, _) = start().await;
    let proxy = Proxy::start(cluster.endpoint()).await;
    let client = Client::connect(&proxy.endpoint).unwrap();
    let mut events = client.connection_events();
    let elected = Notify::new();

    let outage = async {
        elected.notified().await;
        proxy.set(Mode::Cut);
        for state in [Connected, Suspended, Lost] {
            while events.next().await.unwrap().state != state {}
        }
        proxy.set(Mode::Pass);
        elected.notified().await;

        let rival = direct.election("e").candidate("b");
        assert_eq!(rival.run_within(Duration::ZERO, async |_| ()).await, Ok(None));
    };
    let candidate = client.election("e").candidate("a").ttl(Duration::from_secs(5));
    let leading = candidate.run_until(outage, |term| {
        elected.notify_one();
        async move { drop(term.lost().await) }
    });

    with_timeout(leading).await.unwrap();
    let state = direct.election("e").leader().await.unwrap();
    assert!(state.vacant && state.candidates.is_empty());
}

#[tokio::test]
async fn durations_round_up_and_holder_identifies_its_process() {
    let (_cluster, client, _) = start().await;
    let lock = client.lock("x").ttl(Duration::from_millis(60_001));
    let _locked = lock.acquire().await.unwrap();

    let holder = lock.inspect().await.unwrap().holders.remove(0);
    assert_eq!(holder.ttl_s, 61);
    assert_eq!(holder.labels["pid"], std::process::id().to_string());
}

#[tokio::test]
async fn observer_resynchronizes_after_cluster_loses_history() {
    let mut cluster = Cluster::revertible();
    let mut observer = cluster.client().election("e").observe();

    // The second history is shorter than the first. The third reuses an epoch with a greater token.
    for (id, terms, writes) in [("first", 2, 0), ("second", 1, 0), ("third", 1, 10)] {
        cluster.revert();
        let client = cluster.client();
        for _ in 0..writes {
            client.kv().put("k", "v").await.unwrap();
        }

        for _ in 0..terms {
            let candidate = client.election("e").candidate(id).value(id);
            let observed = candidate.run(async |_| {
                while !matches!(observer.next().await.unwrap(), ObserverEvent::Started(term) if term.value == id) {}
            });
            with_timeout(observed).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn idle_watch_resumes_after_a_compaction() {
    let (cluster, direct, _) = start().await;
    let proxy = Proxy::start(cluster.endpoint()).await;
    let mut watch = Client::connect(&proxy.endpoint).unwrap().watch("k").await.unwrap();
    direct.kv().put("other", "1").await.unwrap();
    let revision = direct.kv().put("other", "2").await.unwrap();

    // Progress is invisible to the caller, so the watch idles for two of its intervals.
    timeout(Duration::from_secs(7), watch.next()).await.unwrap_err();
    proxy.set(Mode::Cut);
    direct.kv().compact(revision).await.unwrap();
    let revision = direct.kv().put("k", "v").await.unwrap();
    proxy.set(Mode::Pass);

    assert_eq!(with_timeout(watch.next()).await.unwrap().revision, revision);
}
