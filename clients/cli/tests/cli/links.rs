//! Tests what `tenure doctor` says about members behind links that fail or are slow.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure_harness::{Cluster, eventually, free_port, post};

use crate::doctor::expect_findings;
use crate::fixture::{Client, TIMEOUT, run_ok, tenure};

/// Forwards connections to `port`, at about 100 kB/s each while `is_slow` is set. Returns its own URL.
fn relay(port: u16, is_slow: Arc<AtomicBool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    let copy = move |mut from: TcpStream, mut to: TcpStream| {
        let mut buffer = [0; 2_048];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && to.write_all(&buffer[..count]).is_ok()
        {
            if is_slow.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_micros(10 * count as u64));
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    };
    std::thread::spawn(move || {
        for caller in listener.incoming().flatten() {
            let Ok(member) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            for (from, to) in [(caller.try_clone().unwrap(), member.try_clone().unwrap()), (member, caller)] {
                let copy = copy.clone();
                std::thread::spawn(move || copy(from, to));
            }
        }
    });
    url
}

fn doctor(arguments: &[&str]) -> String {
    let output = tenure(&[&["doctor", "--max-fsync=1m", "--min-disk-space=0"], arguments].concat());
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn missing_connection_names_its_cause_and_tolerates_no_failure() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let follower = format!("m{}", (leader + 1) % 3);
    let endpoints = format!("--endpoints={}", cluster.endpoints().join(","));
    let peer_url = |member: usize| cluster.members[member % 3].launch.peer_url();

    // No two members may have the same URL, hence the relay.
    let closed = format!("http://127.0.0.1:{}", free_port());
    let other_member = relay(cluster.members[leader].launch.peer_port, Arc::default());
    for (url, cause) in
        [(closed, "the connection to port"), (other_member, "its peer URL leads to the member")]
    {
        run_ok(&["member", "update", &follower, "--peer-urls", &url, &endpoints]);
        eventually(cause, TIMEOUT, || {
            let report = doctor(&[&endpoints]);
            (report.contains(cause) && report.contains("failures tolerated: 0")).then_some(())
        });
    }

    run_ok(&["member", "update", &follower, "--peer-urls", &peer_url(leader + 1), &endpoints]);
    eventually("the repair", TIMEOUT, || {
        doctor(&[&endpoints]).contains("failures tolerated: 1").then_some(())
    });
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn member_that_copies_the_data_gives_its_reason_and_is_not_to_be_emptied() {
    let mut cluster = Cluster::start_with(1, &["--election-timeout=10000"]);
    let first = cluster.members[0].endpoint();
    let mut client = Client::connect(first.trim_start_matches("http://"));
    for number in 0..12 {
        client.put(&format!("key-{number}"), &"x".repeat(1_000_000), 0).await;
    }

    let added = cluster.prepare_member(&[0], &["--election-timeout=10000"]);
    let is_slow = Arc::new(AtomicBool::new(true));
    let url = relay(cluster.members[added].launch.peer_port, is_slow.clone());
    let launch = &mut cluster.members[added].launch;
    launch.initial_cluster =
        launch.initial_cluster.as_ref().map(|list| list.replace(&launch.peer_url(), &url));
    launch.extra_flags.push(format!("--initial-advertise-peer-urls={url}"));
    run_ok(&["member", "add", "m1", "--peer-urls", &url, "--endpoints", &first]);
    cluster.members[added].spawn();

    let both = cluster.endpoints().join(",");
    eventually("the member's reason", TIMEOUT, || {
        doctor(&["--endpoints", &both]).contains("not serving clients yet: catching up").then_some(())
    });
    let (_, status) = post(cluster.members[added].launch.client_port, "/v1/problems/status", "{}");
    assert!(status.contains(r#""waiting":"catching up"#), "{status}");
    // The first member repeats its attempts to connect only after a pause.
    eventually("the connections", TIMEOUT, || {
        doctor(&["--endpoints", &first]).contains("has not caught up yet").then_some(())
    });
    for endpoints in [&first, &both] {
        let report = doctor(&["--endpoints", endpoints]);
        assert!(
            report.contains("has not caught up yet") && !report.contains("empty data directory"),
            "{report}"
        );
    }
    let status = tenure(&["endpoint", "status", "--endpoints", &cluster.members[added].endpoint()]);
    assert!(String::from_utf8([status.stdout, status.stderr].concat()).unwrap().contains("catching up"));

    is_slow.store(false, Ordering::Relaxed);
    expect_findings(&both, &[], &["even-voters", "stale-initial-cluster"]);
}
