//! Tests for authentication bugs that etcd has or had. Those about certificates are in
//! `server/tests/api/tls.rs`, and those in the checks themselves in `server/state/src/auth/`.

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

use super::callers::{Change, User, enable_auth, start_server};
use super::{TIMEOUT, next, open_watch_stream, watch};

/// Attaches a key to a new lease.
async fn attach(user: &User, id: i64, ttl: i64, key: &str) {
    let mut leases = LeaseClient::new(user.channel.clone());
    leases.lease_grant(user.request(LeaseGrantRequest { id, ttl })).await.unwrap();
    let put = PutRequest { key: key.to_owned().into(), lease: id, ..PutRequest::default() };
    KvClient::new(user.channel.clone()).put(user.request(put)).await.unwrap();
}

/// Waits until the store has `count` keys. Reads the metrics, which need no authentication.
fn wait_for_key_count(server: &Server, count: usize) {
    let line = format!("etcd_debugging_mvcc_keys_total {count}\n");
    eventually("the lease expires with its key", TIMEOUT, || {
        get(server.launch.client_port, "/metrics").1.contains(&line).then_some(())
    });
}

/// With such a key, an etcd leader never expires a lease with keys: it cannot sign its own token.
#[tokio::test]
async fn leases_expire_with_verify_only_jwt_key() {
    let keys = tempfile::tempdir().unwrap();
    let public = keys.path().join("public.pem");
    std::fs::write(
        &public,
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem(),
    )
    .unwrap();
    let server = start_server(&[&format!("--auth-token=jwt,sign-method=ES256,pub-key={}", public.display())]);

    let anonymous = User::anonymous(&server).await;
    anonymous.put("stays").await.unwrap();
    attach(&anonymous, 7, 5, "goes").await;
    enable_auth(&server).await;

    assert_eq!(anonymous.put("a").await.unwrap_err().message(), "etcdserver: user name is empty");
    wait_for_key_count(&server, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn leases_expire_after_leader_restart_with_auth() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--snapshot-count=10"]);
    let leader = cluster.leader().await;
    enable_auth(&cluster.members[0]).await;
    let root = User::login(&cluster.members[0], "root").await.connect_to(&cluster.members[leader]).await;

    attach(&root, 7, 5, "goes").await;
    for number in 0..20 {
        root.put(&format!("stays/{}", number % 2)).await.unwrap();
    }

    cluster.members[leader].kill();
    cluster.members[leader].restart();
    for member in &cluster.members {
        wait_for_key_count(member, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_on_member_added_later() {
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]);
    enable_auth(&cluster.members[0]).await;
    let root = User::login(&cluster.members[0], "root").await;
    let app = User::login(&cluster.members[0], "app").await;

    let number = cluster.prepare_member(&[0], &["--bcrypt-cost=4"]);
    let add =
        MemberAddRequest { peer_urls: vec![cluster.members[number].launch.peer_url()], is_learner: false };
    ClusterClient::new(root.channel.clone()).member_add(root.request(add)).await.unwrap();
    cluster.members[number].restart();

    app.connect_to(&cluster.members[number]).await.put("/app/a").await.unwrap();
}

/// In etcd, a token of `root` from before a change of its password still lists members, grants
/// leases and changes users until it expires.
#[tokio::test]
async fn invalidated_token_is_rejected_by_every_service() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let old = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;

    old.change(Change::Password("root", "new")).await;
    let login = AuthenticateRequest { name: "root".into(), password: "new".into() };
    let token = AuthClient::new(old.channel.clone()).authenticate(login).await.unwrap().into_inner().token;
    let delete = AuthUserDeleteRequest { name: "app".into() };
    let root = old.with_token(&token);
    AuthClient::new(root.channel.clone()).user_delete(root.request(delete)).await.unwrap();

    for user in [&old, &app] {
        let channel = user.channel.clone();
        let grant = user.request(LeaseGrantRequest { id: 0, ttl: 60 });
        let codes = [
            LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap_err().code(),
            ClusterClient::new(channel.clone())
                .member_list(user.request(MemberListRequest::default()))
                .await
                .unwrap_err()
                .code(),
            MaintenanceClient::new(channel.clone())
                .status(user.request(StatusRequest::default()))
                .await
                .unwrap_err()
                .code(),
            AuthClient::new(channel)
                .user_list(user.request(AuthUserListRequest::default()))
                .await
                .unwrap_err()
                .code(),
            user.put("/app/a").await.unwrap_err().code(),
        ];
        assert_eq!(codes, [Code::Unauthenticated; 5]);
    }
}

#[tokio::test]
async fn single_key_permission_denies_range_watch() {
    let server = start_server(&[]);
    let anonymous = User::anonymous(&server).await;
    anonymous.change(Change::Role("one")).await;
    anonymous.change(Change::Allow("one", "foo", "")).await;
    enable_auth(&server).await;
    User::login(&server, "root").await.change(Change::Grant("nobody", "one")).await;
    let user = User::login(&server, "nobody").await;

    let (requests, mut stream) = open_watch_stream(&user).await;
    requests.send(watch("foo")).await.unwrap();
    assert!(next(&mut stream).await.created);

    for range_end in ["\0", "fop", "foo\0\0"] {
        let mut wider = watch("foo");
        if let Some(RequestUnion::CreateRequest(create)) = &mut wider.request_union {
            create.range_end = range_end.into();
        }
        requests.send(wider).await.unwrap();
        let response = next(&mut stream).await;
        assert!(response.canceled && response.cancel_reason.ends_with("permission denied"), "{response:?}");
    }
}

#[tokio::test]
async fn listing_lease_keys_requires_read_permission_on_each_key() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    attach(&root, 7, 600, "/app/a").await;
    let time_to_live = || {
        let mut leases = LeaseClient::new(app.channel.clone());
        let request = app.request(LeaseTimeToLiveRequest { id: 7, keys: true });
        async move { leases.lease_time_to_live(request).await }
    };

    assert_eq!(time_to_live().await.unwrap().into_inner().keys, ["/app/a"]);

    let put = PutRequest { key: "other".into(), lease: 7, ..PutRequest::default() };
    KvClient::new(root.channel.clone()).put(root.request(put)).await.unwrap();
    assert_eq!(time_to_live().await.unwrap_err().code(), Code::PermissionDenied);
}

/// The user of a stream is known from when it opened.
#[tokio::test]
async fn open_stream_outlives_its_token() {
    let server = start_server(&["--auth-token-ttl=3"]);
    enable_auth(&server).await;
    let app = User::login(&server, "app").await;
    let (requests, mut stream) = open_watch_stream(&app).await;
    requests.send(watch("/app/a")).await.unwrap();
    assert!(next(&mut stream).await.created);

    loop {
        // Each use extends the token, so polling more often would keep it valid.
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        if app.put("/app/a").await.is_err_and(|status| status.code() == Code::Unauthenticated) {
            break;
        }
    }

    requests.send(watch("/app/b")).await.unwrap();
    loop {
        let response = next(&mut stream).await;
        assert!(!response.canceled, "{response:?}");
        if response.created {
            break;
        }
    }
}

/// etcd writes a log entry and keeps a token in every member's memory for each login.
#[tokio::test]
async fn authenticate_writes_no_log_entries() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let index = || {
        let mut maintenance = MaintenanceClient::new(root.channel.clone());
        let status = root.request(StatusRequest::default());
        async move { maintenance.status(status).await.unwrap().into_inner().raft_index }
    };

    let before = index().await;
    for _ in 0..200 {
        User::login(&server, "app").await;
    }
    assert_eq!(index().await, before);
}
