//! Tests what an operator reads in an incident: whether the cluster serves, the causes, the effects.

use serde_json::{Value, json};
use tenure_harness::{Cluster, eventually, free_port, post};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

use crate::fixture::{TIMEOUT, run_ok, tenure};

/// Runs `tenure doctor` until its report has `parts` in this order, the first at its start.
fn expect_report(cluster: &Cluster, flags: &[&str], parts: &[&str]) -> String {
    expect_report_at(&cluster.endpoints().join(","), flags, parts)
}

fn expect_report_at(endpoints: &str, flags: &[&str], parts: &[&str]) -> String {
    let args =
        [&["doctor", "--max-fsync=1m", "--min-disk-space=0", "--endpoints", endpoints], flags].concat();

    eventually(&format!("the report has {parts:?}"), TIMEOUT, || {
        let report = String::from_utf8(tenure(&args).stdout).unwrap();
        eprintln!("{report}");
        let rest = report.strip_prefix(parts[0])?;
        parts[1..].iter().try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))?;
        Some(report)
    })
}

/// Forwards the connections to the port `from` until the runtime is dropped.
fn relay(from: u16, to: u16) -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build().unwrap();
    let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", from))).unwrap();
    runtime.spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut member = TcpStream::connect(("127.0.0.1", to)).await?;
                tokio::io::copy_bidirectional(&mut caller, &mut member).await
            });
        }
    });
    runtime
}

/// Starts three members, and returns the real peer port of each with the relay that leads to it.
fn start_behind_relays() -> (Cluster, Vec<(u16, Runtime)>) {
    let mut relays = Vec::new();
    let mut cluster = Cluster::prepared(3, &["--bcrypt-cost=4"]);
    for member in &mut cluster.members {
        let port = free_port();
        member.launch.extra_flags.push(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
        relays.push((port, relay(member.launch.peer_port, port)));
    }
    cluster.start_all();
    (cluster, relays)
}

#[test]
fn dead_host_and_dead_member_fit_on_a_screen_with_the_causes_first() {
    let mut cluster = Cluster::start(3);
    for number in 0..20 {
        let service = format!("app-{number}");
        let instance =
            json!({"service": service, "id": "1", "machine": "h1", "incarnation": 1, "ttl_s": 600});
        let request = json!({"registration": instance, "health": "HEALTH_CRITICAL"});
        post(cluster.members[0].launch.client_port, "/v1/registry/register", &request.to_string());
    }
    cluster.members[2].kill();

    let parts = [
        "the cluster serves: ",
        "2 of 3 voters work; failures tolerated: 0",
        "[member-unreachable]: member m2",
        "[host-down]: host h1",
        "[service-down]: each of the 20 services",
        "because host h1 is down",
    ];
    let report = expect_report(&cluster, &[], &parts);
    let wrapped_lines: usize = report.lines().map(|line| line.len().div_ceil(100).max(1)).sum();
    assert!(wrapped_lines <= 30, "{report}");

    let report = expect_report(&cluster, &["-o", "json"], &["{"]);
    assert_eq!(report.matches("`tenure why app-").count(), 20);
    assert_eq!(serde_json::from_str::<Value>(&report).unwrap()["serves"], true);
}

#[test]
fn blocked_peer_ports_are_an_outage_of_members_that_run() {
    let (cluster, relays) = start_behind_relays();
    expect_report(&cluster, &[], &["the cluster serves: ", "no problems found"]);
    drop(relays);

    let parts = [
        "the cluster does not serve: 3 of 3 voters run, but have no leader",
        "[member-unreachable]: member m0 is running, but does not respond",
        &cluster.members[0].launch.peer_url(),
        "firewall",
        "[no-leader]: each of the 3 members",
    ];
    let report = expect_report(&cluster, &[], &parts);
    assert!(!report.contains("start "), "{report}");
}

#[test]
#[ignore = "takes too long for the default run"]
fn broken_link_is_reported_only_if_it_lasts() {
    let (cluster, mut relays) = start_behind_relays();
    expect_report(&cluster, &[], &["the cluster serves: ", "no problems found"]);
    let (port, blocked) = relays.remove(2);
    drop(blocked);
    expect_report(&cluster, &[], &["the cluster serves: ", "member m2 is running, but ", "firewall"]);

    let endpoints = cluster.endpoints().join(",");
    let doctor = std::thread::spawn(move || tenure(&["doctor", "--endpoints", &endpoints]));
    let _relay = relay(cluster.members[2].launch.peer_port, port);
    let report = String::from_utf8(doctor.join().unwrap().stdout).unwrap();
    assert!(report.starts_with("the cluster serves: ") && !report.contains("member-unreachable"), "{report}");
}

#[test]
#[ignore = "takes too long for the default run"]
fn blocked_peer_ports_are_named_although_no_login_is_possible() {
    let (cluster, relays) = start_behind_relays();
    let endpoint = cluster.members[0].endpoint();
    run_ok(&["user", "add", "root:secret", "--role", "root", "--endpoints", &endpoint]);
    run_ok(&["auth", "enable", "--endpoints", &endpoint]);
    expect_report(&cluster, &["--user=root:secret"], &["the cluster serves: ", "no problems found"]);
    drop(relays);

    let parts = ["the cluster does not serve: 3 of 3 members respond", "firewall"];
    let report = expect_report(&cluster, &["--user=root:secret"], &parts);
    assert!(!report.contains("start "), "{report}");

    // One member without a leader may only be cut off from the others.
    let parts = ["the cluster may be down: 1 of 3 members respond", "pass all members"];
    expect_report_at(&endpoint, &["--user=root:secret"], &parts);
}

#[test]
fn members_behind_a_proxy_are_not_taken_for_stopped() {
    let mut cluster = Cluster::prepared(3, &[]);
    for member in &mut cluster.members {
        member.launch.extra_flags.push(format!("--advertise-client-urls=http://127.0.0.1:{}", free_port()));
    }
    cluster.start_all();

    let parts = ["the cluster serves: ", "only 1 of 3 voters respond", "it may be running"];
    let report = expect_report_at(&cluster.members[0].endpoint(), &[], &parts);
    for claim in ["start it", "failures tolerated", "does not serve"] {
        assert!(!report.contains(claim), "{report}");
    }
}

#[test]
#[ignore = "needs libfaketime"]
fn wrong_clock_is_named_and_causes_no_other_problem() {
    let clock = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&clock, "+000h").unwrap();
    // The file must never be empty.
    let set_clock =
        |offset: &[u8; 5]| std::os::unix::fs::FileExt::write_all_at(clock.as_file(), offset, 0).unwrap();

    let mut cluster = Cluster::prepared(3, &[]);
    cluster.members[1].launch.wrapper = vec![
        "env".to_owned(),
        "LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1".to_owned(),
        format!("FAKETIME_TIMESTAMP_FILE={}", clock.path().display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ];
    cluster.start_all();
    run_ok(&["lock", "daily", "--once-per=1d", "--endpoints", &cluster.members[0].endpoint(), "--", "true"]);

    set_clock(b"+100h");
    expect_report(&cluster, &[], &["the cluster serves", "[clock-skew]: member m1", "100 hours ahead"]);
    for member in &cluster.members {
        eventually("the member lists only the cause", TIMEOUT, || {
            let (_, list) = post(member.launch.client_port, "/v1/problems/list", "{}");
            let has_effects = list.contains("job-overdue") || list.contains("old-backup");
            (list.contains("member m1 has a clock") && !has_effects).then_some(())
        });
    }

    set_clock(b"+000h");
    expect_report(&cluster, &[], &["the cluster serves", "no problems found"]);
}
