//! Tests sessions against a live member. A session lasts while a handle to it exists and members
//! can be reached. The client treats it as lost before the server ends it.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Client, Error, Loss, Options, Session, State};

use crate::fixture::grpc_proxy::{GrpcProxy, Opens, Streams};
use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until};

/// Short, but long enough for the server's election timeout.
const TTL: Duration = Duration::from_secs(5);

#[tokio::test]
async fn cluster_that_does_not_track_acquisitions_is_refused() {
    let cluster = Cluster::single();
    let proxy = GrpcProxy::start_with(cluster.endpoint(), Streams::Refused, Opens::Untracked).await;
    let client = Client::connect(&proxy.endpoint).unwrap();

    for error in [client.session(TTL).await.err(), client.lock("x").try_acquire().await.err()] {
        let error = error.expect("the cluster was accepted");
        assert_eq!(error.reason(), "UNTRACKED");
        assert_eq!(error.to_string(), "the cluster does not track acquisitions; upgrade all its members");
    }
}

#[tokio::test]
async fn plain_lease_is_renewed_but_gets_no_grant() {
    let cluster = Cluster::single();
    let proxy = GrpcProxy::start_with(cluster.endpoint(), Streams::Refused, Opens::Unimplemented).await;
    let client = Client::connect(&proxy.endpoint).unwrap();

    let session = client.session(TTL).await.unwrap();
    wait_for_renewal(&session, TTL).await;
    client.kv().put("leased", "").lease(session.id()).await.unwrap();

    let error = client.lock("x").session(&session).try_acquire().await.err().expect("the lock was granted");
    assert_eq!(error.to_string(), "the server has no Sessions service, which locks and elections need");
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn session_is_renewed_only_while_a_handle_exists() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let session = client.session(TTL).await.unwrap();
    client.kv().put("leased", "").lease(session.id()).await.unwrap();

    // Four renewals take longer than the TTL, so the session would expire without them.
    let other_handle = session.clone();
    drop(session);
    for _ in 0..4 {
        wait_for_renewal(&other_handle, TTL).await;
    }
    assert!(!other_handle.remaining().is_zero());
    assert!(client.kv().get("leased").await.unwrap().first().is_some());

    let id = other_handle.id();
    drop(other_handle);
    wait_until("the lease expires", || async { client.leases().time_to_live(id).await.unwrap().is_none() })
        .await;
    assert!(client.kv().get("leased").await.unwrap().first().is_none());
}

#[tokio::test]
async fn session_is_lost_on_the_client_before_it_expires() {
    let cluster = Cluster::single();
    let direct = cluster.client();
    for mode in [Mode::BlackHole, Mode::Cut] {
        let proxy = Proxy::start(cluster.endpoint()).await;
        let session = Client::connect(&proxy.endpoint).unwrap().session(TTL).await.unwrap();

        proxy.set(mode);
        let loss = tokio::time::timeout(TIMEOUT, session.lost()).await.unwrap();
        assert_eq!(loss, Loss::NotRenewed);
        assert!(session.check().is_err() && session.remaining().is_zero());

        // The server never ends a lease before its TTL has passed, so the lease still exists.
        let ttl = direct.leases().time_to_live(session.id()).await.unwrap();
        assert!(ttl.is_some(), "the lease expired before the session was lost ({mode:?})");

        // A lost session stays lost, even if the network recovers.
        proxy.set(Mode::Pass);
        assert_eq!(session.state(), State::Lost(Loss::NotRenewed));
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn doubtful_session_recovers_after_reconnecting() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let session = Client::connect(&proxy.endpoint).unwrap().session(TTL * 4).await.unwrap();

    proxy.set(Mode::Cut);
    wait_until("the session is doubtful", || async { session.state() == State::Doubtful }).await;
    assert!(session.check().is_ok());

    proxy.set(Mode::Pass);
    wait_until("the session is held again", || async { session.state() == State::Held }).await;
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn each_renewal_attempt_behind_one_address_gets_a_new_connection() {
    let cluster = Cluster::single();
    let proxy = Proxy::start(cluster.endpoint()).await;
    // No connection would be replaced for its age within the TTL.
    let options = Options { connect_timeout: TIMEOUT, ..Options::default() };
    let session = Client::with_options(&proxy.endpoint, options).unwrap().session(TTL * 4).await.unwrap();

    proxy.set(Mode::Unlucky(2));
    wait_until("the session is doubtful", || async { session.state() == State::Doubtful }).await;
    wait_until("the renewal is decided", || async { session.state() != State::Doubtful }).await;
    assert_eq!(session.state(), State::Held);
}

#[tokio::test]
async fn revoked_session_is_lost_at_the_next_renewal() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let session = client.session(TTL).await.unwrap();

    client.leases().revoke(session.id()).await.unwrap();
    assert_eq!(tokio::time::timeout(TIMEOUT, session.lost()).await.unwrap(), Loss::Ended);
    assert_matches!(session.check(), Err(Error::Lost(_)));
}

#[tokio::test]
async fn close_ends_the_session_on_client_and_server() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let session = client.session(Duration::from_mins(10)).await.unwrap();
    let observer = session.clone();
    let other_handle = session.clone();

    session.close().await.unwrap();

    assert_eq!(observer.lost().await, Loss::Closed);
    assert_eq!(other_handle.state(), State::Lost(Loss::Closed));
    assert_eq!(client.leases().time_to_live(observer.id()).await.unwrap(), None);
}

#[tokio::test]
async fn session_survives_the_loss_of_a_member() {
    let mut cluster = Cluster::with_members(3);
    let client = cluster.client();
    let ttl = Duration::from_secs(15);
    let session = client.session(ttl).await.unwrap();

    cluster.kill(1);
    wait_for_renewal(&session, ttl).await;
    assert!(session.check().is_ok());
}

/// Waits for a renewal. Renewals are due after a third of the TTL, so the time left does not fall
/// far below two thirds.
async fn wait_for_renewal(session: &Session, ttl: Duration) {
    wait_until("a renewal is near", || async { session.remaining_at_server() < ttl.mul_f64(0.8) }).await;
    wait_until("the session is renewed", || async { session.remaining_at_server() > ttl.mul_f64(0.9) }).await;
}
