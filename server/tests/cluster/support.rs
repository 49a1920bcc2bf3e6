//! Helpers that call members and wait for lines in their logs.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_data::backup::VerifiedBackup;
use tenure_data::bootstrap::Bootstrap;
use tenure_data::init::empty_backup;
use tenure_data::restore::{Plan, restore};
use tenure_data::urls::parse_peer_urls;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_harness::{Cluster, Server, eventually, post};
use tenure_proto::etcdserverpb::{Member, MemberListRequest};
use tonic::transport::{Channel, Endpoint};

/// Time limit for anything that a healthy cluster does within one or two elections.
pub const TIMEOUT: Duration = Duration::from_mins(1);
pub const WAITING: &str = "is waiting for all members";

/// Returns a channel to a member. It connects with its first request.
pub fn channel(cluster: &Cluster, member: usize) -> Channel {
    Endpoint::from_shared(cluster.members[member].endpoint()).unwrap().connect_lazy()
}

/// Returns the member list, as a linearizable read through `via`.
pub async fn members(cluster: &Cluster, via: usize) -> Vec<Member> {
    let mut client = ClusterClient::new(channel(cluster, via));
    client.member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner().members
}

pub fn wait_for_log(member: &Server, text: &str) {
    eventually(text, TIMEOUT, || member.latest_log().contains(text).then_some(()));
}

pub fn wait_for_any_log(cluster: &Cluster, text: &str) {
    eventually(text, TIMEOUT, || cluster.members.iter().find(|member| member.log().contains(text)));
}

/// Waits until a member has begun to receive a snapshot since its last start.
pub fn wait_for_snapshot(member: &Server) {
    wait_for_log(member, "receiving a snapshot");
}

pub fn wait_for_level(cluster: &Cluster, level: u32) {
    wait_for_any_log(cluster, &format!(r#"can no longer join it","feature_level":{level}"#));
}

/// Returns the response to a request, which is retried while the cluster is unavailable.
pub fn call(member: &Server, path: &str, request: &Value) -> Value {
    eventually(path, TIMEOUT, || {
        let (head, body) = post(member.launch.client_port, path, &request.to_string());
        if head.starts_with("HTTP/1.1 503") {
            return None;
        }
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {body}");
        Some(serde_json::from_str(&body).unwrap())
    })
}

/// Returns the ID that a running member reports for itself, as the JSON API takes it.
pub fn own_id(member: &Server) -> Value {
    call(member, "/v3/maintenance/status", &json!({}))["header"]["member_id"].take()
}

/// Writes a member's data directory as `tenure init` does, so that a majority can found the cluster.
pub fn init(member: &Server) {
    let backup = empty_backup(&[].into()).unwrap();
    let peer_urls = parse_peer_urls(&member.launch.peer_url()).unwrap();
    let plan = Plan {
        bootstrap: Bootstrap::single_member("default", &peer_urls, "etcd-cluster").unwrap(),
        has_members: false,
        data_dir: member.launch.data_dir.clone(),
        wal_dir: None,
        bump: None,
        replaces: None,
        is_rehearsal: false,
        mark_compacted: true,
    };
    restore(&plan, &VerifiedBackup::verify(backup.as_slice()).unwrap(), backup.as_slice()).unwrap();
}

/// Returns the response header of a linearizable read.
pub fn header(member: &Server) -> Value {
    call(member, "/v3/kv/range", &json!({"key": "a2V5"}))["header"].take()
}

/// Adds a member through member 0, without starting it.
pub fn add_member(cluster: &mut Cluster) -> usize {
    let existing: Vec<usize> = (0..cluster.members.len()).collect();
    let added = cluster.prepare_member(&existing, &[]);
    let request = json!({"peerURLs": [cluster.members[added].launch.peer_url()]});
    call(&cluster.members[0], "/v3/cluster/member/add", &request);
    added
}

pub fn write_key(member: &Server) {
    call(member, "/v3/kv/put", &json!({"key": "a2V5"}));
}

pub fn has_key(member: &Server) -> bool {
    call(member, "/v3/kv/range", &json!({"key": "a2V5"}))["count"] == "1"
}
