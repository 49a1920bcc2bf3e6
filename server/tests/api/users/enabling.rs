//! Tests what happens to holders and waiters when authentication is enabled.

use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::Deadline;
use tenure_proto::tenure::v1::{BeatRequest, InspectLockRequest, ReleaseLockRequest};
use tonic::Code;

use super::TIMEOUT;
use super::callers::{Change, User, enable_auth, start_server};

async fn waiting_sessions(user: &User) -> Vec<i64> {
    let inspect = user.request(InspectLockRequest { name: "job".into(), limit: 10 });
    let state = LocksClient::new(user.channel.clone()).inspect(inspect).await.unwrap().into_inner();
    state.waiters.iter().map(|waiter| waiter.session_id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_and_waiter_continue_after_authentication_is_enabled() {
    let server = start_server(&[]);
    let anonymous = User::anonymous(&server).await;
    // A change of users succeeds only once the feature level is raised.
    anonymous.change(Change::Role("jobs")).await;
    anonymous.change(Change::Allow("jobs", "/_tenure/lock/job/", "/_tenure/lock/job0")).await;

    let holder = anonymous.open_session().await;
    let waiter = anonymous.open_session().await;
    let token = anonymous.acquire("job", holder).await.unwrap();
    let caller = anonymous.clone();
    let waiting = tokio::spawn(async move { caller.acquire("job", waiter).await });
    let deadline = Deadline::after(TIMEOUT);
    while waiting_sessions(&anonymous).await.is_empty() {
        assert!(deadline.pause(), "the waiter did not join the queue");
    }

    enable_auth(&server).await;
    User::login(&server, "root").await.change(Change::Grant("app", "jobs")).await;
    assert_eq!(waiting.await.unwrap().unwrap_err().message(), "etcdserver: user name is empty");
    let app = User::login(&server, "app").await;
    assert_eq!(waiting_sessions(&app).await, [waiter]);

    let mut sessions = SessionsClient::new(app.channel.clone());
    let beat = || BeatRequest { sessions: vec![holder], ..BeatRequest::default() };
    assert!(sessions.beat(app.request(beat())).await.unwrap().into_inner().beats[0].ttl > 0);
    let stranger = User::login(&server, "nobody").await;
    assert_eq!(sessions.beat(stranger.request(beat())).await.unwrap_err().code(), Code::PermissionDenied);

    let release = ReleaseLockRequest { name: "job".into(), token, ..ReleaseLockRequest::default() };
    LocksClient::new(app.channel.clone()).release(app.request(release)).await.unwrap();
    assert!(app.acquire("job", waiter).await.unwrap() > token);
}
