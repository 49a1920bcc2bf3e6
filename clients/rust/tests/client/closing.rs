//! Tests that closing asks work to stop, and records its job as failed. The holder test covers
//! work that outlasts the TTL.

use std::future::pending;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tenure_client::proto::tenure::v1::TransferRequest;
use tenure_client::{Client, Error, Held, Options, RunState};

use crate::fixture::{Cluster, wait_until, with_timeout};

/// Runs a job that closes its client and then does `rest`. Returns the recorded state.
async fn state_after_closing(rest: impl AsyncFnOnce(Held)) -> RunState {
    let cluster = Cluster::single();
    let client = cluster.client();
    let job = client.lock("job").ttl(Duration::from_secs(600)).once_per(Duration::from_secs(3600));
    let work = async |held: Held, _| {
        held.check()?;
        client.close().await?;
        rest(held).await;
        Ok::<(), Error>(())
    };
    let result = with_timeout(job.run(work)).await;

    let lock = cluster.client().lock("job");
    wait_until("the lock is free", || async { lock.inspect().await.unwrap().holders.is_empty() }).await;
    let state = lock.last_run().await.unwrap().unwrap().state;
    assert_eq!(matches!(result, Err(Error::Lost(_))), state == RunState::Failed);
    state
}

#[tokio::test]
async fn job_can_write_during_close_but_fails() {
    let write = async |held: Held| {
        assert!(!held.remaining().is_zero());
        held.kv().put("step", "last").await.unwrap();
    };
    assert_eq!(state_after_closing(write).await, RunState::Failed);
}

#[tokio::test]
async fn job_that_close_drops_fails() {
    assert_eq!(state_after_closing(async |_| pending().await).await, RunState::Failed);
}

#[tokio::test]
async fn close_leaves_a_handle_to_expire() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let session = client.session(Duration::from_secs(600)).await.unwrap();
    let locked = client.lock("job").session(&session).acquire().await.unwrap();
    let waiter = client.lock("job").session(&session);
    let waiting = tokio::spawn(async move { waiter.acquire().await.map(drop) });
    let lock = cluster.client().lock("job");
    wait_until("the waiter queues", || async { !lock.inspect().await.unwrap().waiters.is_empty() }).await;

    with_timeout(client.close()).await.unwrap();
    assert!(locked.check().is_err() && waiting.await.unwrap().is_err());
    let state = lock.inspect().await.unwrap();
    assert_eq!((state.holders.len(), state.waiters.len()), (1, 0));
}

#[tokio::test]
async fn registration_outlasts_an_outage_at_its_start() {
    let mut cluster = Cluster::single();
    cluster.kill(0);
    let options = Options { request_timeout: Duration::from_millis(500), ..Options::default() };
    let client = Client::with_options(cluster.endpoint(), options).unwrap();
    let instance = client.registry().instance("web", "a").endpoint("", "127.0.0.1", 80);
    assert!(instance.clone().register_now().await.is_err_and(|error| error.is_temporary()));

    let registered = instance.register().await.unwrap();
    assert!(with_timeout(registered.next_failure()).await.is_temporary());
    cluster.restart(0);
    let resolver = cluster.client().registry().resolve("web").await.unwrap();
    wait_until("the instance is registered", || async { resolver.pick().is_some() }).await;
}

#[tokio::test]
async fn shutdown_keeps_a_lock_until_its_handle_is_released() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let locked = client.lock("job").acquire().await.unwrap();

    let closing = client.clone();
    let shutdown = tokio::spawn(async move { closing.shutdown(Duration::ZERO).await });
    with_timeout(locked.lost()).await;
    assert!(matches!(client.lock("other").try_acquire().await, Err(Error::Closed)));
    locked.kv().put("step", "last").await.unwrap();
    assert!(cluster.client().lock("job").try_acquire().await.unwrap().is_none());

    locked.release().await.unwrap();
    with_timeout(shutdown).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn blocked_runtime_is_not_taken_for_a_silent_member() {
    let cluster = Cluster::single();
    // The timeout of HTTP/2 pings belongs to hyper, and does count blocked time.
    let options = Options { ping_interval: Duration::from_secs(600), ..Options::default() };
    let client = Client::with_options(cluster.endpoint(), options).unwrap();
    let session = client.session(Duration::from_secs(15)).await.unwrap();
    let mut events = client.connection_events();

    // The renewal falls due in the first step, and is in flight during the second.
    for seconds in [6, 3] {
        std::thread::sleep(Duration::from_secs(seconds));
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
    }

    wait_until("the session is renewed", || async { session.remaining() > Duration::from_secs(9) }).await;
    assert_eq!(events.next().now_or_never(), None);
}

#[tokio::test]
async fn transfer_stops_a_leader_that_does_not_await_handovers() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let election = client.election("db");
    let candidate = election.candidate("old");

    let (successor, outcome) = with_timeout(candidate.run(async |term| {
        let next = election.candidate("next");
        let successor = tokio::spawn(async move { next.run(async |term| term.epoch()).await });
        wait_until("the target stands", || async { !election.leader().await.unwrap().candidates.is_empty() })
            .await;

        let request = TransferRequest {
            name: "db".into(),
            transfer_id: "t".into(),
            to_candidate_id: "next".into(),
            ..Default::default()
        };
        client.admin().transfer(request).next().await.unwrap();
        assert_eq!(Err(term.lost().await), term.check());

        wait_until("the cluster knows", || async { election.leader().await.unwrap().term.unwrap().stopping })
            .await;
        (successor, term.kv().put("step", "last").await.map(drop))
    }))
    .await
    .unwrap();

    assert_eq!(outcome, Ok(()));
    assert_eq!(with_timeout(successor).await.unwrap(), Ok(2));
}
