//! Tests that closing asks work to stop, and records its result as it ended. The holder test covers
//! work that outlasts the TTL.

use std::future::pending;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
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
async fn job_that_completes_during_close_succeeds() {
    let write = async |held: Held| {
        assert!(!held.remaining().is_zero());
        held.kv().put("step", "last").await.unwrap();
    };
    assert_eq!(state_after_closing(write).await, RunState::Succeeded);
}

#[tokio::test]
async fn job_that_has_seen_the_close_fails() {
    assert_eq!(state_after_closing(async |held| drop(held.check())).await, RunState::Failed);
    assert_eq!(state_after_closing(async |held| drop(held.lost().await)).await, RunState::Failed);
    assert_eq!(state_after_closing(async |held| drop(held.session().check())).await, RunState::Failed);
}

#[tokio::test]
async fn job_that_close_drops_fails() {
    assert_eq!(state_after_closing(async |_| pending().await).await, RunState::Failed);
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
