//! Tests that no call of the store delays a heartbeat, a vote, a renewal or `/livez`. Each case
//! blocks one kind of file operation until all of these have been seen, so it asserts no duration.
//! The cluster has two members, so that every quorum needs the blocked one.
//!
//! `blocked_store.c` is loaded into the servers; it needs a C compiler.

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_harness::{Cluster, eventually, get, post};

const TIMEOUT: Duration = Duration::from_mins(1);

/// A request that leads to a file operation.
#[derive(Clone, Copy)]
enum Trigger {
    /// Writes more than a memtable holds.
    Flush,
    /// Copies the database, and removes the old one.
    Copy,
    /// Reads from a table whose blocks are not cached.
    Read,
}

/// fjall holds a lock that every read needs while it syncs its list of tables.
const LIST_OF_TABLES: (&str, Trigger) = ("sync */keyspaces/*/v[0-9]*", Trigger::Flush);
const TABLE_READ: (&str, Trigger) = ("read */tables/*", Trigger::Read);

#[test]
fn member_responds_while_its_store_syncs_its_list_of_tables() {
    let _machine = crate::MACHINE.blocking_read();
    Stage::start().check(LIST_OF_TABLES);
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_responds_while_any_file_operation_of_its_store_is_blocked() {
    let _machine = crate::MACHINE.blocking_read();
    let stage = Stage::start();

    for case in [
        TABLE_READ,
        ("write *.jnl", Trigger::Flush),
        ("sync *.jnl", Trigger::Flush),
        ("open */tables/*", Trigger::Flush),
        ("write */tables/*", Trigger::Flush),
        ("sync */tables/*", Trigger::Flush),
        LIST_OF_TABLES,
        ("rename */CURRENT", Trigger::Copy),
        ("remove */state-*", Trigger::Copy),
    ] {
        stage.check(case);
    }
}

struct Stage {
    cluster: Cluster,
    home: TempDir,
    lease: Value,
    session: Value,
    token: Value,
}

/// Ends the blockade when it is dropped, also after a failure.
struct Blockade(PathBuf);

impl Drop for Blockade {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}

impl Stage {
    /// Starts the members without a cache for values, writes a key, and takes a lock.
    fn start() -> Stage {
        let home = tempfile::tempdir().unwrap();
        let library = crate::preload::build("blocked_store.c", home.path());

        let mut cluster = Cluster::configured(2, |member, launch| {
            launch.wrapper = vec![
                "env".to_owned(),
                format!("BLOCKER_SWITCH={}/switch{member}", home.path().display()),
                format!("BLOCKER_HIT={}/hit{member}", home.path().display()),
                format!("LD_PRELOAD={}", library.display()),
            ];
            launch.extra_flags.push("--value-cache-bytes=0".to_owned());
        });
        cluster.start_all();
        let mut stage = Stage { cluster, home, lease: Value::Null, session: Value::Null, token: Value::Null };

        // The probes of `/livez` read this key.
        stage.call(0, "/v3/kv/put", &json!({"key": encode("health"), "value": encode("old")}));
        stage.lease = stage.call(0, "/v3/lease/grant", &json!({"TTL": 300}))["ID"].take();
        stage.session = stage.call(0, "/v1/sessions/open", &json!({"ttl": 300}))["session"]["id"].take();
        let acquire = json!({"locks": [{"name": "job"}], "session_id": stage.session, "owner_id": "me", "acquisition_id": 1});
        stage.token = stage.call(0, "/v1/locks/acquire", &acquire)["grants"][0]["token"].take();
        assert!(stage.token.is_string());
        stage
    }

    /// Blocks the leader's store, lets requests and apply wait for it, and moves the leadership.
    fn check(&self, (rule, trigger): (&str, Trigger)) {
        eprintln!("blocking `{rule}`");
        let blocked = self.wait_for_leader(|_| true);
        let other = 1 - blocked;
        // A copy empties the memtables and the cache of blocks.
        self.call(blocked, "/v3/maintenance/defragment", &json!({}));

        thread::scope(|scope| {
            let hit = self.home.path().join(format!("hit{blocked}"));
            let blockade = Blockade(self.home.path().join(format!("switch{blocked}")));
            fs::write(&blockade.0, rule).unwrap();
            scope.spawn(|| self.trigger(blocked, trigger));
            eventually(&format!("a call matches `{rule}`"), TIMEOUT, || hit.exists().then_some(()));

            for (path, body) in uncached_reads() {
                // These may time out, because nothing bounds the blockade.
                scope.spawn(move || post(self.port(blocked), path, &body.to_string()));
            }
            // Repeated, so that the reads reach the store meanwhile.
            for _ in 0..10 {
                self.assert_responsive(blocked);
                self.assert_reports(blocked);
            }

            // After five seconds, the leader would hand over by itself.
            let target = json!({"targetID": self.status(other)["header"]["member_id"]}).to_string();
            scope.spawn(move || post(self.port(blocked), "/v3/maintenance/transfer-leadership", &target));
            self.wait_for_leader(|leader| leader == other);
            self.assert_responsive(blocked);

            drop(blockade);
        });

        let read = self.call(blocked, "/v3/kv/range", &json!({"key": encode("health")}));
        assert_eq!(read["kvs"][0]["value"], encode("old"));
        fs::remove_file(self.home.path().join(format!("hit{blocked}"))).unwrap();
    }

    fn trigger(&self, member: usize, trigger: Trigger) {
        let send = |path, body: Value| post(self.port(member), path, &body.to_string());
        match trigger {
            Trigger::Flush => {
                // A commit flushes the memtable that the one before it has filled. Small records fill
                // it sooner.
                let value = encode(&"x".repeat(40_000));
                let put = |number: u32| json!({"request_put": {"key": encode(&number.to_string()), "value": value}});
                for _ in 0..3 {
                    send("/v3/kv/txn", json!({"success": Vec::from_iter((0..30).map(put))}));
                }
                let hit = self.home.path().join(format!("hit{member}"));
                eventually("the store flushes", TIMEOUT, || {
                    send("/v3/kv/put", json!({"key": encode("other")}));
                    hit.exists().then_some(())
                });
            }
            Trigger::Copy => drop(send("/v3/maintenance/defragment", json!({}))),
            Trigger::Read => drop(send("/v3/kv/range", json!({"key": encode("health")}))),
        }
    }

    fn assert_responsive(&self, member: usize) {
        assert_eq!(get(self.port(member), "/livez").1, "ok\n");
        let renewed = self.call(member, "/v3/lease/keepalive", &json!({"ID": self.lease}));
        assert_eq!(renewed["result"]["TTL"], "300", "{renewed}");
    }

    /// Asserts that a renewal confirms the lock.
    fn assert_reports(&self, member: usize) {
        let beat = json!({"sessions": [self.session], "report": true, "known_revision": self.token});
        let renewed = self.call(member, "/v1/sessions/beat", &beat);
        assert_eq!(renewed["beats"][0]["report"]["acquisitions"][0]["token"], self.token, "{renewed}");
    }

    /// Waits until both members name the same leader and `is_wanted` accepts it. Returns it.
    fn wait_for_leader(&self, is_wanted: impl Fn(usize) -> bool) -> usize {
        eventually("both members know the leader", TIMEOUT, || {
            let statuses = [0, 1].map(|member| self.status(member));
            let leads = |member: &usize| {
                statuses.iter().all(|status| status["leader"] == statuses[*member]["header"]["member_id"])
            };
            (0..2).find(leads).filter(|leader| is_wanted(*leader))
        })
    }

    fn status(&self, member: usize) -> Value {
        self.call(member, "/v3/maintenance/status", &json!({}))
    }

    fn call(&self, member: usize, path: &str, body: &Value) -> Value {
        let (head, response) = post(self.port(member), path, &body.to_string());
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}\n{response}");
        serde_json::from_str(&response).unwrap()
    }

    fn port(&self, member: usize) -> u16 {
        self.cluster.members[member].launch.client_port
    }
}

/// Returns requests that read a value from the store: three by themselves, and two in apply.
fn uncached_reads() -> [(&'static str, Value); 5] {
    let key = encode("health");
    let is_unchanged = json!([{"key": key, "target": "VALUE", "value": encode("old")}]);
    let put = json!({"request_put": {"key": encode("other")}});

    [
        ("/v3/kv/range", json!({"key": key, "serializable": true})),
        ("/v3/kv/txn", json!({"compare": is_unchanged})),
        ("/v3/maintenance/hashkv", json!({})),
        ("/v3/kv/txn", json!({"compare": is_unchanged, "success": [put]})),
        ("/v3/kv/txn", json!({"success": [put, {"request_range": {"key": key}}]})),
    ]
}

fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}
