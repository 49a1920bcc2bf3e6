//! Tests the migration from a real etcd into Tenure, from a running server and from snapshot files,
//! and the way back. It also tests etcdctl's `make-mirror` in both directions.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tenure_harness::{NEW, OLD};
use tenure_proto::etcdserverpb::*;

use crate::fixture;
use crate::fixture::etcd::{Etcd, etcdctl};
use crate::fixture::{Client, Cluster, TIMEOUT, bytes, free_ports, run_err, run_ok};

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Starts an empty etcd and an empty Tenure, and returns a client of each. The directory is removed
/// when it is dropped.
fn start_etcd_and_tenure(release: tenure_harness::Etcd) -> (TempDir, Etcd, Cluster, Client, Client) {
    let home = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(release, &home.path().join("etcd"));
    let tenure = start_tenure(home.path());
    let etcd_client = etcd.client();
    let tenure_client = Client::connect(&tenure.endpoint(0));
    (home, etcd, tenure, etcd_client, tenure_client)
}

fn start_tenure(home: &Path) -> Cluster {
    Cluster::start_ready(&home.join("tenure"), 1, free_ports(1))
}

async fn grant(client: &mut Client, id: i64, ttl: i64) -> i64 {
    client.lease.lease_grant(LeaseGrantRequest { id, ttl }).await.unwrap().into_inner().id
}

async fn time_to_live(client: &mut Client, id: i64) -> LeaseTimeToLiveResponse {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    client.lease.lease_time_to_live(request).await.unwrap().into_inner()
}

/// Fills an etcd with all kinds of data: many keys, history, deletions, binary data, empty and very
/// large values, and leases. Returns the lease that has keys.
async fn fill(client: &mut Client) -> i64 {
    let lease = grant(client, 0x1234_5678, 600).await;
    grant(client, 77, 900).await;

    for number in 0..400 {
        client.put(&format!("app/{:03}", number % 300), &format!("value {number}"), 0).await;
    }
    client.delete("app/007").await;
    client.put("app/again", "", 0).await;
    client.delete("app/again").await;
    client.put("app/again", "there", 0).await;

    client.put("empty", "", 0).await;
    client.put("large", &"x".repeat(1_400_000), 0).await;
    let put =
        PutRequest { key: vec![0xff, 0, 0xfe].into(), value: vec![0, 0xff].into(), ..PutRequest::default() };
    client.kv.put(put).await.unwrap();
    client.put("held/1", "by a lease", lease).await;
    client.put("held/2", "by a lease", lease).await;
    lease
}

/// Returns all keys with their values, and whether each has a lease.
async fn contents(client: &mut Client) -> Vec<(Vec<u8>, Vec<u8>, bool)> {
    let all = client.get_all().await.kvs.into_iter();
    all.map(|pair| (pair.key.to_vec(), pair.value.to_vec(), pair.lease != 0)).collect()
}

/// Checks that all copied keys are newer than the source, and that its watches cannot resume.
async fn assert_revisions_rose(source: &mut Client, target: &mut Client) {
    let source_revision = source.get_all().await.header.unwrap().revision;
    assert!(target.get_all().await.kvs.iter().all(|pair| pair.create_revision > source_revision));
    target.assert_watch_is_compacted(source_revision + 1).await;
}

#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn migration_copies_etcd_and_rerun_syncs_differences() {
    for version in [OLD, NEW] {
        let (_home, etcd, tenure, mut etcd_client, mut tenure_client) = start_etcd_and_tenure(version);
        let lease = fill(&mut etcd_client).await;
        let args = ["migrate", "--from", &etcd.endpoint(), "--to", &tenure.endpoint(0)];
        let once = |more: &'static [&'static str]| [&args[..], &["--once"], more].concat();

        let stdout = run_ok(&once(&[]));
        assert!(stdout.contains("both sides agree") && stdout.contains("305 keys"), "{stdout}");
        assert_eq!(contents(&mut tenure_client).await, contents(&mut etcd_client).await);
        assert_revisions_rose(&mut etcd_client, &mut tenure_client).await;
        let copied = time_to_live(&mut tenure_client, lease).await;
        assert!(copied.granted_ttl == 600 && copied.ttl > 500 && copied.keys.len() == 2, "{copied:?}");
        assert!(time_to_live(&mut tenure_client, 77).await.ttl > 800, "a lease without keys");

        // The target already matches, so neither `--again` nor `--keep-others` is needed.
        assert!(run_ok(&once(&[])).contains("written 0, removed 0"));

        etcd_client.put("app/001", "changed", 0).await;
        etcd_client.put("app/new", "new", lease).await;
        etcd_client.delete("app/002").await;
        let (code, stderr) = run_err(&once(&[]));
        assert!(code == 1 && stderr.contains("1 keys that the source does not have and 1 with"), "{stderr}");
        let stdout = run_ok(&once(&["--again"]));
        assert!(stdout.contains("written 2, removed 1") && stdout.contains("both sides agree"), "{stdout}");
        assert_eq!(contents(&mut tenure_client).await, contents(&mut etcd_client).await);

        tenure_client.put("mine", "stays", 0).await;
        etcd_client.put("app/003", "changed", 0).await;
        assert!(run_ok(&once(&["--keep-others"])).contains("written 1, removed 0"));
        assert_eq!(contents(&mut tenure_client).await.len(), contents(&mut etcd_client).await.len() + 1);
        tenure.stop();
    }
}

/// TTL in seconds of a lease that is renewed continuously.
const SHORT_S: i64 = 8;

async fn renew(mut client: Client, id: i64) {
    loop {
        let request = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
        client.lease.lease_keep_alive(request).await.unwrap().into_inner().message().await.unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Starts `tenure migrate` in the background.
fn spawn_tenure(args: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

async fn until<F: AsyncFnMut() -> bool>(description: &str, mut condition: F) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn value(client: &mut Client, key: &str) -> Option<Vec<u8>> {
    let range = RangeRequest { key: bytes(key), ..RangeRequest::default() };
    client.kv.range(range).await.unwrap().into_inner().kvs.first().map(|pair| pair.value.to_vec())
}

#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn migration_replicates_changes_until_cutover() {
    let (_home, etcd, tenure, mut etcd_client, mut tenure_client) = start_etcd_and_tenure(NEW);
    fill(&mut etcd_client).await;
    // A lease that the target uses itself.
    grant(&mut tenure_client, 77, 600).await;
    tenure_client.put("/elsewhere", "", 77).await;
    let short = grant(&mut etcd_client, 0, SHORT_S).await;
    let renewing = tokio::spawn(renew(etcd.client(), short));
    etcd_client.put("short", "is renewed", short).await;
    etcd_client.put("taken", "by an id that is not free", 77).await;

    let child =
        spawn_tenure(&["migrate", "--from", &etcd.endpoint(), "--to", &tenure.endpoint(0), "--keep-others"]);
    until("the copy", async || value(&mut tenure_client, "taken").await.is_some()).await;

    let started = Instant::now();
    let mut revision = 0;
    let mut number = 0;
    // Longer than the short lease's TTL, so it survives only if it is renewed on both sides.
    while started.elapsed() < Duration::from_secs(SHORT_S.unsigned_abs() + 2) {
        revision = etcd_client.put(&format!("live/{}", number % 7), &format!("{number}"), 0).await;
        etcd_client.delete(&format!("app/{number:03}")).await;
        number += 1;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(
        value(&mut etcd_client, "short").await.is_some()
            && value(&mut tenure_client, "short").await.is_some()
    );

    let compact = CompactionRequest { revision, physical: true };
    etcd_client.kv.compact(compact).await.unwrap();
    let last = grant(&mut etcd_client, 0, 1000).await;
    etcd_client.put("last", "before the cut", last).await;

    renewing.abort();
    etcd_client.lease.lease_revoke(LeaseRevokeRequest { id: short }).await.unwrap();
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();

    assert!(output.status.success() && stdout.contains("both sides agree"), "{stdout}{stderr}");
    assert!(stderr.contains("lease ID 4d is already in use"), "{stderr}");
    let mut copied = contents(&mut tenure_client).await;
    copied.retain(|(key, ..)| key != b"/elsewhere");
    assert_eq!(copied, contents(&mut etcd_client).await);
    assert_eq!(time_to_live(&mut tenure_client, last).await.granted_ttl, 1000);
    assert_eq!(time_to_live(&mut tenure_client, 77).await.keys.len(), 1, "it has its own key only");
    tenure.stop();
}

#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn migration_copies_back_to_etcd() {
    let (_home, etcd, tenure, mut etcd_client, mut tenure_client) = start_etcd_and_tenure(NEW);
    let lease = fill(&mut tenure_client).await;
    let back = ["migrate", "--from", &tenure.endpoint(0), "--to", &etcd.endpoint()];

    let stdout = run_ok(&[&back[..], &["--prefix", "held/", "--once"]].concat());
    assert!(stdout.contains("2 keys"), "{stdout}");
    assert_eq!(contents(&mut etcd_client).await.len(), 2);

    let stdout = run_ok(&[&back[..], &["--until-caught-up"]].concat());
    assert!(stdout.contains("both sides agree"), "{stdout}");
    assert_eq!(contents(&mut etcd_client).await, contents(&mut tenure_client).await);
    assert_eq!(time_to_live(&mut etcd_client, lease).await.keys.len(), 2);
    let warning = String::from_utf8(fixture::tenure(&[&back[..], &["--once"]].concat()).stderr).unwrap();
    assert_eq!(warning.matches("fencing tokens may go backwards").count(), 1, "{warning}");

    let (code, stderr) = run_err(&["migrate", "--from", &etcd.endpoint(), "--to", &etcd.endpoint()]);
    assert!(code == 1 && stderr.contains("both source and target"), "{stderr}");
    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let (code, stderr) = run_err(&["migrate", "--from", &unreachable, "--to", &etcd.endpoint()]);
    assert!(code == 3 && stderr.contains("no member of the source"), "{stderr}");
    tenure.stop();
}

#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn migration_imports_snapshots_and_rejects_corrupt_ones() {
    for version in [OLD, NEW] {
        let home = tempfile::tempdir().unwrap();
        let etcd = Etcd::start(version, &home.path().join("etcd"));
        let mut etcd_client = etcd.client();
        let lease = fill(&mut etcd_client).await;
        let compact = CompactionRequest { revision: 200, physical: true };
        etcd_client.kv.compact(compact).await.unwrap();
        let file = home.path().join("backup.db");
        etcd.etcdctl(&["snapshot", "save", path_str(&file)]);
        let saved = contents(&mut etcd_client).await;
        etcd_client.put("after", "the snapshot", 0).await;

        let mut files = vec![file.clone()];
        if version == NEW {
            // `etcdutl snapshot restore` creates a database without a checksum.
            let dir = home.path().join("restored");
            let mut restore = Command::new(NEW.program("etcdutl"));
            restore.args(["snapshot", "restore", path_str(&file), "--data-dir", path_str(&dir)]);
            assert!(restore.output().unwrap().status.success());
            files.push(dir.join("member/snap/db"));
        }

        for (number, file) in files.iter().enumerate() {
            let tenure = start_tenure(&home.path().join(number.to_string()));
            let mut tenure_client = Client::connect(&tenure.endpoint(0));
            let args = ["migrate", "--from-snapshot", path_str(file), "--to", &tenure.endpoint(0)];
            let stdout = run_ok(&args);
            assert!(stdout.contains("305 keys"), "{stdout}");
            let log = if number == 0 { "" } else { "any writes that are only in etcd's log and " };
            assert!(stdout.ends_with(&format!("agree, except for {log}any v2 keys\n")), "{stdout}");
            assert_eq!(contents(&mut tenure_client).await, saved);
            assert_revisions_rose(&mut etcd_client, &mut tenure_client).await;
            let copied = time_to_live(&mut tenure_client, lease).await;
            assert!(copied.ttl > 500 && copied.keys.len() == 2, "{copied:?}");
            assert!(run_ok(&args).contains("written 0, removed 0"), "the import must be idempotent");
            tenure.stop();
        }
        assert_corruption_detected(&file);
    }
}

#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn migration_copies_users_and_password_hashes() {
    let home = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(NEW, &home.path().join("etcd"));
    for setup in [
        "put /app/a 1",
        "user add root:of-root",
        "user grant-role root root",
        "user add app:of-app",
        "user add machine --no-password",
        "role add app",
        "role grant-permission app readwrite --prefix /app/",
        "user grant-role app app",
        "auth enable",
    ] {
        etcd.etcdctl(&setup.split(' ').collect::<Vec<_>>());
    }

    let file = home.path().join("backup.db");
    etcd.etcdctl(&["--user", "root:of-root", "snapshot", "save", path_str(&file)]);
    let etcd_endpoint = etcd.endpoint();
    let login = ["--from-user", "root:of-root", "--once"];

    for (number, source) in
        [&["--from-snapshot", path_str(&file)][..], &[&["--from", &etcd_endpoint], &login[..]].concat()]
            .into_iter()
            .enumerate()
    {
        let tenure = start_tenure(&home.path().join(number.to_string()));
        let endpoint = tenure.endpoint(0);
        let migrate = [&["migrate", "--to", &endpoint][..], source].concat();
        let (_, refusal) = run_err(&migrate);
        assert!(refusal.contains("has authentication enabled, but the target does not"), "{refusal}");
        assert_eq!(tenure.clients()[0].get_all().await.count, 0);

        let migrate = [&migrate[..], &["--allow-unprotected"]].concat();
        assert!(run_ok(&migrate).contains("users 3, roles 1; users added 3, roles added 1"));
        assert!(run_ok(&migrate).contains("users added 0, roles added 0"));
        let run = |args: &[&str]| run_ok(&[args, &["--endpoints", &endpoint]].concat());
        if source.contains(&"--from") {
            run(&["user", "password", "root", "--new-password", "of-root"]);
            run(&["user", "password", "app", "--new-password", "of-app"]);
        }

        run(&["auth", "enable"]);
        run(&["put", "/app/a", "2", "--user", "app:of-app"]);
        let (_, stderr) = run_err(&["put", "other", "2", "--user", "app:of-app", "--endpoints", &endpoint]);
        assert!(stderr.contains("permission denied"), "{stderr}");
        assert_eq!(run(&["user", "ls", "--user", "root:of-root"]).lines().count(), 4);
        tenure.stop();
    }
}

/// Checks that damaged files are reported. In a file with a checksum, the checksum detects every
/// damage. Without one, the parser may miss some damage, but must never panic.
fn assert_corruption_detected(file: &Path) {
    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let damaged = file.with_extension("damaged");
    let intact = std::fs::read(file).unwrap();
    let run = |bytes: &[u8]| {
        std::fs::write(&damaged, bytes).unwrap();
        run_err(&["migrate", "--from-snapshot", path_str(&damaged), "--to", &unreachable])
    };

    let data = intact.len() - 32;
    let mut flipped = intact.clone();
    flipped[data / 2] ^= 1;
    let (code, stderr) = run(&flipped);
    assert!(code == 4 && stderr.contains("SHA-256"), "{stderr}");
    let (code, stderr) = run(&intact[..data / 2 / 4096 * 4096]);
    assert!(code == 4 && stderr.contains("truncated"), "{stderr}");
    let (code, stderr) = run(&[7; 8192]);
    assert!(code == 4 && stderr.contains("not a bbolt database"), "{stderr}");
    assert_eq!(run(b"").0, 4);
    // The whole file is valid, and only the target is missing.
    assert_eq!(run(&intact).0, 3);

    for number in 0..60 {
        let mut bytes = intact[..data].to_vec();
        // Damage page headers, which hold the structure.
        for _ in 0..=number % 4 {
            let page = rand::random_range(0..bytes.len() / 4096) * 4096;
            bytes[page + rand::random_range(0..64)] = rand::random();
        }
        let (code, stderr) = run(&bytes);
        assert!((3..=4).contains(&code), "{code}: {stderr}");
    }
}

#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn etcdctl_make_mirror_works_both_ways() {
    for version in [OLD, NEW] {
        let (_home, etcd, tenure, mut etcd_client, mut tenure_client) = start_etcd_and_tenure(NEW);
        for (from, to, source, target) in
            [(etcd.endpoint(), tenure.endpoint(0), 0, 1), (tenure.endpoint(0), etcd.endpoint(), 1, 0)]
        {
            let clients = &mut [&mut etcd_client, &mut tenure_client];
            let key = format!("mirrored/{from}");
            clients[source].put(&format!("{key}/before"), "before", 0).await;
            let mut mirror = etcdctl(version)
                .args([&format!("--endpoints={from}"), "make-mirror", "--prefix", &key, &to])
                .stdout(Stdio::null())
                .spawn()
                .unwrap();
            let before = format!("{key}/before");
            until("the mirror's base", async || value(clients[target], &before).await.is_some()).await;

            for number in 0..100 {
                clients[source].put(&format!("{key}/{number}"), "live", 0).await;
            }
            clients[source].delete(&before).await;
            until("the mirror's end", async || value(clients[target], &before).await.is_none()).await;
            let last = format!("{key}/99");
            assert_eq!(value(clients[target], &last).await, Some(b"live".to_vec()));

            mirror.kill().unwrap();
            mirror.wait().unwrap();
        }
        assert_eq!(contents(&mut etcd_client).await, contents(&mut tenure_client).await);
        tenure.stop();
    }
}
