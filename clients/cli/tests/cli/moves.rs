//! Tests that transfers and drains of hosts move a leader only if another candidate can take over.

use rustix::process::Signal;
use serde_json::json;
use tenure_harness::post;

use crate::elections::{election, stand, wait_for_leader};
use crate::fixture::running::{Running, until};
use crate::fixture::single::{Single, printed};

/// Starts candidates on hosts of their own, of which the first leads. No renewal is due during a test.
fn candidates<const N: usize>(member: &Single, ids: [&str; N], flags: &[&str]) -> [Running; N] {
    let running = ids.map(|id| {
        let candidate =
            stand(member, id, &[&["--ttl=30m", &format!("--label=host=host-{id}")], flags].concat());
        until("it stands", || {
            election(member).to_string().contains(&format!("\"{id}\""))
                && printed(&member.run("ls hosts")).contains(&format!("host-{id}"))
        });
        candidate
    });
    wait_for_leader(member, ids[0]);
    running
}

/// Registers an instance of `web` at 192.0.2.7, which is thus an address of `machine`.
fn register_at_an_address(member: &Single, machine: &str) {
    let endpoints = json!([{"host": "192.0.2.7", "port": 80}]);
    let web = json!({
        "service": "web", "id": "1", "machine": machine, "incarnation": 1, "ttl_s": 600, "endpoints": endpoints
    });
    let request = json!({"registration": web, "health": "HEALTH_PASSING"});
    post(member.server.launch.client_port, "/v1/registry/register", &request.to_string());
}

fn start(member: &Single, line: &str) -> Running {
    let endpoints = format!("--endpoints={}", member.address());
    let (subcommand, rest) = line.split_once(' ').unwrap();
    Running::start(&[subcommand, &endpoints].into_iter().chain(rest.split(' ')).collect::<Vec<_>>())
}

#[test]
fn transfer_leaves_the_leader_alone_if_a_replica_has_just_died() {
    let member = Single::start(&[]);
    member.ok("policy election db --replicas a,b,c");
    let [_a, _b, c] = candidates(&member, ["a", "b", "c"], &["--rank-command", "echo 1"]);

    c.signal(Signal::STOP);
    for line in ["transfer db --to b --deadline 6s --force", "transfer db --to c --deadline 2s --yes"] {
        let (code, stderr) = member.err(line);
        assert!(
            code == 1 && stderr.contains("no answer from") && stderr.contains("was not asked to stop"),
            "{stderr}"
        );
    }
    assert_eq!(election(&member)["term"]["epoch"], 1);

    c.signal(Signal::CONT);
    assert!(member.ok("transfer db --to c").ends_with("c leads, epoch 2\n"));
}

#[test]
fn drain_moves_a_leader_by_an_alias_and_names_the_locks() {
    let member = Single::start(&[]);
    register_at_an_address(&member, "node-7");
    let _lock = start(&member, "lock nightly -- sleep 600");
    let _a = stand(&member, "a", &["--value", "192.0.2.7:5432", "--label=host=pod-a"]);
    wait_for_leader(&member, "a");
    until("the rest runs", || {
        printed(&member.run("ls hosts")).contains("node-7") && member.ok("ls locks").contains("nightly")
    });

    let (code, stderr) = member.err("drain --host node-7 --wait");
    assert!(code == 1 && stderr.contains("no other candidate can take over"), "{stderr}");
    let _b = stand(&member, "b", &["--value", "192.0.2.8:5432", "--label=host=pod-b"]);
    until("b stands", || election(&member)["candidates"][0] == "b");
    member.ok("drain --host node-7 --services-only");
    member.ok("drain web --host node-7");
    assert_eq!(election(&member)["term"]["leader"], "a");

    let output = member.ok("drain --host NODE-7 --keep --wait --deadline 1s");
    assert!(output.contains("moved db to b, epoch 2") && output.contains("leads nothing"), "{output}");
    let here = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let output = member.ok(&format!("drain --host {here} --wait --deadline 1s"));
    assert!(output.contains("still holds the lock or run nightly"), "{output}");
    assert!(member.err("drain --host node-9 --keep --wait").1.contains("no candidate is there"));
    assert!(!member.ok("ls hosts").contains("node-9"));
}

#[test]
fn drain_of_an_address_finds_a_standby_whose_value_waits_for_its_check() {
    let member = Single::start(&[]);
    let _a = stand(&member, "a", &["--value=192.0.2.7:5432"]);
    wait_for_leader(&member, "a");
    let _b = stand(&member, "b", &["--value=192.0.2.8:5432", "--check=exec:true"]);
    until("b stands", || election(&member)["candidates"][0] == "b");

    member.ok("drain --host 192.0.2.8 --keep --wait");
    let (_, stderr) = member.err("drain --host 192.0.2.7 --wait");
    assert!(stderr.contains("b is on a drained host"), "{stderr}");
}

#[test]
fn kept_drain_prevents_preemption_until_it_ends() {
    let member = Single::start(&[]);
    let _candidates = candidates(&member, ["a"], &[]);
    member.ok("policy election db --preemption graceful");
    member.ok("drain --host host-b --keep");

    let _b = stand(&member, "b", &["--priority=9", "--label=host=host-b"]);
    until("b stands", || member.ok("why db").contains("b is on a drained host"));
    assert!(!member.ok("why db").contains("handover"));
    member.ok("undrain --host host-b");
    wait_for_leader(&member, "b");
}

#[test]
fn drain_of_a_standby_fails_if_the_quorum_needs_it() {
    let member = Single::start(&[]);
    member.ok("policy election db --replicas a,b,c");
    let _replicas = candidates(&member, ["a", "b", "c"], &["--rank-command", "echo 1"]);

    member.ok("drain --host host-b --keep --wait");
    for host in ["host-a", "host-c"] {
        let (code, stderr) = member.err(&format!("drain --host {host} --wait"));
        assert!(code == 1 && stderr.contains("without the drained hosts"), "{stderr}");
    }
    assert_eq!(election(&member)["term"]["epoch"], 1);
}

#[test]
fn waiting_drain_fails_for_a_user_who_cannot_read_every_election() {
    let member = Single::start(&["--bcrypt-cost=4"]);
    for line in [
        "user add root:pw --role root",
        "user add on:pw --role tenure:operator",
        "grant on keys /_tenure/registry/",
        "auth enable",
    ] {
        member.ok(line);
    }

    assert!(member.err("drain --host h --keep --wait --user on:pw").1.contains("may not read all elections"));
    assert!(printed(&member.run("drain --host h --keep --user on:pw")).contains("stays drained"));
    member.ok("grant on keys /_tenure/election/ --read --user root:pw");
    assert!(member.err("drain --host h --keep --user on:pw").1.contains("add --services-only"));
    member.ok("grant on keys /_tenure/election/ --user root:pw");
    member.ok("drain --host h --keep --user on:pw");
}

#[test]
fn restore_and_why_name_the_step_that_a_declining_replica_needs() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    member.ok("policy election db --replicas a");
    let _a = stand(&member, "a", &["--rank-command", "echo decline: run --after-epoch 7"]);
    until("the reason arrives", || member.ok("why db").contains("a declines: run --after-epoch 7"));

    let [backup, data] = ["backup", "data"].map(|name| home.path().join(name).display().to_string());
    member.ok(&format!("snapshot save {backup}"));
    let restored = printed(&crate::fixture::tenure(&["snapshot", "restore", &backup, "--data-dir", &data]));
    assert!(restored.contains("elections db may have gone back"), "{restored}");
}

#[test]
fn moves_fail_while_the_successor_has_not_passed_its_check() {
    let member = Single::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let ready = dir.path().join("ready");
    let _a = candidates(&member, ["a"], &[]);
    let _b = stand(&member, "b", &[&format!("--check=exec:test -e {}", ready.display())]);
    until("b stands", || election(&member)["candidates"][0] == "b");

    let (code, stderr) = member.err("transfer db --to b --deadline 5s");
    assert!(code == 1 && stderr.contains("the new leader b is not ready yet"), "{stderr}");

    std::fs::write(ready, "").unwrap();
    member.ok("transfer db --to b");
}

#[test]
fn drain_of_an_address_moves_a_leader_that_only_names_its_machine() {
    let member = Single::start(&[]);
    register_at_an_address(&member, "host-a");
    let _candidates = candidates(&member, ["a", "b"], &[]);

    let output = member.ok("drain --host 192.0.2.7 --keep --wait --deadline 1s");
    assert!(output.contains("moved db to b"), "{output}");
    assert!(member.ok("undrain --host host-a").contains("ended the kept drain"));
}
