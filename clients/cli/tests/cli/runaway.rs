//! One client leaks or overloads until it is refused. No member runs out of memory, other clients keep their
//! locks, `doctor` names the cause, and its remedy ends the refusal.
//!
//! The members believe that they have 64 MiB. With `TENURE_LONG` they have 512 MiB, and must stay within it.

use std::process::{Command, Stdio};
use std::time::Duration;

use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use tenure_client::{Client, Locked};
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient};
use tenure_grpc::tenure_v1::{
    locks_client::LocksClient, registry_client::RegistryClient, sessions_client::SessionsClient,
};
use tenure_harness::{Cluster, Server, eventually, long};
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, CloseSessionRequest, DeregisterRequest, Health, KillSessionRequest, LockSpec,
    OpenSessionRequest, RegisterRequest, Registration,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::fixture::running::Running;
use crate::fixture::single::printed;
use crate::fixture::{TIMEOUT, run_ok, tenure};

const CALLS_IN_FLIGHT: usize = 256;
const TTL_S: i64 = 86_400;
/// The error's text, in part, when the store or the memory is full.
const FULL: &str = "exceeded";

fn memory_mib() -> u64 {
    if long() { 512 } else { 64 }
}

fn memory_flag() -> String {
    format!("--memory-bytes={}MiB", memory_mib())
}

async fn connect(server: &Server) -> Channel {
    Endpoint::from_shared(server.endpoint()).unwrap().connect().await.unwrap()
}

fn doctor(server: &Server) -> String {
    printed(&tenure(&["doctor", "--endpoints", &server.endpoint()]))
}

fn wait_for_doctor(server: &Server, is_right: impl Fn(&str) -> bool) {
    let started = std::time::Instant::now();
    eventually("the expected report", 2 * TIMEOUT, || {
        let report = doctor(server);
        assert!(started.elapsed() < TIMEOUT, "{report}");
        is_right(&report).then_some(())
    });
}

fn wait_for_limit(server: &Server) {
    let has_limit = |line: &str| line.starts_with("tenure_data_memory_limit_bytes") && !line.ends_with(" 0");
    let metrics = || tenure_harness::get(server.launch.client_port, "/metrics").1;
    eventually("a limit of memory", TIMEOUT, || metrics().lines().any(has_limit).then_some(()));
}

fn check_memory(server: &Server) {
    let peak_mib = server.peak_memory().unwrap_or(0) >> 20;
    eprintln!("{}: a peak of {peak_mib} MiB", server.launch.name);
    assert!(!long() || peak_mib < memory_mib(), "{peak_mib} MiB");
}

async fn hold(endpoints: &str) -> Locked {
    Client::connect(endpoints).unwrap().lock("innocent").ttl(Duration::from_mins(2)).acquire().await.unwrap()
}

/// Returns a transaction that puts 128 small keys, whose names follow from `batch`.
fn puts(batch: u64) -> TxnRequest {
    let put = |number| {
        let put = PutRequest { key: format!("leak/{batch:06}{number:03}").into(), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    TxnRequest { success: (0..128).map(put).collect(), ..Default::default() }
}

#[derive(Clone, Copy, PartialEq)]
enum Leak {
    Keys,
    Versions,
    Leases,
    Sessions,
    Instances,
}

impl Leak {
    /// Adds to the leak, and returns the ID of what was added.
    async fn add(self, channel: Channel, number: u64) -> Result<i64, Status> {
        let id = number.cast_signed() + 1;
        match self {
            Leak::Keys => drop(KvClient::new(channel).txn(puts(number)).await?),
            Leak::Versions => drop(KvClient::new(channel).txn(puts(0)).await?),
            Leak::Leases => {
                drop(LeaseClient::new(channel).lease_grant(LeaseGrantRequest { ttl: TTL_S, id }).await?)
            }
            Leak::Sessions => {
                let request = OpenSessionRequest { ttl: TTL_S, ..Default::default() };
                return Ok(SessionsClient::new(channel)
                    .open(request)
                    .await?
                    .into_inner()
                    .session
                    .unwrap()
                    .id);
            }
            Leak::Instances => {
                let (service, id) = (format!("web-{}", id % 100), id.to_string());
                let registration =
                    Registration { service, id, incarnation: 1, ttl_s: TTL_S, ..Default::default() };
                let health = Health::Passing.into();
                let request =
                    RegisterRequest { registration: Some(registration), health, ..Default::default() };
                RegistryClient::new(channel).register(request).await?;
            }
        }
        Ok(id)
    }

    async fn remove(self, channel: Channel, id: i64) -> Result<(), Status> {
        match self {
            Leak::Keys | Leak::Versions => unreachable!("keys are deleted by their prefix"),
            Leak::Leases => drop(LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await?),
            Leak::Sessions => {
                drop(SessionsClient::new(channel).close(CloseSessionRequest { session: id }).await?)
            }
            Leak::Instances => {
                let (service, id) = (format!("web-{}", id % 100), id.to_string());
                RegistryClient::new(channel)
                    .deregister(DeregisterRequest { service, id, ..Default::default() })
                    .await?;
            }
        }
        Ok(())
    }

    /// Leaks until the cluster is full, and returns the IDs.
    async fn fill(self, server: &Server) -> Vec<i64> {
        let channel = connect(server).await;
        let mut results =
            stream::iter(0..).map(|number| self.add(channel.clone(), number)).buffered(CALLS_IN_FLIGHT);
        let mut ids = Vec::new();
        loop {
            match results.next().await.unwrap() {
                Ok(id) => ids.push(id),
                Err(status) if status.message().contains(FULL) => return ids,
                // A busy machine may let calls time out.
                Err(status) => {
                    assert!(matches!(status.code(), Code::Unavailable | Code::Unknown), "{status}")
                }
            }
        }
    }

    /// Follows the remedy of `low-memory`.
    async fn clean_up(self, server: &Server, ids: &[i64]) {
        let endpoint = format!("--endpoints={}", server.endpoint());
        if matches!(self, Leak::Keys | Leak::Versions) {
            run_ok(&["del", "leak/", "--prefix", &endpoint]);
        } else {
            let channel = connect(server).await;
            let removals = stream::iter(ids).map(|id| self.remove(channel.clone(), *id));
            removals.buffer_unordered(CALLS_IN_FLIGHT).try_collect::<()>().await.unwrap();
        }

        if self == Leak::Versions {
            let revision = KvClient::new(connect(server).await)
                .range(RangeRequest { key: "k".into(), ..Default::default() })
                .await;
            run_ok(&[
                "compact",
                &revision.unwrap().into_inner().header.unwrap().revision.to_string(),
                &endpoint,
            ]);
        }
    }

    /// Runs the leak on three members, of which one is away and then needs a snapshot. `causes` are parts
    /// of the report.
    async fn run(self, causes: &[&str]) {
        // With compactions, versions would never be refused.
        let compacts = format!("--compact-when-full={}", self != Leak::Versions);
        let flags = [&memory_flag(), &compacts, "--snapshot-count=20", "--snapshot-catchup-entries=5"];
        let mut cluster = Cluster::start_with(3, &flags);
        cluster.members.iter().for_each(wait_for_limit);
        let leader = cluster.leader().await;
        let (away, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let held = hold(&cluster.endpoints().join(",")).await;

        cluster.members[away].stop();
        let ids = self.fill(&cluster.members[leader]).await;
        let report = doctor(&cluster.members[leader]);
        for part in causes.iter().chain(&["no-space", "low-memory", "--prefix"]) {
            assert!(report.contains(part), "{part}: {report}");
        }
        assert!(cluster.members[leader].log().contains("refused a request at a limit"));

        cluster.members[away].restart();
        check_memory(&cluster.members[leader]);
        cluster.members[leader].kill();
        let successor = cluster.leader_other_than(Some(leader)).await;
        eventually("a read at the full cluster", TIMEOUT, || {
            let endpoint = cluster.members[away].endpoint();
            tenure(&["ls", "locks", "--endpoints", &endpoint]).status.success().then_some(())
        });

        self.clean_up(&cluster.members[successor], &ids).await;
        wait_for_doctor(&cluster.members[successor], |report| {
            !report.contains("no-space") && !report.contains("low-memory")
        });
        held.kv().put("after", "").await.unwrap();
        [away, other].iter().for_each(|member| check_memory(&cluster.members[*member]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leak_of_small_keys() {
    Leak::Keys.run(&["largest prefixes:\n  leak/: "]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn leak_of_versions() {
    Leak::Versions.run(&["leak/: 128 keys", "127.0.0.1: about", "KV/Txn below leak/"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn leak_of_leases() {
    Leak::Leases.run(&["127.0.0.1: about", "mostly Lease/LeaseGrant"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn leak_of_sessions() {
    Leak::Sessions.run(&["mostly Sessions/Open", "/_tenure/session/: "]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn leak_of_instances() {
    Leak::Instances.run(&["mostly Registry/Register"]).await;
}

/// Checks that a second client can wait for a lock, and gets it.
async fn check_handover(server: &Server) {
    let first = Client::connect(&server.endpoint()).unwrap().lock("turns").acquire().await.unwrap();
    let lock = Client::connect(&server.endpoint()).unwrap().lock("turns");
    let release = async {
        while lock.inspect().await.unwrap().waiters.is_empty() {
            tokio::task::yield_now().await;
        }
        first.release().await.unwrap();
    };
    let (second, ()) = tokio::join!(tokio::time::timeout(TIMEOUT, lock.acquire()), release);
    second.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leak_of_watchers_stops_neither_other_watches_nor_waits() {
    let server = Server::start_with(&[&memory_flag()]);
    let create = |number| {
        let create = WatchCreateRequest { key: format!("leak/{number}").into(), ..Default::default() };
        WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) }
    };
    let requests = stream::iter(0..memory_mib() * 200).map(create);
    let mut leak = WatchClient::new(connect(&server).await).watch(requests).await.unwrap().into_inner();
    let mut refusal = String::new();
    for _ in 0..memory_mib() * 200 {
        refusal = leak.message().await.unwrap().unwrap().cancel_reason;
    }
    assert!(refusal.starts_with("this connection has reached its limit of watchers"), "{refusal}");
    wait_for_doctor(&server, |report| {
        report.contains("refuses further watches of keys") && report.contains("Watch below leak/")
    });

    let mut watch = Client::connect(&server.endpoint()).unwrap().watch("key").await.unwrap();
    run_ok(&["put", "key", "value", "--endpoints", &server.endpoint()]);
    watch.next().await.unwrap();
    check_handover(&server).await;

    let log = server.log();
    assert!(log.contains("has the most watchers"), "{log}");
    assert!(
        log.lines()
            .any(|line| line.contains("at a limit") && line.contains("127.0.0.1:") && line.contains("leak/")),
        "{log}"
    );
    check_memory(&server);
    drop(leak);
    wait_for_doctor(&server, |report| !report.contains("watches-exhausted"));
}

#[tokio::test(flavor = "multi_thread")]
async fn leak_of_waiters_is_told_to_retry_and_stops_no_other_wait() {
    let server = Server::start_with(&[&memory_flag()]);
    let held = hold(&server.endpoint()).await;
    let channel = connect(&server).await;
    let session_id = Leak::Sessions.add(channel.clone(), 0).await.unwrap();

    let wait = |number: u64| {
        let locks = vec![LockSpec { name: "innocent".to_owned(), ..Default::default() }];
        let request =
            AcquireLockRequest { locks, session_id, owner_id: number.to_string(), ..Default::default() };
        let mut client = LocksClient::new(channel.clone());
        async move { client.acquire(request).await }
    };
    let mut waits: FuturesUnordered<_> = (0..memory_mib() * 8).map(wait).collect();
    let refusal = tokio::time::timeout(2 * TIMEOUT, waits.next()).await.unwrap().unwrap().unwrap_err();
    assert_eq!(refusal.metadata().get("tenure-retry").unwrap(), "here", "{refusal}");

    check_handover(&server).await;
    wait_for_doctor(&server, |report| report.contains("refuses further waits for locks"));
    held.check().unwrap();
    check_memory(&server);
    drop(waits);
    wait_for_doctor(&server, |report| !report.contains("watches-exhausted"));
}

#[tokio::test(flavor = "multi_thread")]
async fn small_writes_pass_costly_ones_and_cancelled_ones_are_never_applied() {
    const COSTLY_WRITES: i64 = 300;
    let server = Server::start();
    let mut kv = KvClient::new(connect(&server).await);
    for batch in 0..160 {
        kv.txn(puts(batch)).await.unwrap();
    }

    let all_are_old = Compare {
        key: "leak/".into(),
        range_end: "leak0".into(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::ModRevision(i64::MAX)),
    };
    let put = |key: &'static str| PutRequest { key: key.into(), ..Default::default() };
    let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put("costly"))) }];
    let costly = TxnRequest { compare: vec![all_are_old; 8], success, ..Default::default() };
    let sender = kv.clone();
    let send = |_| {
        let (mut kv, request) = (sender.clone(), costly.clone());
        async move { kv.txn(request).await }
    };
    let mut writes: FuturesUnordered<_> = (0..COSTLY_WRITES).map(send).collect();
    writes.next().await.unwrap().unwrap();
    while let Some(Some(_)) = writes.next().now_or_never() {}

    kv.put(put("small")).await.unwrap();
    drop(writes);
    // This one has its turn after all earlier ones.
    send(0).await.unwrap();
    let found =
        kv.range(RangeRequest { key: "costly".into(), ..Default::default() }).await.unwrap().into_inner();
    assert!(found.kvs[0].version < COSTLY_WRITES / 2, "{} were applied", found.kvs[0].version);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn majority_sets_the_limit_and_a_smaller_member_is_reported() {
    let mut cluster = Cluster::configured(3, |index, launch| {
        launch.extra_flags.push(format!("--memory-bytes={}", ["64MiB", "1GiB", "4GiB"][index]));
    });
    cluster.start_all();
    let small = &cluster.members[0];
    wait_for_doctor(small, |report| {
        report.contains("has 8 MiB of memory for data, but the cluster accepts 462 MiB")
    });

    let mut kv = KvClient::new(connect(small).await);
    for batch in 0..100 {
        kv.txn(puts(batch)).await.unwrap();
    }
    eventually("a warning", TIMEOUT, || small.log().contains("the data needs more memory").then_some(()));
    assert_eq!(doctor(small).matches("small-member").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn data_from_before_the_limit_is_reported_and_may_grow_by_a_tenth() {
    const BATCHES: u64 = 200;
    let mut server = Server::start_with(&["--memory-bytes=64MiB", "--max-feature-level=10"]);
    let mut kv = KvClient::new(connect(&server).await);
    for batch in 0..BATCHES {
        kv.txn(puts(batch)).await.unwrap();
    }
    assert!(doctor(&server).contains("low-memory"));

    server.stop();
    server.launch.extra_flags.pop();
    server.restart();
    wait_for_limit(&server);
    let mut kv = KvClient::new(connect(&server).await);
    let mut batch = BATCHES;
    while kv.txn(puts(batch)).await.is_ok() {
        batch += 1;
    }
    assert_eq!(batch - BATCHES, BATCHES / 10);

    let endpoint = format!("--endpoints={}", server.endpoint());
    run_ok(&["del", "leak/0002", "--prefix", &endpoint]);
    run_ok(&["put", "after", "the growth was deleted", &endpoint]);

    // The grace ends with the excess, and does not return with a restart.
    run_ok(&["del", "leak/", "--prefix", "--endpoints", &server.endpoint()]);
    let has_own_limit = || {
        tenure_harness::get(server.launch.client_port, "/metrics").1.contains("memory_limit_bytes 8388608")
    };
    eventually("the end of the grace", TIMEOUT, || has_own_limit().then_some(()));
    assert!(Leak::Keys.fill(&server).await.len() < 100);
}

#[test]
fn deletion_in_a_nearly_full_store_can_be_undone() {
    let server = Server::start_with(&["--quota-backend-bytes=1000000", "--auto-compaction-retention=1h"]);
    let endpoint = format!("--endpoints={}", server.endpoint());
    let put = |key: &str| run_ok(&["put", key, &"v".repeat(40_000), &endpoint]);
    (0..22).for_each(|number| _ = put(&format!("bulk/{number}")));
    put("config");

    run_ok(&["del", "bulk/0", &endpoint]);
    // The task that keeps the reserve has had its turn by the time that this report is complete.
    assert!(!doctor(&server).contains("retention-cut"));
    assert!(run_ok(&["get", "bulk/0", "--rev", "2", &endpoint]).contains("vvv"));

    put("more/1");
    put("more/2");
    wait_for_doctor(&server, |report| report.contains("retention-cut"));
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_that_has_the_only_copy_waits_for_room() {
    let server = Server::start_with(&["--memory-bytes=64MiB"]);
    wait_for_limit(&server);
    let mut kv = KvClient::new(connect(&server).await);
    for batch in (100..124).chain(0..58) {
        kv.txn(puts(batch)).await.unwrap();
    }
    let deletion =
        DeleteRangeRequest { key: "leak/0001".into(), range_end: "leak/0002".into(), prev_kv: false };
    let revision = kv.delete_range(deletion).await.unwrap().into_inner().header.unwrap().revision;
    // These keys take part of the room that the deleted ones would need.
    for batch in 58..66 {
        kv.txn(puts(batch)).await.unwrap();
    }

    let endpoint = format!("--endpoints={}", server.endpoint());
    let mut undo = Command::new(env!("CARGO_BIN_EXE_tenure"));
    let undo =
        Running::spawn(undo.args(["undo", &revision.to_string(), "--yes", &endpoint]).stdout(Stdio::null()));
    wait_for_doctor(&server, |report| report.contains("no-space"));
    run_ok(&["del", "leak/0000", "--prefix", &endpoint]);

    assert_eq!(undo.wait_exit_code(), 0);
    run_ok(&["get", "leak/000123127", &endpoint]);
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_without_a_separator_counts_all_keys_that_its_deletion_would_remove() {
    let server = Server::start();
    let mut kv = KvClient::new(connect(&server).await);
    let keys = (0..2_000).map(|number| format!("job{number}")).chain(["jobs/config".to_owned()]);
    let puts = Vec::from_iter(keys.map(|key| {
        let put = PutRequest { key: key.into(), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    }));
    for success in puts.chunks(128) {
        kv.txn(TxnRequest { success: success.to_vec(), ..Default::default() }).await.unwrap();
    }

    let report = doctor(&server);
    assert!(report.contains("  job: 2001 keys"), "{report}");
}

/// Returns the number of log entries that overlapping kills of one session with many locks write.
async fn entries_of_kills(calls: usize) -> u64 {
    let server = Server::start();
    let channel = connect(&server).await;
    let session = Leak::Sessions.add(channel.clone(), 0).await.unwrap();
    let acquire = |number: u32| {
        let locks = vec![LockSpec { name: format!("lock/{number}"), ..Default::default() }];
        let request =
            AcquireLockRequest { locks, session_id: session, owner_id: "o".to_owned(), ..Default::default() };
        let mut client = LocksClient::new(channel.clone());
        async move { client.acquire(request).await.map(drop) }
    };
    stream::iter(0..1_000).map(acquire).buffer_unordered(CALLS_IN_FLIGHT).try_collect::<()>().await.unwrap();

    let last_index = async || {
        MaintenanceClient::new(channel.clone())
            .status(StatusRequest {})
            .await
            .unwrap()
            .into_inner()
            .raft_index
    };
    let kill = async |_| {
        let request = KillSessionRequest { session, ..Default::default() };
        SessionsClient::new(channel.clone()).kill(request).await.unwrap();
    };
    let before = last_index().await;
    futures::future::join_all((0..calls).map(kill)).await;
    last_index().await - before
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn repeated_kill_writes_no_more_than_the_first() {
    let (one, two) = (entries_of_kills(1).await, entries_of_kills(2).await);
    eprintln!("one kill wrote {one} entries, and two wrote {two}");
    assert!(two <= 2 * one + one / 10);
}
