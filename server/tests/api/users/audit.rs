//! Tests that the audit log has the entries that docs/operations/security.md promises.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_grpc::etcdserverpb::auth_client::AuthClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_grpc::v3electionpb::election_client::ElectionClient;
use tenure_harness::{Cluster, Server, eventually, http};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::{
    CampaignRequest, ElectionLeaderRequest, ElectionProclaimRequest, HealthCheck, ReleaseLockRequest,
    ServicePolicy, SetServicePolicyRequest, UpdateCandidateRequest, WatchLocksRequest,
};
use tenure_proto::v3electionpb;

use super::TIMEOUT;
use super::callers::{Change, User, basic_auth, enable_auth, start_server};

/// An audit log in a temporary directory.
pub struct Log {
    path: PathBuf,
    _dir: TempDir,
}

impl Log {
    pub fn new() -> Log {
        let dir = tempfile::tempdir().unwrap();
        Log { path: dir.path().join("audit"), _dir: dir }
    }

    pub fn flag(&self) -> String {
        format!("--audit-log={}", self.path.display())
    }

    /// Waits until the method has `count` entries, and returns them.
    pub fn wait_for_all(&self, method: &str, count: usize) -> Vec<Value> {
        eventually(&format!("{method} is logged {count} times"), TIMEOUT, || {
            Some(entries(&self.path, method)).filter(|entries| entries.len() == count)
        })
    }

    /// Waits for an entry of the method that has all fields of `fields`.
    pub fn wait_for(&self, method: &str, fields: Value) -> Value {
        let has_fields =
            |entry: &Value| fields.as_object().unwrap().iter().all(|(name, value)| entry[name] == *value);
        eventually(&format!("{method} is logged with {fields}"), TIMEOUT, || {
            entries(&self.path, method).into_iter().find(has_fields)
        })
    }
}

/// Returns the complete entries of a method.
fn entries(path: &Path, method: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let entries = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    entries.filter(|entry| entry["method"].as_str().unwrap().ends_with(method)).collect()
}

pub async fn start_audited() -> (Server, Log) {
    let log = Log::new();
    let server = start_server(&[&log.flag()]);
    enable_auth(&server).await;
    (server, log)
}

#[tokio::test]
async fn refusals_are_logged_with_their_requests() {
    let (server, log) = start_audited().await;
    let app = User::login(&server, "app").await;
    let denied = |request| json!({ "user": "app", "code": "PermissionDenied", "request": request });

    // Refused before the handler reads the request.
    let add = AuthUserAddRequest { name: "friend".into(), password: "secret".into(), ..Default::default() };
    AuthClient::new(app.channel.clone()).user_add(app.request(add)).await.unwrap_err();
    log.wait_for("Auth/UserAdd", denied(json!({ "name": "friend" })));

    // Refused after the response has started.
    let root = User::login(&server, "root").await;
    root.change(Change::Allow("app", "/_tenure/lock/", "/_tenure/lock0")).await;
    let watch = app.request(WatchLocksRequest { name: "job".into(), prefix: false });
    let mut events = LocksClient::new(app.channel.clone()).watch(watch).await.unwrap().into_inner();
    events.message().await.unwrap();
    root.change(Change::Forbid("app", "/_tenure/lock/", "/_tenure/lock0")).await;
    assert_eq!(events.message().await.unwrap_err().code(), tonic::Code::PermissionDenied);
    log.wait_for("Locks/Watch", denied(json!({ "name": "job" })));

    // Large values hide no keys.
    let put = |key: &str| PutRequest {
        key: key.to_owned().into(),
        value: vec![0; 300_000].into(),
        ..Default::default()
    };
    let success = ["a", "b"].map(|key| RequestOp { request: Some(Request::RequestPut(put(key))) }).to_vec();
    let txn = TxnRequest { success, ..TxnRequest::default() };
    KvClient::new(app.channel.clone()).txn(app.request(txn)).await.unwrap_err();
    let puts = json!([{ "request_put": { "key": "a" } }, { "request_put": { "key": "b" } }]);
    log.wait_for("KV/Txn", denied(json!({ "success": puts })));

    app.put(&"k".repeat(100_000)).await.unwrap_err();
    let entry = log.wait_for("KV/Put", json!({ "request_truncated": true }));
    assert!((60_000..70_000).contains(&entry["request"]["key"].as_str().unwrap().len()));
}

#[tokio::test]
async fn basic_authentication_is_recorded_in_the_audit_log() {
    let (server, log) = start_audited().await;
    for password in ["app", "app", "mistyped"] {
        let headers = &basic_auth("app", password);
        let get = http::Request { host: "127.0.0.1", headers, ..http::Request::get("/v1/keys//app/a") };
        get.send(server.launch.client_port);
    }

    log.wait_for("KV/Range", json!({ "user": null, "claimed_user": "app", "request": { "key": "/app/a" } }));
    log.wait_for("Auth/Authenticate", json!({ "user": "app", "code": "Ok" }));
    assert_eq!(entries(&log.path, "Auth/Authenticate").len(), 1, "repeated logins are left out");
}

#[tokio::test]
async fn log_is_private_and_names_no_unknown_user() {
    let (server, log) = start_audited().await;
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&log.path.metadata().unwrap()) & 0o777, 0o600);
    let channel = User::login(&server, "app").await.channel;

    for (name, logged) in [("hush", "(unknown user)"), ("root:hush", "(unknown user)"), ("app", "app")] {
        let login =
            tenure_proto::etcdserverpb::AuthenticateRequest { name: name.into(), password: "x".into() };
        AuthClient::new(channel.clone()).authenticate(login).await.unwrap_err();
        log.wait_for("Auth/Authenticate", json!({ "request": { "name": logged } }));
    }

    let root = User::login(&server, "root").await;
    let deletion = tenure_proto::etcdserverpb::AuthUserDeleteRequest { name: "app:hush".into() };
    AuthClient::new(channel).user_delete(root.request(deletion)).await.unwrap_err();
    log.wait_for("Auth/UserDelete", json!({ "request": { "name": "(unknown user)" } }));

    let headers = &basic_auth("hush-4711", "root");
    let get = http::Request { host: "127.0.0.1", headers, ..http::Request::get("/v1/keys//app/a") };
    get.send(server.launch.client_port);
    log.wait_for("KV/Range", json!({ "claimed_user": "(unknown user)" }));
    assert!(!std::fs::read_to_string(&log.path).unwrap().contains("hush"));
}

#[tokio::test]
async fn only_changes_to_locks_of_other_users_are_logged() {
    let (server, log) = start_audited().await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    root.change(Change::Allow("app", "/_tenure/lock/", "/_tenure/lock0")).await;
    let session = app.open_session().await;

    for user in [&app, &root] {
        let token = app.acquire("job", session).await.unwrap();
        let release = ReleaseLockRequest { name: "job".into(), token, ..ReleaseLockRequest::default() };
        LocksClient::new(user.channel.clone()).release(user.request(release)).await.unwrap();
    }
    let mut leases = LeaseClient::new(root.channel.clone());
    for id in [root.open_session().await, session] {
        leases.lease_revoke(root.request(LeaseRevokeRequest { id })).await.unwrap();
    }

    log.wait_for("Locks/Release", json!({ "user": "root", "code": "Ok" }));
    log.wait_for("Lease/LeaseRevoke", json!({ "user": "root", "request": { "ID": session } }));
    assert_eq!(["Locks/Release", "Lease/LeaseRevoke"].map(|method| entries(&log.path, method).len()), [1, 1]);
}

#[tokio::test]
async fn only_changes_to_candidacies_of_other_users_are_logged() {
    let (server, log) = start_audited().await;
    let root = User::login(&server, "root").await;
    let app = User::login(&server, "app").await;
    root.change(Change::Allow("app", "/_tenure/election/", "/_tenure/election0")).await;
    let session_id = app.open_session().await;
    let mut elections = ElectionsClient::new(app.channel.clone());
    let mut etcd_elections = ElectionClient::new(app.channel.clone());

    for (seq, user) in [(1, &app), (2, &root)] {
        let name = "primary".to_owned();
        let candidate_id = "a".to_owned();
        let stand = CampaignRequest {
            name: name.clone(),
            session_id,
            candidate_id: candidate_id.clone(),
            ..Default::default()
        };
        elections.stand(user.request(stand)).await.unwrap();
        let leader = ElectionLeaderRequest { name: name.clone(), detail: false };
        let token = elections.leader(user.request(leader)).await.unwrap().into_inner().term.unwrap().token;
        let proclaim = ElectionProclaimRequest { name: name.clone(), token, seq, value: "new".into() };
        elections.proclaim(user.request(proclaim)).await.unwrap();
        let update = UpdateCandidateRequest { name, session_id, candidate_id, seq, ..Default::default() };
        // It is logged whatever its result is.
        let _ = elections.update_candidate(user.request(update)).await;

        let campaign =
            v3electionpb::CampaignRequest { name: "/app/e".into(), lease: session_id, value: "old".into() };
        let leader = etcd_elections.campaign(user.request(campaign)).await.unwrap().into_inner().leader;
        let proclaim = v3electionpb::ProclaimRequest { leader, value: "new".into() };
        etcd_elections.proclaim(user.request(proclaim)).await.unwrap();
    }

    for method in [
        "Elections/Stand",
        "Elections/Proclaim",
        "Elections/UpdateCandidate",
        "Election/Campaign",
        "Election/Proclaim",
    ] {
        log.wait_for(method, json!({ "user": "root" }));
        assert_eq!(entries(&log.path, method).len(), 1, "{method}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_is_logged_after_its_caller_has_left() {
    let log = Log::new();
    let cluster = Cluster::start_with(2, &["--bcrypt-cost=4", "--audit-log-calls=writes", &log.flag()]);
    let leader = cluster.leader().await;
    enable_auth(&cluster.members[leader]).await;
    let root = User::login(&cluster.members[leader], "root").await;
    let mut auth = AuthClient::new(root.channel.clone());
    let mut kv = KvClient::new(root.channel.clone());

    // Without a quorum, neither call can finish before its deadline.
    cluster.members[1 - leader].freeze();
    let mut add = root.request(AuthRoleAddRequest { name: "late".into() });
    let mut put = root.request(PutRequest { key: "late".into(), ..PutRequest::default() });
    add.set_timeout(Duration::from_secs(1));
    put.set_timeout(Duration::from_secs(1));
    let (added, written) = tokio::join!(auth.role_add(add), kv.put(put));
    assert!(added.is_err() && written.is_err());
    cluster.members[1 - leader].resume();

    let entry = log.wait_for("Auth/RoleAdd", json!({ "user": "root", "request": { "name": "late" } }));
    assert_ne!(entry["code"], "Cancelled", "an administrative call runs to its end");
    log.wait_for("KV/Put", json!({ "user": "root", "request": { "key": "late" } }));
}

#[tokio::test]
async fn sighup_reopens_the_log_or_keeps_the_old_file() {
    let (server, log) = start_audited().await;
    let root = User::login(&server, "root").await;
    let rotated = log.path.with_extension("1");
    std::fs::rename(&log.path, &rotated).unwrap();

    // A directory cannot be opened for writing.
    std::fs::create_dir(&log.path).unwrap();
    server.signal(Signal::HUP);
    eventually("the failure is reported", TIMEOUT, || server.log().contains("cannot reopen").then_some(()));
    root.change(Change::Password("app", "first")).await;
    eventually("the old file has the entry", TIMEOUT, || entries(&rotated, "UserChangePassword").pop());

    std::fs::remove_dir(&log.path).unwrap();
    server.signal(Signal::HUP);
    eventually("the file is created", TIMEOUT, || log.path.exists().then_some(()));
    root.change(Change::Role("later")).await;
    log.wait_for("Auth/RoleAdd", json!({ "request": { "name": "later" } }));
}

#[test]
fn recovery_of_root_is_logged() {
    let log = Log::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "a new one").unwrap();

    let _server = start_server(&[&log.flag(), &format!("--recover-root={}", file.path().display())]);
    log.wait_for(
        "Auth/UserChangePassword",
        json!({ "known_by": "--recover-root", "request": { "name": "root" } }),
    );
}

#[tokio::test]
async fn headers_of_health_checks_are_not_logged() {
    let (server, log) = start_audited().await;
    let app = User::login(&server, "app").await;
    let headers = [("Authorization".to_owned(), "Bearer secret".to_owned())].into();
    let check = HealthCheck { headers, port: 4321, ..Default::default() };
    let policy = Some(ServicePolicy { check: Some(check), ..Default::default() });

    let request = SetServicePolicyRequest { service: "db".into(), policy, ..Default::default() };
    RegistryClient::new(app.channel.clone()).set_service_policy(app.request(request)).await.unwrap_err();

    let entry = log.wait_for("Registry/SetServicePolicy", json!({ "user": "app" })).to_string();
    assert!(entry.contains("4321") && !entry.contains("secret"), "{entry}");
}
