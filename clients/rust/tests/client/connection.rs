//! Tests the connection contract of the holder protocol. The end-to-end test of holders covers names
//! with several addresses, and the command line's tests cover TLS.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use tenure_client::proto::tenure::v1::KillSessionRequest;
use tenure_client::{Client, Error, Options, ReplaceableSession};
use tenure_harness::Server;

use crate::fixture::proxy::{Mode, Proxy};
use crate::fixture::{Cluster, TIMEOUT, wait_until, with_timeout};

const SHORT_TTL: Duration = Duration::from_secs(2);

fn impatient_client(endpoints: &str) -> Client {
    let options = Options { first_contact_timeout: Duration::from_millis(100), ..Options::default() };
    Client::with_options(endpoints, options).unwrap()
}

async fn wait_for_waiter(client: &Client) {
    wait_until("a client waits", || async { !client.lock("a").inspect().await.unwrap().waiters.is_empty() })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_move_from_a_learner_to_a_voter() {
    let mut cluster = tenure_harness::Cluster::start(1);
    let learner = cluster.prepare_member(&[0], &[]);
    let members = Client::connect(&cluster.endpoints()[0]).unwrap().members();
    members.add(vec![cluster.members[learner].launch.peer_url()], true).await.unwrap();
    cluster.start_members(&[learner]);

    // Each client starts at a random endpoint.
    for _ in 0..16 {
        Client::connect(&cluster.endpoints().join(",")).unwrap().kv().put("a", "b").await.unwrap();
    }

    let error = impatient_client(&cluster.endpoints()[learner]).kv().put("a", "b").await.unwrap_err();
    assert_matches!(&error, Error::Refused { text, .. } if text.contains("learner"));

    let lock = impatient_client(&cluster.endpoints()[learner]).lock("a");
    assert!(matches!(lock.acquire_within(Duration::from_millis(300)).await, Err(Error::Unavailable(_))));

    // A learner's refusal counts as a first contact, so the call waits for the voter.
    cluster.members[0].stop();
    let kv = impatient_client(&cluster.endpoints().join(",")).kv();
    assert!(tokio::time::timeout(Duration::from_secs(1), async { kv.put("a", "b").await }).await.is_err());
}

#[tokio::test]
async fn attempt_that_is_cut_short_does_not_hide_the_cause() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = Options { request_timeout: Duration::from_secs(3), ..Options::default() };
    let kv = Client::with_options(&listener.local_addr().unwrap().to_string(), options).unwrap().kv();

    // The first connection is closed, and later ones get no response.
    let (result, ()) = tokio::join!(async { kv.get("a").await }, async { drop(listener.accept().await) });

    let Err(Error::Unknown(text)) = result else { panic!("{result:?}") };
    assert!(!text.contains("did not respond") && !text.contains("Timeout"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_limit_covers_connecting() {
    let mut server = Server::start();
    server.stop();
    let client = impatient_client(&server.endpoint());
    let lock = client.lock("a");
    let candidate = client.election("b").candidate("c");

    let outage = async {
        // These give up while the waiters below are still trying.
        assert!(matches!(lock.acquire().await, Err(Error::Unavailable(_))));
        assert!(matches!(lock.acquire_within(Duration::from_millis(300)).await, Err(Error::Unavailable(_))));
        server.spawn();
    };
    let (locked, led, ()) =
        tokio::join!(lock.acquire_within(TIMEOUT), candidate.run_within(TIMEOUT, |_| async {}), outage);

    assert!(locked.unwrap().is_some());
    assert_eq!(led, Ok(Some(())));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_with_a_limit_outlasts_its_session() {
    let cluster = Cluster::single();
    let holder = cluster.client().lock("a").acquire().await.unwrap();
    let proxy = Proxy::start(cluster.endpoint()).await;
    let client = Client::connect(&proxy.endpoint).unwrap();
    let session = ReplaceableSession::open(&client, SHORT_TTL, BTreeMap::new(), None).await.unwrap();
    let first = session.current();
    let lock = client.lock("a").replaceable_session(&session);

    let outage = async {
        wait_for_waiter(&cluster.client()).await;
        proxy.set(Mode::Cut);
        with_timeout(first.lost()).await;
        proxy.set(Mode::Pass);
        holder.release().await.unwrap();
    };
    let (locked, ()) = tokio::join!(lock.acquire_within(TIMEOUT), outage);

    assert_eq!(locked.unwrap().unwrap().session().id(), session.current().id());
    assert_ne!(session.current().id(), first.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_waiter_does_not_queue_again() {
    let cluster = Cluster::single();
    let client = cluster.client();
    let lock = client.lock("a");
    let _holder = lock.acquire().await.unwrap();

    let kill = async {
        wait_for_waiter(&client).await;
        let session = lock.inspect().await.unwrap().waiters[0].session_id;
        client.admin().kill_session(KillSessionRequest { session, ..Default::default() }).await.unwrap();
    };
    let (locked, ()) = tokio::join!(lock.acquire_within(TIMEOUT), kill);

    assert!(matches!(locked, Err(Error::Lost(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_and_releases_pass_calls_that_use_all_streams() {
    let server = Server::start_with(&["--max-concurrent-streams=4"]);
    let client = Client::connect(&server.endpoint()).unwrap();
    let session = client.session(Duration::from_secs(6)).await.unwrap();
    let lock = client.lock("a").session(&session);
    let holder = lock.acquire().await.unwrap();

    // Each waiter occupies a stream.
    let mut waiters = tokio::task::JoinSet::new();
    for lock in vec![lock; 8] {
        waiters.spawn(async move { lock.run(|_| async {}).await });
    }
    wait_for_waiter(&Client::connect(&server.endpoint()).unwrap()).await;

    let previous = std::cell::Cell::new(Duration::MAX);
    wait_until("the session is renewed", || async {
        session.check().unwrap();
        previous.replace(session.remaining()) < previous.get()
    })
    .await;
    holder.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_limit_outlasts_a_full_quota() {
    let server = Server::start_with(&["--quota-backend-bytes=1048576"]);
    let client = Client::connect(&server.endpoint()).unwrap();
    let session = client.session(TIMEOUT).await.unwrap();
    for number in 0..32 {
        // The later writes fail, and raise the alarm.
        let _ = client.kv().put(format!("fill/{number}"), vec![0; 1 << 16]).await;
    }

    let wait = Duration::from_millis(300);
    for lock in [client.lock("a"), client.lock("a").session(&session)] {
        let start = std::time::Instant::now();
        assert_eq!(lock.acquire_within(wait).await.err().unwrap().reason(), "QUOTA");
        assert!(start.elapsed() >= wait);
    }
}
