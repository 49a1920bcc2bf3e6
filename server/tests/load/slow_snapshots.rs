//! Tests a restored cluster whose empty members take long to store their first snapshot.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use tenure_data::backup::VerifiedBackup;
use tenure_data::bootstrap::Bootstrap;
use tenure_data::restore::{Plan, restore};
use tenure_data::urls::parse_peer_urls;
use tenure_harness::{Cluster, Launch, Server, eventually, get};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
#[ignore = "needs a machine on which no member stalls for a second"]
fn slow_first_snapshot_causes_no_handover_and_no_false_alarm() {
    let _machine = crate::MACHINE.blocking_read();
    let home = tempfile::tempdir().unwrap();
    let library = crate::preload::build("blocked_store.c", home.path());
    let switch = home.path().join("switch");
    fs::write(&switch, "sync */state-0001/*").unwrap();

    let mut cluster = Cluster::configured(3, |member, launch| {
        launch.extra_flags.push("--recovery-wait=0s".to_owned());
        if member == 0 {
            return restore_into(launch);
        }
        launch.wrapper = vec![
            "env".to_owned(),
            format!("BLOCKER_SWITCH={}", switch.display()),
            format!("BLOCKER_HIT={}/hit", home.path().display()),
            format!("LD_PRELOAD={}", library.display()),
        ];
    });
    cluster.members.iter_mut().for_each(Server::spawn);
    for member in &cluster.members[1..] {
        eventually("a snapshot", TIMEOUT, || member.log().find("receiving a snapshot"));
    }

    // The next term's snapshots find the disks busy. The leader reports that only after several
    // attempts, which take longer than it gives a follower to connect.
    cluster.members[0].kill();
    cluster.members[0].spawn();
    eventually("the report", TIMEOUT, || cluster.members[0].log().find("cannot receive the log"));
    for member in &cluster.members {
        let log = member.log();
        for alarm in ["transferring leadership", "check firewalls", "cannot store the snapshot"] {
            assert!(!log.contains(alarm), "`{alarm}` in:\n{log}");
        }
        assert!(!is_ready(member));
    }

    fs::remove_file(switch).unwrap();
    eventually("readiness", TIMEOUT, || cluster.members.iter().all(is_ready).then_some(()));
}

fn is_ready(member: &Server) -> bool {
    get(member.launch.client_port, "/readyz").0.starts_with("HTTP/1.1 200")
}

/// Restores a backup without a list of members, which the first start then takes from its flags.
fn restore_into(launch: &Launch) {
    let backup = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/durability/released/format-6/backup.db");
    let peer_urls = parse_peer_urls(&launch.peer_url()).unwrap();
    let plan = Plan {
        has_members: false,
        bootstrap: Bootstrap::single_member(&launch.name, &peer_urls, "restored").unwrap(),
        data_dir: launch.data_dir.clone(),
        wal_dir: None,
        bump: None,
        replaces: None,
        is_rehearsal: false,
        mark_compacted: false,
    };

    let verified = VerifiedBackup::verify(File::open(&backup).unwrap()).unwrap();
    restore(&plan, &verified, File::open(backup).unwrap()).unwrap();
}
