//! Records of what users did: the author of each key's last change, and the audit log of open
//! streams.

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::keys_client::KeysClient;
use tenure_harness::eventually;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use tenure_proto::tenure::v1::LastChangesRequest;
use tonic::Code;

use super::callers::{Change, User, enable_auth, start_server};
use super::{TIMEOUT, next, open_watch_stream, watch};

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn last_changes_reports_the_author_of_each_key() {
    let mut server = start_server(&[]);
    User::anonymous(&server).await.put("/app/early").await.unwrap();
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;

    for key in ["/app/a", "/app/b", "/app/c"] {
        app.put(key).await.unwrap();
    }
    root.put("/app/b").await.unwrap();
    let delete = DeleteRangeRequest { key: "/app/c".into(), ..DeleteRangeRequest::default() };
    KvClient::new(root.channel.clone()).delete_range(root.request(delete)).await.unwrap();
    let mut leases = LeaseClient::new(app.channel.clone());
    leases.lease_grant(app.request(LeaseGrantRequest { id: 7, ttl: 600 })).await.unwrap();
    let put = PutRequest { key: "/app/d".into(), lease: 7, ..PutRequest::default() };
    KvClient::new(app.channel.clone()).put(app.request(put)).await.unwrap();
    leases.lease_revoke(app.request(LeaseRevokeRequest { id: 7 })).await.unwrap();

    for _ in 0..2 {
        let mut keys = KeysClient::new(app.connect_to(&server).await.channel);
        let request = |key: &str, limit| LastChangesRequest {
            key: key.to_owned().into(),
            range_end: "/app0".into(),
            limit,
        };

        let response = keys.last_changes(app.request(request("/app/", 0))).await.unwrap().into_inner();
        let changes: Vec<_> =
            response.changes.iter().map(|change| (&change.key[..], &*change.user, change.deleted)).collect();
        let expected: [(&[u8], &str, bool); 5] = [
            (b"/app/a", "app", false),
            (b"/app/b", "root", false),
            (b"/app/c", "root", true),
            (b"/app/d", "app", true),
            (b"/app/early", "", false),
        ];
        assert_eq!((changes, response.more), (expected.to_vec(), false));

        let page = keys.last_changes(app.request(request("/app/", 2))).await.unwrap().into_inner();
        assert_eq!((page.changes.len(), page.more), (2, true));
        let error = keys.last_changes(app.request(request("/", 0))).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);

        // The second round reads the authors from disk.
        server.stop();
        server.restart();
    }
}

#[tokio::test]
async fn denials_in_open_streams_are_audited() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let server = start_server(&["--audit-log", file.path().to_str().unwrap()]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;

    let (requests, mut stream) = open_watch_stream(&app).await;
    requests.send(watch("/app/a")).await.unwrap();
    assert!(next(&mut stream).await.created);
    requests.send(watch("other")).await.unwrap();
    assert!(next(&mut stream).await.canceled);
    root.change(Change::Forbid("app", "/app/", "/app0")).await;
    assert!(next(&mut stream).await.canceled);

    for request in [r#""request":{"key":"other","range_end":""}"#, r#""request":{"watch_id":0}"#] {
        eventually("the refusal is logged", TIMEOUT, || {
            let log = std::fs::read_to_string(file.path()).unwrap();
            let line = log.lines().find(|line| line.contains(request))?;
            assert!(line.contains(r#""user":"app""#) && line.contains("PermissionDenied"), "{line}");
            Some(())
        });
    }
}
