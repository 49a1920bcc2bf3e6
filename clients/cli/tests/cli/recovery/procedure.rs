//! Runs the commands of docs/operations/recovery.md on real members, and the variants that the page
//! describes.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::*;

const PAGE: &str = include_str!("../../../../../docs/operations/recovery.md");

/// Runs the `sh` blocks of a section. Their first line says on which hosts they run. `backups` is
/// the working directory, and `systemctl` stands for the start or stop of a member.
fn follow(section: &str, members: &mut [Server], backups: &Path) {
    let (_, text) = PAGE.split_once(&format!("\n## {section}\n")).unwrap();
    let blocks: Vec<&str> = text.split("\n## ").next().unwrap().split("```sh\n").skip(1).collect();
    assert!(!blocks.is_empty(), "{section} has no commands");

    for block in blocks {
        let mut lines = block.lines().map(str::trim).take_while(|line| *line != "```");
        let count = match lines.next().unwrap() {
            "# on every host" => members.len(),
            "# on one host" => 1,
            other => panic!("the block names no hosts: {other}"),
        };

        let lines: Vec<&str> = lines.collect();
        let starts_members = lines.iter().any(|line| line.starts_with("systemctl start"));
        for (index, member) in members[..count].iter_mut().enumerate() {
            lines.iter().for_each(|line| run_line(line, member, backups));

            // The page starts the other members after the recovered one.
            if starts_members && index == 0 {
                wait_until_started(member);
            }
        }
        if starts_members {
            members.iter_mut().for_each(Server::wait_until_ready);
        }
    }
}

fn wait_until_started(member: &Server) {
    eventually("the member waits for the others, or serves", TIMEOUT, || {
        let log = member.latest_log();
        (log.contains("not serving clients yet") || log.contains("ready to serve")).then_some(())
    });
}

fn run_line(line: &str, member: &mut Server, backups: &Path) {
    match line {
        "systemctl stop tenured" if member.is_running() => return member.stop(),
        "systemctl stop tenured" => return,
        "systemctl start --no-block tenured" => return member.spawn(),
        _ if line.starts_with("mv ") && !member.launch.data_dir.exists() => return,
        _ => {}
    }

    let line = line
        .replace("/var/lib/tenure/data", member.launch.data_dir.to_str().unwrap())
        .replace("http://127.0.0.1:2379", &member.endpoint())
        // The free space of the test machine is not the subject.
        .replace("tenure doctor", "tenure doctor --min-disk-space 0");
    let binaries = Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap();
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap());

    let mut shell = Command::new("sh");
    shell
        .args(["-c", &line])
        .current_dir(backups)
        .env("PATH", path)
        .env("TENURE_ENDPOINTS", member.endpoint());
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn documented_commands_recover_a_cluster_twice() {
    let backups = tempfile::tempdir().unwrap();
    let mut members = Cluster::start(3).members;
    client(&members[0]).put("kept", "value", 0).await;
    std::fs::copy(save(&members[0]), backups.path().join("backup.db")).unwrap();

    let mut ids = vec![cluster_id(&members[0])];
    for is_destroyed in [false, true] {
        client(&members[1]).put("lost", "value", 0).await;
        let previous = token(&members[1]);
        if is_destroyed {
            destroy(&mut members);
        }

        follow("Restore a backup", &mut members, backups.path());

        let id = cluster_id(&members[0]);
        assert!(!ids.contains(&id), "the cluster ID {id} is used again");
        for member in &members {
            assert_eq!(cluster_id(member), id);
            let keys = client(member).get_all().await.kvs.into_iter().map(|pair| pair.key);
            assert!(keys.filter(|key| !key.starts_with(b"/_tenure/")).eq([b"kept".to_vec()]));
        }
        token_after(&members[2], previous).await;
        ids.push(id);
    }

    // The restored member is no longer special.
    members[0].kill();
    client(&members[1]).get_all().await;
    members[0].restart();
}

#[tokio::test]
async fn documented_commands_continue_from_a_survivor() {
    let backups = tempfile::tempdir().unwrap();
    let mut members = Cluster::start(3).members;
    client(&members[0]).put("kept", "value", 0).await;
    destroy(&mut members[1..]);

    for member in &mut members {
        member.launch.extra_flags.push("--initial-cluster-state=wait".to_owned());
    }
    follow("Continue from one survivor", &mut members, backups.path());
    follow("Restore a backup", &mut members, backups.path());
    assert_eq!(client(&members[2]).get_all().await.kvs[0].key, b"kept"[..]);
}

#[tokio::test]
#[ignore = "needs curl"]
async fn documented_command_raises_the_revision() {
    let mut members = [Server::start()];
    follow("Revisions and fencing tokens", &mut members, Path::new("/"));
    assert!(token(&members[0]) > 4_000_000_000_000);
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn restore_at_new_addresses_takes_the_members_and_the_token_from_the_flags() {
    let original = Server::start();
    let previous = token(&original);
    let flags = ["--initial-cluster-token=other", "--initial-cluster-state=existing"];
    let mut members = Cluster::prepared(3, &flags).members;

    // Any host will do, and its log may be on another disk.
    let log_dir = tempfile::tempdir().unwrap();
    members[2].launch.extra_flags.push(format!("--wal-dir={}", log_dir.path().display()));
    restore_in_place(&members[2], &save(&original), &[]);
    members[2].spawn();
    assert_waits(&members[2], "is waiting for a quorum");
    assert_eq!(call(&members[2], "/v3/cluster/member/list", "{}")["members"].as_array().unwrap().len(), 3);

    members[0].restart();
    members[2].wait_until_ready();
    token_after(&members[0], previous).await;
    members[1].restart();
    assert_eq!(history(&members[1]).await, history(&members[2]).await);
}

#[tokio::test]
async fn request_outlasts_the_wait_for_former_holders() {
    let mut server = Server::start();
    client(&server).put("key", "value", 0).await;
    let backup = save(&server);
    server.kill();

    restore_in_place(&server, &backup, &[]);
    server.launch.extra_flags = vec!["--recovery-wait=4s".to_owned()];
    let started = Instant::now();
    server.spawn();
    eventually("the wait is logged", TIMEOUT, || {
        server.latest_log().contains("waiting 4 s before").then_some(())
    });

    assert!(call(&server, "/v3/kv/range", r#"{"key": "a2V5"}"#).get("kvs").is_some());
    assert!(started.elapsed() >= Duration::from_secs(4));
}
