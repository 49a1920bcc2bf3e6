//! Tests automatic compaction: when the quota is used up, by age, and of the v2 tree.

mod age;
mod v2;
mod when_full;

use serde_json::{Value, json};
use tenure_harness::{Server, eventually, get, post};

use super::support::{TIMEOUT, call};

/// Writes about `bytes` to the key with this number. Returns the revision, or `None` if the store
/// is full.
fn put(member: &Server, key: usize, bytes: usize) -> Option<i64> {
    let request = json!({"key": format!("{key:04}"), "value": "AAAA".repeat(bytes / 3)});
    let (_, body) = post(member.launch.client_port, "/v3/kv/put", &request.to_string());
    if body.contains("database space exceeded") {
        return None;
    }

    let response: Value = serde_json::from_str(&body).unwrap();
    Some(response["header"]["revision"].as_str().expect(&body).parse().unwrap())
}

fn is_compacted(member: &Server, revision: i64) -> bool {
    let request = json!({"key": "none", "revision": revision});
    post(member.launch.client_port, "/v3/kv/range", &request.to_string()).1.contains("compacted")
}

fn wait_until_compacted(member: &Server, revision: i64) {
    eventually("a compaction", TIMEOUT, || is_compacted(member, revision).then_some(()));
}

fn size(member: &Server) -> u64 {
    call(member, "/v3/maintenance/status", &json!({}))["dbSize"].as_str().unwrap().parse().unwrap()
}

fn quota_compactions(member: &Server) -> u64 {
    let (_, metrics) = get(member.launch.client_port, "/metrics");
    metrics
        .lines()
        .find_map(|line| line.strip_prefix("tenure_quota_compactions_total "))
        .unwrap()
        .parse()
        .unwrap()
}
