//! Brings a single member into each phase of a store's life, and records what it acknowledges.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tenure_harness::{Cluster, Launch, Server, eventually};

use crate::cluster::support::{TIMEOUT, add_member, call, own_id, wait_for_snapshot};
use crate::durability::released::restore_backup;

/// Flags with which the log soon lacks its first entries, so that it cannot rebuild the store.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=20", "--snapshot-catchup-bytes=1"];
/// Size of values of which a few dozen fill a table.
const LARGE_BYTES: usize = 40_000;

#[derive(Clone, Copy, Debug)]
pub enum Phase {
    Young,
    Compacted,
    Reclaimed,
    Installed,
    Restored,
}

#[derive(Default, PartialEq)]
pub struct State {
    /// The ids of the cluster and the member.
    ids: [Value; 2],
    /// The value and the revision of each key.
    keys: BTreeMap<String, (String, Value)>,
    leases: BTreeSet<String>,
}

impl Phase {
    pub const ALL: [Phase; 5] =
        [Phase::Young, Phase::Compacted, Phase::Reclaimed, Phase::Installed, Phase::Restored];

    /// Returns a running member in this phase, and the writes that it has acknowledged.
    pub fn reach(self) -> (Server, State) {
        let has_short_log = matches!(self, Phase::Compacted | Phase::Installed);
        let mut cluster = Cluster::start_with(1, if has_short_log { &SHORT_LOG } else { &[] });
        let mut state = State::default();
        state.write(&cluster.members[0], "first", 30, 100);

        let first = &cluster.members[0];
        let server = match self {
            Phase::Young => cluster.members.remove(0),
            Phase::Compacted => {
                state.overwrite_and_compact(first);
                cluster.members.remove(0)
            }
            Phase::Reclaimed => {
                state.write(first, "large", 30, LARGE_BYTES);
                state.reclaim_under_writes(first);
                cluster.members.remove(0)
            }
            Phase::Installed => {
                state.overwrite_and_compact(first);
                replace_member(cluster)
            }
            Phase::Restored => restore(first),
        };

        state.write(&server, "last", 30, 100);
        state.ids = State::read(&server).ids;
        (server, state)
    }
}

impl State {
    pub fn read(server: &Server) -> State {
        let range = call(server, "/v3/kv/range", &json!({"key": "AA==", "range_end": "AA=="}));
        let leases = call(server, "/v3/lease/leases", &json!({}));

        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let pair = |kv: &Value| (text(&kv["key"]), (text(&kv["value"]), kv["mod_revision"].clone()));
        State {
            ids: ["cluster_id", "member_id"].map(|id| range["header"][id].clone()),
            keys: list(&range["kvs"]).iter().map(pair).collect(),
            leases: list(&leases["leases"]).iter().map(|lease| text(&lease["ID"])).collect(),
        }
    }

    /// Grants a lease, and puts `count` keys with it.
    fn write(&mut self, server: &Server, prefix: &str, count: usize, value_bytes: usize) {
        let lease = call(server, "/v3/lease/grant", &json!({"TTL": 100_000}))["ID"].take();
        self.leases.insert(lease.as_str().unwrap().to_owned());

        for number in 0..count {
            let key = STANDARD.encode(format!("{prefix}/{number}"));
            let value = STANDARD.encode(format!("{lease}{number}").repeat(value_bytes / 20));
            let mut response =
                call(server, "/v3/kv/put", &json!({"key": key, "value": value, "lease": lease}));
            self.keys.insert(key, (value, response["header"]["revision"].take()));
        }
    }

    /// Writes enough for a table, and drops most of it.
    fn overwrite_and_compact(&mut self, server: &Server) {
        for _ in 0..10 {
            self.write(server, "large", 10, LARGE_BYTES);
        }
        let revision = call(server, "/v3/maintenance/status", &json!({}))["header"]["revision"].take();
        call(server, "/v3/kv/compaction", &json!({"revision": revision, "physical": true}));
    }

    fn reclaim_under_writes(&mut self, server: &Server) {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for round in (0..1_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    self.write(server, &format!("during-{round}"), 3, 100);
                }
            });
            call(server, "/v3/maintenance/defragment", &json!({}));
            is_done.store(true, Ordering::Relaxed);
        });
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let State { ids: [cluster, member], keys, leases } = self;
        write!(f, "{} keys and {} leases as member {member} of {cluster}", keys.len(), leases.len())
    }
}

/// Adds a member, which receives a snapshot, and removes the first one.
fn replace_member(mut cluster: Cluster) -> Server {
    let added = add_member(&mut cluster);
    cluster.members[added].restart();
    wait_for_snapshot(&cluster.members[added]);

    let request = json!({"ID": own_id(&cluster.members[0])}).to_string();
    eventually("the removal", TIMEOUT, || {
        let (head, _) = tenure_harness::post(
            cluster.members[added].launch.client_port,
            "/v3/cluster/member/remove",
            &request,
        );
        let members = call(&cluster.members[added], "/v3/cluster/member/list", &json!({}))["members"].take();
        (head.starts_with("HTTP/1.1 200") || members[1].is_null()).then_some(())
    });
    cluster.members.remove(added)
}

/// Starts a member on a backup of `original`.
fn restore(original: &Server) -> Server {
    let (_, stream) = tenure_harness::post(original.launch.client_port, "/v3/maintenance/snapshot", "{}");
    let mut backup = tempfile::NamedTempFile::new().unwrap();
    for line in stream.lines().filter(|line| line.starts_with('{')) {
        let message: Value = serde_json::from_str(line).unwrap();
        let blob = message["result"]["blob"].as_str().unwrap_or_default();
        backup.write_all(&STANDARD.decode(blob).unwrap()).unwrap();
    }

    let dir = tempfile::tempdir().unwrap();
    let launch = Launch::single_member(Launch::program_under_test(), dir.path());
    restore_backup(backup.path(), &launch);
    Server::start_as(launch, dir)
}
