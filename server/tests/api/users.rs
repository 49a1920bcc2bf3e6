//! Tests RBAC on real servers: the permissions that each method needs, and the effect of changes on
//! open calls and streams. `server/tests/gateway/users.rs` compares the responses with etcd's.

mod access;
mod audit;
mod built_in_roles;
mod callers;
mod enabling;
mod etcd_regressions;
mod guessing;
mod initial;
mod legacy;
mod multiplexer;
mod ownership;
mod records;
mod revocations;
mod settings;

use std::path::Path;
use std::time::Duration;

use futures::stream;
use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, BreakLockRequest, CloseSessionRequest, LockSpec, OpenSessionRequest,
    ReleaseLockRequest, acquire_lock_response, release_lock_response,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use callers::{Change, User, basic_auth, enable_auth, start_server};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A watch stream whose requests can be sent one by one.
async fn open_watch_stream(user: &User) -> (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>) {
    let (sender, requests) = mpsc::channel(4);
    let mut client = WatchClient::new(user.channel.clone());
    let stream = client.watch(user.request(ReceiverStream::new(requests))).await.unwrap();
    (sender, stream.into_inner())
}

fn watch(key: &str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

async fn next(stream: &mut Streaming<WatchResponse>) -> WatchResponse {
    tokio::time::timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap()
}

/// etcd keeps watches open in each of these cases.
#[tokio::test]
async fn watch_is_cancelled_before_first_unauthorized_event() {
    let server = start_server(&[]);
    let (anonymous_requests, mut anonymous) = open_watch_stream(&User::anonymous(&server).await).await;
    anonymous_requests.send(watch("/app/a")).await.unwrap();
    assert!(next(&mut anonymous).await.created);

    enable_auth(&server).await;
    let ended = next(&mut anonymous).await;
    let reason = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty";
    assert_eq!((ended.canceled, &*ended.cancel_reason), (true, reason), "it has no user");
    drop(anonymous_requests);
    let end = tokio::time::timeout(TIMEOUT, anonymous.message()).await;
    assert_eq!(end.unwrap().unwrap(), None, "a stream that can get no watcher ends");

    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    let (requests, mut stream) = open_watch_stream(&app).await;
    requests.send(watch("/app/a")).await.unwrap();
    assert!(next(&mut stream).await.created);
    root.put("/app/a").await.unwrap();
    assert_eq!(next(&mut stream).await.events.len(), 1);

    root.change(Change::Forbid("app", "/app/", "/app0")).await;
    root.put("/app/a").await.unwrap();
    let ended = next(&mut stream).await;
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!((ended.canceled, ended.events.len(), &*ended.cancel_reason), (true, 0, reason));

    root.change(Change::Allow("app", "/app/", "/app0")).await;
    requests.send(watch("/app/a")).await.unwrap();
    assert!(next(&mut stream).await.created, "the stream stays open");

    root.change(Change::Password("app", "new")).await;
    let ended = next(&mut stream).await;
    assert!(ended.canceled && ended.cancel_reason.ends_with("invalid auth token"), "{ended:?}");
    assert_eq!(app.put("/app/a").await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn lease_renewal_requires_write_permission_on_its_keys() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    let mut leases = LeaseClient::new(app.channel.clone());
    leases.lease_grant(app.request(LeaseGrantRequest { id: 7, ttl: 600 })).await.unwrap();
    let put = PutRequest { key: "/app/a".into(), lease: 7, ..PutRequest::default() };
    KvClient::new(app.channel.clone()).put(app.request(put)).await.unwrap();

    let renewal = LeaseKeepAliveRequest { id: 7 };
    let (sender, requests) = mpsc::channel(4);
    let requests = app.request(ReceiverStream::new(requests));
    let mut renewals = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    sender.send(renewal).await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 600);

    root.change(Change::Forbid("app", "/app/", "/app0")).await;
    sender.send(renewal).await.unwrap();
    assert_eq!(renewals.message().await.unwrap_err().code(), Code::PermissionDenied);
    let new_stream = leases.lease_keep_alive(app.request(stream::iter([renewal]))).await.unwrap();
    assert_eq!(new_stream.into_inner().message().await.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_on_every_member_and_across_restarts() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]);
    enable_auth(&cluster.members[0]).await;
    let root = User::login(&cluster.members[0], "root").await;
    let app = User::login(&cluster.members[0], "app").await;
    for member in &cluster.members {
        app.connect_to(member).await.put("/app/a").await.unwrap();
    }

    for member in 0..3 {
        cluster.members[member].stop();
        let other = root.connect_to(&cluster.members[(member + 1) % 3]).await;
        // A change of other users and roles while the member is away.
        let role = ["x", "y", "z"][member];
        other.change(Change::Role(role)).await;
        other.change(Change::Grant("nobody", role)).await;
        cluster.members[member].restart();
        app.connect_to(&cluster.members[member]).await.put("/app/a").await.unwrap();
        root.connect_to(&cluster.members[member]).await.put("other").await.unwrap();
    }

    root.connect_to(&cluster.members[1]).await.change(Change::Password("app", "new")).await;
    for server in &cluster.members {
        // The write is authorized when it is applied, so no member accepts it.
        assert_eq!(
            app.connect_to(server).await.put("/app/a").await.unwrap_err().code(),
            Code::Unauthenticated
        );
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn token_in_use_outlives_its_lifetime_across_a_restart() {
    const LIFETIME: Duration = Duration::from_secs(6);
    let mut server = start_server(&["--auth-token-ttl=6"]);
    enable_auth(&server).await;
    let unused = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;

    let logged_in = std::time::Instant::now();
    let mut uses = tokio::time::interval(LIFETIME / 20);
    while logged_in.elapsed() <= LIFETIME {
        uses.tick().await;
        app.put("/app/a").await.unwrap();
    }
    server.stop();
    server.restart();

    app.connect_to(&server).await.put("/app/a").await.unwrap();
    assert_eq!(unused.connect_to(&server).await.put("a").await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn lease_without_keys_belongs_to_the_user_who_granted_it() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let app = User::login(&server, "app").await;
    let other = User::login(&server, "nobody").await;
    let mut leases = LeaseClient::new(app.channel.clone());
    leases.lease_grant(app.request(LeaseGrantRequest { id: 7, ttl: 600 })).await.unwrap();

    let renewals = other.request(stream::iter([LeaseKeepAliveRequest { id: 7 }]));
    let renewal = leases.lease_keep_alive(renewals).await.unwrap().into_inner().message().await;
    assert_eq!(renewal.unwrap_err().code(), Code::PermissionDenied);
    let closed = SessionsClient::new(app.channel.clone())
        .close(other.request(CloseSessionRequest { session: 7 }))
        .await;
    assert_eq!(closed.unwrap_err().code(), Code::PermissionDenied);
    let revoked = leases.lease_revoke(other.request(LeaseRevokeRequest { id: 7 })).await;
    assert_eq!(revoked.unwrap_err().code(), Code::PermissionDenied);

    leases.lease_revoke(app.request(LeaseRevokeRequest { id: 7 })).await.unwrap();
}

#[tokio::test]
async fn http_keys_need_read_permission_only_for_reads_and_conditions() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    for change in [Change::Role("drop"), Change::AllowWrite("drop", "in"), Change::Grant("nobody", "drop")] {
        root.change(change).await;
    }

    let status = |password, method, path, condition: &str| {
        let headers = &format!("{}{condition}", basic_auth("nobody", password));
        let request = tenure_harness::http::Request { method, path, host: "127.0.0.1", headers, body: "" };
        request.send(server.launch.client_port).status
    };
    assert_eq!(status("nobody", "PUT", "/v1/keys/in", ""), 204);
    assert_eq!(status("nobody", "PUT", "/v1/keys/in?ttl=10m", ""), 204);
    assert_eq!(status("nobody", "GET", "/v1/keys/in", ""), 403);
    assert_eq!(status("nobody", "PUT", "/v1/keys/in", "If-Match: *\r\n"), 403);
    assert_eq!(status("mistyped", "DELETE", "/v1/keys/in", ""), 401);
    assert_eq!(status("nobody", "DELETE", "/v1/keys/in", ""), 204);
}

/// Returns whether a file below the directory contains the text.
fn dir_contains(dir: &Path, text: &str) -> bool {
    std::fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return dir_contains(&path, text);
        }

        let content = std::fs::read(&path).unwrap_or_default();
        content.windows(text.len()).any(|window| window == text.as_bytes())
    })
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn passwords_and_tokens_are_never_stored_or_logged() {
    const PASSWORD: &str = "correct-horse-battery-staple";
    let mut server = start_server(&["--log-level=debug"]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    root.change(Change::Password("app", PASSWORD)).await;

    let mut auth = AuthClient::new(root.channel.clone());
    let login = |password: &str| AuthenticateRequest { name: "app".into(), password: password.into() };
    let token = auth.authenticate(login(PASSWORD)).await.unwrap().into_inner().token;
    let wrong = format!("{PASSWORD}!");
    assert_eq!(auth.authenticate(login(&wrong)).await.unwrap_err().code(), Code::InvalidArgument);
    root.with_token(&token).put("/app/a").await.unwrap();
    let altered = root.with_token(&format!("{token}x"));
    assert_eq!(altered.put("/app/a").await.unwrap_err().code(), Code::Unauthenticated);

    let mut maintenance = MaintenanceClient::new(root.channel.clone());
    let mut backup = maintenance.snapshot(root.request(SnapshotRequest {})).await.unwrap().into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.message().await.unwrap() {
        bytes.extend_from_slice(&chunk.blob);
    }
    let metrics = tenure_harness::get(server.launch.client_port, "/metrics");
    server.stop();

    let user_record = b"uapp";
    assert!(bytes.windows(user_record.len()).any(|window| window == user_record), "the backup has the users");
    for secret in [PASSWORD, &*token] {
        assert!(!server.log().contains(secret), "the log has {secret}");
        assert!(!format!("{metrics:?}").contains(secret), "the metrics have {secret}");
        assert!(
            !bytes.windows(secret.len()).any(|window| window == secret.as_bytes()),
            "the backup has {secret}"
        );
        assert!(!dir_contains(&server.launch.data_dir, secret), "the data directory has {secret}");
    }
}

#[tokio::test]
async fn locks_and_sessions_enforce_permissions() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;

    let open = |user: &User| {
        let request = user.request(OpenSessionRequest { ttl: 600, ..OpenSessionRequest::default() });
        let mut sessions = SessionsClient::new(user.channel.clone());
        async move { sessions.open(request).await.unwrap().into_inner().session.unwrap().id }
    };
    let root_session = open(&root).await;
    let app_session = open(&app).await;

    let acquire = |user: &User, session_id: i64| {
        let lock = LockSpec { name: "jobs/nightly".into(), ..LockSpec::default() };
        let request = AcquireLockRequest {
            locks: vec![lock],
            session_id,
            owner_id: "me".into(),
            wait_ms: Some(0),
            ..AcquireLockRequest::default()
        };
        let request = user.request(request);
        let mut locks = LocksClient::new(user.channel.clone());
        async move { locks.acquire(request).await.map(tonic::Response::into_inner) }
    };

    assert_eq!(acquire(&app, app_session).await.unwrap_err().code(), Code::PermissionDenied);
    root.change(Change::Allow("app", "/_tenure/lock/jobs%2F", "/_tenure/lock/jobs%2G")).await;
    assert_eq!(
        acquire(&app, root_session).await.unwrap_err().code(),
        Code::PermissionDenied,
        "not its session"
    );
    let granted = acquire(&root, root_session).await.unwrap();
    assert_eq!(granted.outcome(), acquire_lock_response::Outcome::Granted);
    let token = granted.grants[0].token;

    // Knowing another user's token is not enough to end its grant or its session.
    let mut locks = LocksClient::new(app.channel.clone());
    let release = ReleaseLockRequest { name: "jobs/nightly".into(), token, ..ReleaseLockRequest::default() };
    for owner_id in ["", "me"] {
        let release = app.request(ReleaseLockRequest { owner_id: owner_id.into(), ..release.clone() });
        assert_eq!(locks.release(release).await.unwrap_err().code(), Code::PermissionDenied);
    }
    let break_request =
        BreakLockRequest { name: "jobs/nightly".into(), token, ..BreakLockRequest::default() };
    assert_eq!(locks.r#break(app.request(break_request)).await.unwrap_err().code(), Code::PermissionDenied);
    let mut sessions = SessionsClient::new(app.channel.clone());
    let close = |session| app.request(CloseSessionRequest { session });
    assert_eq!(sessions.close(close(root_session)).await.unwrap_err().code(), Code::PermissionDenied);

    let released = locks.release(root.request(release)).await.unwrap().into_inner();
    assert_eq!(released.outcome(), release_lock_response::Outcome::Released);
    let granted = acquire(&app, app_session).await.unwrap();
    assert_eq!(granted.outcome(), acquire_lock_response::Outcome::Granted);
    assert!(sessions.close(close(app_session)).await.unwrap().into_inner().closed);
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn recover_root_replaces_the_root_password() {
    let mut server = start_server(&[]);
    enable_auth(&server).await;
    let old_root = User::login(&server, "root").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "a new one\r\n").unwrap();

    server.stop();
    server.launch.extra_flags.push(format!("--recover-root={}", file.path().display()));
    server.restart();

    assert!(!file.path().exists(), "the password is not left behind");
    assert_eq!(old_root.connect_to(&server).await.put("a").await.unwrap_err().code(), Code::Unauthenticated);
    let login = AuthenticateRequest { name: "root".into(), password: "a new one".into() };
    let anonymous = User::anonymous(&server).await;
    let token =
        AuthClient::new(anonymous.channel.clone()).authenticate(login).await.unwrap().into_inner().token;
    anonymous.with_token(&token).put("a").await.unwrap();

    server.stop();
    // Without the file, the flag does nothing.
    server.restart();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_to_other_users_do_not_fail_requests() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;

    let (stop, stopped) = tokio::sync::watch::channel(false);
    let worker = |number: usize| {
        let app = app.clone();
        let stopped = stopped.clone();
        tokio::spawn(async move {
            let mut puts = 0;
            while !*stopped.borrow() || puts == 0 {
                app.put(&format!("/app/{number}")).await?;
                puts += 1;
            }
            Ok::<_, Status>(())
        })
    };
    let workers: Vec<_> = (0..8).map(worker).collect();

    for name in ["a", "b", "c", "d", "e"] {
        root.change(Change::Role(name)).await;
        root.change(Change::Allow(name, "/app/", "/app0")).await;
        root.change(Change::User(name)).await;
        root.change(Change::Grant(name, name)).await;
        root.change(Change::Password(name, "another one")).await;
        root.change(Change::Forbid(name, "/app/", "/app0")).await;
    }

    stop.send_replace(true);
    for worker in workers {
        worker.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn revoked_permission_cancels_all_of_many_watchers() {
    const WATCHERS: i64 = 300;
    let server = start_server(&[]);
    enable_auth(&server).await;
    let (requests, mut stream) = open_watch_stream(&User::login(&server, "app").await).await;
    for _ in 0..WATCHERS {
        requests.send(watch("/app/a")).await.unwrap();
        assert!(next(&mut stream).await.created);
    }

    User::login(&server, "root").await.change(Change::Forbid("app", "/app/", "/app0")).await;

    let mut cancelled = std::collections::BTreeSet::new();
    for _ in 0..WATCHERS {
        let response = next(&mut stream).await;
        assert!(response.canceled);
        cancelled.insert(response.watch_id);
    }
    assert!(cancelled.into_iter().eq(0..WATCHERS));
}
