//! Holes that etcd has or had, each with a test that it is closed here. Those around certificates
//! are in `server/tests/api/tls.rs`, and those in the checks themselves in `server/state/src/auth/`.

use std::time::Duration;

use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::{Cluster, Server, eventually, get};
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::*;
use tonic::Code;

use super::callers::{Change, User, set_up, started};
use super::{BOUND, next, watch, watching};

/// Attaches a key to a new lease.
async fn attach(user: &User, id: i64, ttl: i64, key: &str) {
    let mut leases = LeaseClient::new(user.channel.clone());
    leases.lease_grant(user.says(LeaseGrantRequest { id, ttl })).await.unwrap();
    let put = PutRequest { key: key.to_owned().into(), lease: id, ..PutRequest::default() };
    KvClient::new(user.channel.clone()).put(user.says(put)).await.unwrap();
}

/// Waits until the store has no more than this number of keys, by a page that needs no login.
fn keys_go_down_to(server: &Server, count: usize) {
    let line = format!("etcd_debugging_mvcc_keys_total {count}\n");
    eventually("the lease ends with its key", BOUND, || {
        get(server.launch.client_port, "/metrics").1.contains(&line).then_some(())
    });
}

/// An etcd that leads with such a key never ends a lease with keys: it cannot sign a token for
/// itself.
#[tokio::test]
async fn a_leader_that_can_only_verify_tokens_ends_leases() {
    let keys = tempfile::tempdir().unwrap();
    let public = keys.path().join("public.pem");
    std::fs::write(&public, rcgen::KeyPair::generate().unwrap().public_key_pem()).unwrap();
    let server = started(&[&format!("--auth-token=jwt,sign-method=ES256,pub-key={}", public.display())]);
    let early = User::nobody(&server).await;
    early.put("stays").await.unwrap();
    attach(&early, 7, 2, "goes").await;
    set_up(&server).await;
    assert_eq!(early.put("a").await.unwrap_err().message(), "etcdserver: user name is empty");
    keys_go_down_to(&server, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_end_whoever_leads_and_after_restarts() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--snapshot-count=10"]);
    let leader = cluster.leader().await;
    set_up(&cluster.members[0]).await;
    let root = User::login(&cluster.members[0], "root").await.at(&cluster.members[leader]).await;
    attach(&root, 7, 3, "goes").await;
    for number in 0..20 {
        root.put(&format!("stays/{}", number % 2)).await.unwrap();
    }
    cluster.members[leader].kill();
    cluster.members[leader].restart();
    for member in &cluster.members {
        keys_go_down_to(member, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_good_at_a_member_that_came_later() {
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]);
    set_up(&cluster.members[0]).await;
    let root = User::login(&cluster.members[0], "root").await;
    let app = User::login(&cluster.members[0], "app").await;
    let number = cluster.newcomer(&[0], &["--bcrypt-cost=4"]);
    let add =
        MemberAddRequest { peer_urls: vec![cluster.members[number].launch.peer_url()], is_learner: false };
    ClusterClient::new(root.channel.clone()).member_add(root.says(add)).await.unwrap();
    cluster.members[number].restart();
    app.at(&cluster.members[number]).await.put("/app/a").await.unwrap();
}

/// In etcd, a token of `root` from before a change of its password still lists members, grants
/// leases and changes users until it ends by itself.
#[tokio::test]
async fn an_old_token_is_refused_by_every_kind_of_method() {
    let server = started(&[]);
    set_up(&server).await;
    let old = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    old.change(Change::Password("root", "new")).await;
    let login = AuthenticateRequest { name: "root".into(), password: "new".into() };
    let token = AuthClient::new(old.channel.clone()).authenticate(login).await.unwrap().into_inner().token;
    let delete = AuthUserDeleteRequest { name: "app".into() };
    let root = old.with_token(&token);
    AuthClient::new(root.channel.clone()).user_delete(root.says(delete)).await.unwrap();
    for user in [&old, &app] {
        let channel = user.channel.clone();
        let grant = user.says(LeaseGrantRequest { id: 0, ttl: 60 });
        let codes = [
            LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap_err().code(),
            ClusterClient::new(channel.clone())
                .member_list(user.says(MemberListRequest::default()))
                .await
                .unwrap_err()
                .code(),
            MaintenanceClient::new(channel.clone())
                .status(user.says(StatusRequest::default()))
                .await
                .unwrap_err()
                .code(),
            AuthClient::new(channel)
                .user_list(user.says(AuthUserListRequest::default()))
                .await
                .unwrap_err()
                .code(),
            user.put("/app/a").await.unwrap_err().code(),
        ];
        assert_eq!(codes, [Code::Unauthenticated; 5]);
    }
}

#[tokio::test]
async fn a_permission_for_one_key_shows_no_other() {
    let server = started(&[]);
    let early = User::nobody(&server).await;
    early.change(Change::Role("one")).await;
    early.change(Change::Allow("one", "foo", "")).await;
    set_up(&server).await;
    User::login(&server, "root").await.change(Change::Grant("nobody", "one")).await;
    let user = User::login(&server, "nobody").await;
    let (requests, mut stream) = watching(&user).await;
    requests.send(watch("foo")).await.unwrap();
    assert!(next(&mut stream).await.created);
    for range_end in ["\0", "fop", "foo\0\0"] {
        let mut wider = watch("foo");
        if let Some(RequestUnion::CreateRequest(create)) = &mut wider.request_union {
            create.range_end = range_end.into();
        }
        requests.send(wider).await.unwrap();
        let refused = next(&mut stream).await;
        assert!(refused.canceled && refused.cancel_reason.ends_with("permission denied"), "{refused:?}");
    }
}

#[tokio::test]
async fn the_keys_of_a_lease_are_told_only_to_who_may_read_them_all() {
    let server = started(&[]);
    set_up(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    attach(&root, 7, 600, "/app/a").await;
    let ask = || {
        let mut leases = LeaseClient::new(app.channel.clone());
        let request = app.says(LeaseTimeToLiveRequest { id: 7, keys: true });
        async move { leases.lease_time_to_live(request).await }
    };
    assert_eq!(ask().await.unwrap().into_inner().keys, ["/app/a"]);
    let put = PutRequest { key: "other".into(), lease: 7, ..PutRequest::default() };
    KvClient::new(root.channel.clone()).put(root.says(put)).await.unwrap();
    assert_eq!(ask().await.unwrap_err().code(), Code::PermissionDenied);
}

/// The user of a stream is known from when it opened.
#[tokio::test]
async fn a_stream_outlives_its_token() {
    let server = started(&["--auth-token-ttl=1"]);
    set_up(&server).await;
    let app = User::login(&server, "app").await;
    let (requests, mut stream) = watching(&app).await;
    requests.send(watch("/app/a")).await.unwrap();
    assert!(next(&mut stream).await.created);
    loop {
        // Each use prolongs the token, so there is nothing to wait for but time.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        if app.put("/app/a").await.is_err_and(|refusal| refusal.code() == Code::Unauthenticated) {
            break;
        }
    }
    requests.send(watch("/app/b")).await.unwrap();
    loop {
        let answer = next(&mut stream).await;
        assert!(!answer.canceled, "{answer:?}");
        if answer.created {
            break;
        }
    }
}

/// etcd writes a log entry and keeps a token in every member's memory for each login.
#[tokio::test]
async fn logins_leave_nothing_behind() {
    let server = started(&[]);
    set_up(&server).await;
    let root = User::login(&server, "root").await;
    let index = || {
        let mut maintenance = MaintenanceClient::new(root.channel.clone());
        let status = root.says(StatusRequest::default());
        async move { maintenance.status(status).await.unwrap().into_inner().raft_index }
    };
    let before = index().await;
    for _ in 0..200 {
        User::login(&server, "app").await;
    }
    assert_eq!(index().await, before);
}
