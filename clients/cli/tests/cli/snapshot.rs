//! Tests that a backup of a running cluster can be restored into a new one, with the same keys and
//! leases but new IDs. Damaged or unsuitable files are rejected before anything is changed.

use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tenure_proto::etcdserverpb::*;
use tonic::Code;

use crate::fixture::{Client, Cluster, bytes, free_ports, run_err, run_ok, tenure};

const BUMP: i64 = 1_000_000_000;

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Restores all members of a new cluster below `dir`. Their ports start at `port`.
fn restore_all(file: &Path, dir: &Path, members: u16, port: u16) {
    for number in 0..members {
        let (initial_cluster, peer_url) = Cluster::initial_cluster(port, members, number);
        let name = format!("m{}", number + 1);
        let args =
            ["snapshot", "restore", path_str(file), "--name", &name, "--initial-cluster", &initial_cluster];
        let data_dir = dir.join(&name);
        let more = ["--initial-advertise-peer-urls", &peer_url, "--data-dir", path_str(&data_dir)];
        let printed = run_ok(&[&args[..], &more].concat());
        assert!(printed.contains("restored revision"), "{printed}");
    }
}

/// Fills a cluster with all kinds of state: history, a deletion, and a lease with a key. Returns
/// the lease and the last revision.
async fn fill(client: &mut Client) -> (i64, i64) {
    let grant = client.lease.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner();
    for number in 0..30 {
        client.put(&format!("key {}", number % 10), &format!("value {number}"), 0).await;
    }
    client.delete("key 3").await;
    (grant.id, client.put("held", "by a lease", grant.id).await)
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn restore_keeps_keys_and_assigns_new_ids() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.db");
    let old = Cluster::start_ready(&home.path().join("old"), 1, free_ports(1));
    let mut client = Client::connect(&old.endpoint(0));
    let (lease, revision) = fill(&mut client).await;
    let saved = client.get_all().await;
    let hash = client.maintenance.hash_kv(HashKvRequest::default()).await.unwrap().into_inner();

    run_ok(&["snapshot", "save", path_str(&file), "--endpoints", &old.endpoint(0)]);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "it holds every value");
    let status = run_ok(&["snapshot", "status", path_str(&file), "-o", "json"]);
    for field in
        [format!("\"revision\":{revision},"), format!("\"hash\":{},", hash.hash), "\"totalKey\":10,".into()]
    {
        assert!(status.contains(&field), "{field} is not in {status}");
    }
    let lost = client.put("key 1", "after the backup", 0).await;
    old.stop();

    let dir = home.path().join("new");
    let port = free_ports(1);
    restore_all(&file, &dir, 1, port);
    let new = Cluster::start_ready(&dir, 1, port);
    let mut client = Client::connect(&new.endpoint(0));
    let restored = client.get_all().await;
    assert_eq!(restored.kvs, saved.kvs, "keys keep their values and their revisions");
    let old_header = saved.header.unwrap();
    let new_header = restored.header.unwrap();
    assert!(new_header.revision > old_header.revision + BUMP);
    assert_ne!((new_header.cluster_id, new_header.member_id), (old_header.cluster_id, old_header.member_id));

    let old_read = RangeRequest { key: bytes("key 1"), revision, ..RangeRequest::default() };
    let error = client.kv.range(old_read).await.expect_err("the old revisions are gone");
    assert!(error.code() == Code::OutOfRange && error.message().contains("compacted"), "{error}");
    for start in [revision, lost, new_header.revision - 1] {
        client.assert_watch_is_compacted(start).await;
    }

    let request = LeaseTimeToLiveRequest { id: lease, keys: true };
    let kept = client.lease.lease_time_to_live(request).await.unwrap().into_inner();
    assert!(kept.ttl > 590 && kept.keys == vec![bytes::<Vec<u8>>("held")], "the TTL must restart: {kept:?}");
    assert_eq!(client.put("key 1", "goes on", 0).await, new_header.revision + 1);
    client.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(client.get_all().await.count, saved.count - 1, "the key must be deleted with its lease");
    new.stop();

    // The restored data survives another restart.
    let restarted = Cluster::start_ready(&dir, 1, port);
    assert_eq!(Client::connect(&restarted.endpoint(0)).get_all().await.count, saved.count - 1);
    restarted.stop();
}

/// The restored members agree on the start of the log, elect a leader, and continue from the same
/// state.
#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn members_restored_from_one_file_form_one_cluster() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.db");
    let old = Cluster::start_ready(&home.path().join("old"), 3, free_ports(3));
    let (_, revision) = fill(&mut old.leader().await).await;
    // Once a follower has reached the revision, its backup is equivalent to the leader's.
    let mut saved = Vec::new();
    for (number, mut client) in (0..3).zip(old.clients()) {
        saved = client.get_all_local(revision).await.kvs;
        run_ok(&["snapshot", "save", path_str(&file), "--endpoints", &old.endpoint(number)]);
    }
    old.stop();

    let dir = home.path().join("new");
    let port = free_ports(3);
    restore_all(&file, &dir, 3, port);
    let new = Cluster::start_ready(&dir, 3, port);
    let written = new.leader().await.put("written", "after the restore", 0).await;
    assert!(written > revision + BUMP);

    for mut client in new.clients() {
        let mut local = client.get_all_local(written).await;
        local.kvs.retain(|kv| kv.key != b"written"[..]);
        assert_eq!(local.kvs, saved);
        let mut list =
            client.cluster.member_list(MemberListRequest::default()).await.unwrap().into_inner().members;
        list.sort_by(|left, right| left.name.cmp(&right.name));
        assert_eq!(list.iter().map(|member| member.name.as_str()).collect::<Vec<_>>(), ["m1", "m2", "m3"]);
    }
    new.stop();
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn invalid_restore_leaves_the_target_untouched() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.db");
    let port = free_ports(1);
    let old = Cluster::start_ready(&home.path().join("old"), 1, port);
    fill(&mut Client::connect(&old.endpoint(0))).await;
    run_ok(&["snapshot", "save", path_str(&file), "--endpoints", &old.endpoint(0)]);
    old.stop();

    let target = home.path().join("target");
    let restore = |file: &Path, more: &[&str]| {
        let args = ["snapshot", "restore", path_str(file), "--data-dir", path_str(&target)];
        run_err(&[&args[..], more].concat())
    };
    let mut damaged = std::fs::read(&file).unwrap();
    let middle = damaged.len() / 2;
    let damaged_file = home.path().join("damaged.db");
    for offset in (16..damaged.len()).step_by(97) {
        damaged[offset] ^= 1;
        std::fs::write(&damaged_file, &damaged).unwrap();
        let (code, stderr) = restore(&damaged_file, &[]);
        assert!(code == 4 && stderr.contains("damaged at byte"), "byte {offset}: {code}: {stderr}");
        damaged[offset] ^= 1;
    }

    std::fs::write(&damaged_file, &damaged[..middle]).unwrap();
    let (code, stderr) = restore(&damaged_file, &[]);
    assert!(
        code == 4 && stderr.contains(&format!("damaged at byte {middle}: unexpected end of file")),
        "{code}: {stderr}"
    );
    std::fs::write(&damaged_file, "no backup at all").unwrap();
    let (code, stderr) = restore(&damaged_file, &[]);
    assert!(code == 4 && stderr.contains("is not a Tenure backup"), "{code}: {stderr}");

    let (initial_cluster, _) = Cluster::initial_cluster(port, 1, 0);
    let (code, stderr) = restore(&file, &["--name", "stranger", "--initial-cluster", &initial_cluster]);
    assert!(code == 1 && stderr.contains("stranger"), "{code}: {stderr}");
    let (code, stderr) = restore(&file, &["--mark-compacted", "false"]);
    assert!(code == 1 && stderr.contains("--bump-revision"), "{code}: {stderr}");
    assert_eq!(restore(&file, &["--no-such-flag"]).0, 2);
    assert!(!target.exists(), "the target must be untouched");

    // The root directory of a new volume counts as empty.
    std::fs::create_dir_all(target.join("lost+found")).unwrap();
    run_ok(&["snapshot", "restore", path_str(&file), "--data-dir", path_str(&target)]);
    std::fs::remove_dir_all(&target).unwrap();
    std::fs::create_dir(&target).unwrap();
    std::fs::write(target.join("precious"), "").unwrap();
    let (code, stderr) = restore(&file, &[]);
    assert!(code == 1 && stderr.contains("is not empty"), "{code}: {stderr}");
    assert_eq!(std::fs::read_dir(&target).unwrap().count(), 1);
}

/// Returns all files below a directory, with their contents and modification times.
fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>, SystemTime)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let modified = path.metadata().unwrap().modified().unwrap();
            found.push((path.clone(), std::fs::read(&path).unwrap(), modified));
        }
    }

    found.sort();
    found
}

/// The state of one stopped member can be saved without any server, and without changing its
/// directory.
#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn offline_save_leaves_the_data_directory_unchanged() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("old");
    let file = home.path().join("backup.db");
    let old = Cluster::start_ready(&dir, 3, free_ports(3));
    let mut leader = old.leader().await;
    let (_, revision) = fill(&mut leader).await;
    let saved = leader.get_all().await;
    for mut client in old.clients() {
        client.get_all_local(revision).await;
    }

    let data_dir = dir.join("m2");
    let save = ["snapshot", "save", path_str(&file), "--data-dir", path_str(&data_dir)];
    let (code, stderr) = run_err(&save);
    assert!(code == 1 && stderr.contains("in use by a running member"), "{code}: {stderr}");
    old.stop();

    let before = files(&data_dir);
    let stdout = run_ok(&save);
    assert!(stdout.contains(&format!("revision {revision}, ")), "{stdout}");
    assert!(files(&data_dir) == before, "the directory is as it was");
    let (code, stderr) = run_err(&["snapshot", "save", path_str(&file), "--data-dir", path_str(home.path())]);
    assert!(code == 1 && stderr.contains("not a member's data directory"), "{code}: {stderr}");

    let dir = home.path().join("new");
    let port = free_ports(1);
    restore_all(&file, &dir, 1, port);
    let new = Cluster::start_ready(&dir, 1, port);
    assert_eq!(Client::connect(&new.endpoint(0)).get_all().await.kvs, saved.kvs);
    new.stop();
}

/// Pipes are written directly and not replaced by a file.
#[tokio::test]
async fn save_writes_to_pipes_and_through_symlinks() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(&home.path().join("data"), 1, free_ports(1));
    fill(&mut Client::connect(&cluster.endpoint(0))).await;
    let pipe = home.path().join("pipe");
    let file = home.path().join("read.db");
    let link = home.path().join("link.db");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let reader = {
        let pipe = pipe.clone();
        let file = file.clone();
        std::thread::spawn(move || std::fs::write(file, std::fs::read(pipe).unwrap()).unwrap())
    };

    assert_eq!(run_ok(&["snapshot", "save", path_str(&pipe), "--endpoints", &cluster.endpoint(0)]), "");
    reader.join().unwrap();
    assert!(pipe.metadata().unwrap().file_type().is_fifo());
    run_ok(&["snapshot", "status", path_str(&file)]);

    let standard_output = tenure(&["snapshot", "save", "-", "--endpoints", &cluster.endpoint(0)]);
    std::fs::write(&file, standard_output.stdout).unwrap();
    run_ok(&["snapshot", "status", path_str(&file)]);

    // A symbolic link is kept, and the file that it points to is replaced.
    std::os::unix::fs::symlink(&file, &link).unwrap();
    std::fs::write(&file, "an older backup").unwrap();
    run_ok(&["snapshot", "save", path_str(&link), "--endpoints", &cluster.endpoint(0)]);
    assert!(link.is_symlink());
    run_ok(&["snapshot", "status", path_str(&file)]);
    let (code, stderr) = run_err(&["migrate", "--from-snapshot", path_str(&file)]);
    assert!(code == 4 && stderr.contains("tenure snapshot restore"), "{code}: {stderr}");
    cluster.stop();
}

#[test]
fn etcd_snapshot_error_suggests_migrate() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("etcd.db");
    let mut page = vec![0; 4096];
    page[16..20].copy_from_slice(&0xed0c_daed_u32.to_le_bytes());
    std::fs::write(&file, page).unwrap();

    for subcommand in ["restore", "status"] {
        let (code, stderr) = run_err(&["snapshot", subcommand, path_str(&file)]);
        assert!(code == 4 && stderr.contains("tenure migrate --from-snapshot"), "{code}: {stderr}");
    }
}

#[tokio::test]
async fn failed_save_leaves_no_file() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.db");
    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let (code, stderr) = run_err(&["snapshot", "save", path_str(&file), "--endpoints", &unreachable]);
    assert!(code == 3 && stderr.contains(&unreachable), "{code}: {stderr}");
    let (code, _) = run_err(&["snapshot", "status", path_str(&file)]);
    assert_eq!((code, std::fs::read_dir(home.path()).unwrap().count()), (1, 0));

    tokio::time::timeout(Duration::from_mins(1), async {
        let cluster = Cluster::start_ready(&home.path().join("data"), 1, free_ports(1));
        let missing_path = home.path().join("missing").join("backup.db");
        // The first member that answers is used.
        let endpoints = format!("{unreachable},{}", cluster.endpoint(0));
        let (code, stderr) =
            run_err(&["snapshot", "save", path_str(&missing_path), "--endpoints", &endpoints]);
        assert!(code == 1 && stderr.contains("cannot create"), "{code}: {stderr}");
        run_ok(&["snapshot", "save", path_str(&file), "--endpoints", &endpoints]);
        cluster.stop();
    })
    .await
    .unwrap();

    let names = std::fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().contains("backup")).count(), 1, "no part is left");
}
