//! Tests `tenure doctor`. Each test creates the conditions of some findings.

use serde_json::Value;
use tenure_harness::{Cluster, Launch, Server, earlier_level, earlier_program, eventually, free_port, get};
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmRequest, AlarmType};

use crate::fixture::etcd::Etcd;
use crate::fixture::{Client, TIMEOUT, run_err, run_ok, tenure};

/// Runs `tenure doctor` until it reports exactly the findings `codes`. Returns them as text.
pub fn expect_findings(endpoints: &str, flags: &[&str], codes: &[&str]) -> String {
    // The disk of a test machine may be slow or full.
    let fsync: &[&str] = if flags.contains(&"--max-fsync") { &[] } else { &["--max-fsync", "1m"] };
    let args =
        [&["doctor", "-o", "json", "--min-disk-space=0", "--endpoints", endpoints], fsync, flags].concat();

    eventually(&format!("the findings are {codes:?}"), TIMEOUT, || {
        let output = tenure(&args);
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        eprintln!("{} {}", report["findings"], String::from_utf8_lossy(&output.stderr));

        let findings = report["findings"].as_array()?;
        assert_eq!(output.status.code(), Some(i32::from(!findings.is_empty())));
        assert!(findings.iter().all(|finding| finding["remedy"] != ""));
        findings.iter().map(|finding| &finding["code"]).eq(codes).then(|| report["findings"].to_string())
    })
}

#[test]
#[ignore = "takes too long for the default run"]
fn doctor_follows_a_cluster_from_healthy_to_no_quorum() {
    let mut cluster = Cluster::start(3);
    let endpoint = cluster.members[0].endpoint();
    expect_findings(&endpoint, &[], &[]);
    let healthy = run_ok(&["doctor", "--max-fsync", "1m", "--min-disk-space=0", "--endpoints", &endpoint]);
    let expected = "no problems found (members: 3, failures tolerated: 1)\ndisk use per member: up to ";
    assert!(healthy.starts_with("the cluster serves: ") && healthy.contains(expected), "{healthy}");

    // A paused member accepts connections but never responds.
    cluster.members[2].freeze();
    let findings = expect_findings(&endpoint, &[], &["member-unreachable"]);
    assert!(findings.contains("tenure member replace m2") && findings.contains("tolerated: 0"), "{findings}");

    cluster.members[2].kill();
    cluster.members[1].kill();
    expect_findings(&endpoint, &[], &["no-quorum", "member-unreachable", "member-unreachable"]);

    let output = tenure(&["member", "ls", "--endpoints", &endpoint]);
    assert!(output.status.success() && String::from_utf8(output.stderr).unwrap().contains("no quorum"));
    assert_eq!(String::from_utf8(output.stdout).unwrap().matches("voter").count(), 3);

    cluster.members[0].kill();
    assert_eq!(run_err(&["doctor", "--endpoints", &endpoint]).0, 3);

    // After a restart, a member serves no clients until it has found a leader.
    cluster.members[0].spawn();
    eventually("the missing quorum is named", TIMEOUT, || {
        let output = tenure(&["doctor", "--endpoints", &endpoint]);
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap().contains("quorum").then_some(())
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn learner_does_not_hide_the_loss_of_the_quorum() {
    let mut cluster = Cluster::start(2);
    let voters = [0, 1].map(|number| cluster.members[number].endpoint());
    let learner = cluster.prepare_member(&[0, 1], &[]);
    let peer_url = cluster.members[learner].launch.peer_url();
    eventually("the learner is added", TIMEOUT, || {
        let add = ["member", "add", "l", "--learner", "--peer-urls", &peer_url, "--endpoints", &voters[0]];
        tenure(&add).status.success().then_some(())
    });
    cluster.members[learner].spawn();
    expect_findings(&voters[0], &[], &["even-voters"]);

    run_ok(&["move-leader", "m0", "--endpoints", &voters.join(",")]);
    cluster.members[1].kill();
    eventually("the missing voter is named as the cause", TIMEOUT, || {
        let report = String::from_utf8(tenure(&["doctor", "--endpoints", &voters[0]]).stdout).unwrap();
        report.contains("does not serve: 1 of 2 voters respond, but a quorum needs 2").then_some(())
    });
}

#[test]
fn doctor_works_with_a_password_and_without_a_quorum() {
    let mut cluster = Cluster::start(2);
    let endpoint = cluster.members[0].endpoint();
    run_ok(&["user", "add", "root:secret", "--role", "root", "--endpoints", &endpoint]);
    run_ok(&["auth", "enable", "--endpoints", &endpoint]);
    let login = ["--user", "root:secret"];

    expect_findings(&endpoint, &login, &["even-voters"]);
    assert!(run_err(&["doctor", "--endpoints", &endpoint]).1.contains("authentication"));

    cluster.members[1].kill();
    expect_findings(&endpoint, &login, &["no-quorum"]);
}

#[tokio::test]
async fn doctor_finds_a_member_that_is_cut_off_and_behind() {
    let mut cluster = Cluster::start(3);
    let follower = (cluster.leader().await + 1) % 3;
    let endpoint = cluster.members[(follower + 1) % 3].endpoint();

    // After their restart, the other members use the wrong peer URL and cannot reach the follower.
    let wrong_url = format!("http://127.0.0.1:{}", free_port());
    run_ok(&[
        "member",
        "update",
        &format!("m{follower}"),
        "--peer-urls",
        &wrong_url,
        "--endpoints",
        &endpoint,
    ]);
    let others = [(follower + 1) % 3, (follower + 2) % 3];
    for step in [Server::kill, Server::spawn, Server::wait_until_ready] {
        others.iter().for_each(|other| step(&mut cluster.members[*other]));
    }
    for number in 0..10 {
        eventually("the other members accept a write", TIMEOUT, || {
            tenure(&["put", "key", &number.to_string(), "--endpoints", &endpoint])
                .status
                .success()
                .then_some(())
        });
    }

    expect_findings(
        &endpoint,
        &["--max-lag", "3"],
        &["no-leader", "member-unreachable", "member-lagging", "stale-peer-urls"],
    );
}

#[test]
fn doctor_finds_unstarted_members_and_foreign_endpoints() {
    let server = Server::start();
    let other = Server::start();
    let endpoint = server.endpoint();
    expect_findings(&format!("{endpoint},{}", other.endpoint()), &[], &["different-clusters"]);

    let peer_url = format!("http://127.0.0.1:{}", free_port());
    run_ok(&["member", "add", "new", "--learner", "--peer-urls", &peer_url, "--endpoints", &endpoint]);
    expect_findings(&endpoint, &[], &["member-unstarted"]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn doctor_tells_two_processes_with_one_id_from_two_addresses() {
    let mut server = Server::start();
    let endpoint = server.endpoint();
    expect_findings(&format!("{endpoint},{endpoint},localhost:{}", server.launch.client_port), &[], &[]);

    // A copy that starts before its original is not refused.
    let home = tempfile::tempdir().unwrap();
    let launch = Launch::single_member(Launch::program_under_test(), home.path());
    server.stop();
    let mut copy = std::process::Command::new("cp");
    assert!(copy.arg("-a").args([&server.launch.data_dir, &launch.data_dir]).status().unwrap().success());
    let twin = Server::start_as(launch, home);
    server.restart();

    let both = format!("{endpoint},{}", twin.endpoint());
    let report = String::from_utf8(tenure(&["doctor", "--endpoints", &both]).stdout).unwrap();
    assert!(report.contains("[duplicate-member]"), "{report}");
    let output = tenure(&["endpoint", "status", "--cluster", "--endpoints", &both]);
    assert!(String::from_utf8(output.stderr).unwrap().contains("different processes respond as member"));
}

#[test]
fn doctor_finds_an_endpoint_that_refuses_the_queries() {
    let server = Server::start();
    let secured = Server::start();
    run_ok(&["user", "add", "root:secret", "--role", "root", "--endpoints", &secured.endpoint()]);
    run_ok(&["auth", "enable", "--endpoints", &secured.endpoint()]);

    expect_findings(&format!("{},{}", server.endpoint(), secured.endpoint()), &[], &["endpoint-refused"]);
}

#[test]
fn doctor_fails_for_an_unreachable_endpoint_that_is_no_member() {
    let server = Server::start();
    let absent = format!("127.0.0.1:{}", free_port());
    let endpoints = format!("{},{absent}", server.endpoint());

    let findings = expect_findings(&endpoints, &[], &["endpoint-unreachable"]);
    assert!(findings.contains(&absent), "{findings}");
}

#[test]
fn doctor_reads_the_status_over_tls_without_the_gateway_or_the_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let ca = tenure_harness::CertificateAuthority::new(dir.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);
    let secure = format!("https://127.0.0.1:{}", free_port());
    let server = Server::start_configured(|launch| {
        launch.extra_flags = vec![
            format!("--listen-client-urls={},{secure}", launch.endpoint()),
            format!("--cert-file={}", cert.display()),
            format!("--key-file={}", key.display()),
            "--enable-grpc-gateway=false".to_owned(),
        ];
    });

    let output =
        tenure(&["doctor", "-o", "json", "--endpoints", &secure, "--cacert", ca.file.to_str().unwrap()]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let figures = &report["members"][0]["figures"];
    assert_eq!(figures["version"], env!("CARGO_PKG_VERSION"), "{report}");
    assert!(figures["fileBytes"].as_u64().unwrap() > 0, "{report}");

    let (_, metrics) = get(server.launch.client_port, "/metrics");
    assert!(
        metrics.contains("\npromhttp_metric_handler_requests_total{code=\"200\"} 1\n"),
        "doctor has scraped"
    );
}

#[test]
fn metrics_have_the_space_of_the_disk() {
    let server = Server::start();
    let (_, metrics) = get(server.launch.client_port, "/metrics");
    let bytes = |name: &str| -> f64 {
        let series = format!("{name}{{disk=\"store\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
    };

    let stats = rustix::fs::statvfs(&server.launch.data_dir).unwrap();
    let capacity = stats.f_blocks as f64 * stats.f_frsize as f64;
    assert!((bytes("tenure_disk_capacity_bytes") / capacity - 1.0).abs() < 0.1);
    assert!((1.0..capacity).contains(&bytes("tenure_disk_available_bytes")));
}

#[tokio::test]
async fn doctor_finds_low_space_and_alarms() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes", "100000", "--compact-when-full=false"]);
    let endpoint = cluster.members[0].endpoint();
    run_ok(&["put", "a", &"x".repeat(92_000), "--endpoints", &endpoint]);
    run_ok(&["put", "a", "small", "--endpoints", &endpoint]);
    let findings = expect_findings(&endpoint, &[], &["low-space"]);
    assert!(format!("{findings:?}").contains("current values use 4."), "{findings:?}");

    let (_, stderr) = run_err(&["put", "b", &"x".repeat(85_000), "--endpoints", &endpoint]);
    assert!(stderr.contains("database space exceeded; delete keys"), "{stderr}");
    expect_findings(&endpoint, &[], &["no-space", "low-space"]);
    let report = || String::from_utf8(tenure(&["doctor", "--endpoints", &endpoint]).stdout).unwrap();
    assert!(report().starts_with("the cluster serves, but refuses writes that add data"));

    let member_id = cluster.status(0).await.unwrap().leader;
    let alarm =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Corrupt.into() };
    Client::connect(endpoint.trim_start_matches("http://")).maintenance.alarm(alarm).await.unwrap();
    let findings = expect_findings(&endpoint, &[], &["corrupt", "no-space", "low-space"]);
    assert!(findings.contains("tenure member replace m0"), "{findings}");
    assert!(report().starts_with("the cluster does not serve: the alarm CORRUPT"));

    // Tables name the member in hexadecimal, like `member ls`. JSON keeps etcd's text.
    for subcommand in ["status", "health"] {
        let stdout = |format| {
            let output = tenure(&["endpoint", subcommand, "-o", format, "--endpoints", &endpoint]);
            String::from_utf8(output.stdout).unwrap()
        };
        assert!(stdout("table").contains(&format!("alarm CORRUPT on member {member_id:x}")));
        assert!(stdout("json").contains(&format!("memberID:{member_id} alarm:CORRUPT")));
    }
}

#[test]
fn doctor_finds_slow_disks_and_old_backups() {
    let server = Server::start();
    let endpoint = server.endpoint();
    for number in 0..10 {
        run_ok(&["put", "key", &number.to_string(), "--endpoints", &endpoint]);
    }
    expect_findings(&endpoint, &["--max-fsync", "0"], &["slow-disk"]);

    // Once the member is older than the limit, only a backup can clear the finding.
    let limit = ["--max-backup-age", "3s"];
    expect_findings(&endpoint, &limit, &["old-backup"]);
    let dir = tempfile::tempdir().unwrap();
    eventually("a backup clears the finding", TIMEOUT, || {
        run_ok(&["snapshot", "save", dir.path().to_str().unwrap(), "--keep", "1", "--endpoints", &endpoint]);
        let args =
            [&["doctor", "--max-fsync", "1m", "--min-disk-space=0", "--endpoints", &endpoint], &limit[..]]
                .concat();
        tenure(&args).status.success().then_some(())
    });
}

#[test]
fn doctor_finds_expiring_certificates() {
    let cluster = Cluster::start_with(1, &[]);
    let mut server = cluster.members.into_iter().next().unwrap();
    let plain = server.endpoint();
    let secure = format!("https://127.0.0.1:{}", free_port());
    server.stop();
    let urls = format!("--listen-client-urls={plain},{secure}");
    server.launch.extra_flags =
        vec![urls, "--auto-tls".to_owned(), "--self-signed-cert-validity=1".to_owned()];
    server.restart();

    expect_findings(&plain, &[], &[]);
    let findings = expect_findings(&plain, &["--min-validity", "9000h"], &["certificate-expiry"]);
    assert!(findings.contains("m0 has a client certificate that expires in about 36"), "{findings}");
}

#[test]
#[ignore = "needs an earlier release in TENURE_EARLIER"]
fn doctor_reports_the_held_feature_level_of_an_earlier_release() {
    let mut cluster = Cluster::prepared(1, &[&format!("--max-feature-level={}", earlier_level() - 1)]);
    cluster.members[0].launch.program = earlier_program();
    cluster.start_all();
    expect_findings(&cluster.members[0].endpoint(), &[], &["feature-level-held"]);
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn doctor_reports_checks_that_it_could_not_run() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(tenure_harness::NEW, dir.path());
    expect_findings(&etcd.endpoint(), &[], &["no-metrics"]);
}

#[test]
#[ignore = "needs an earlier release in TENURE_EARLIER"]
fn doctor_finds_a_member_of_an_earlier_release() {
    let mut cluster = Cluster::prepared(3, &[]);
    cluster.members.iter_mut().for_each(|member| member.launch.program = earlier_program());
    cluster.start_all();
    for member in &mut cluster.members[1..] {
        member.stop();
        member.launch.program = Launch::program_under_test();
        member.restart();
    }
    let endpoint = cluster.members[1].endpoint();

    // Until the version number or the level is raised after a release, the two builds look alike.
    let version = std::process::Command::new(earlier_program()).arg("--version").output().unwrap().stdout;
    let has_same_version = String::from_utf8(version).unwrap().contains(env!("CARGO_PKG_VERSION"));
    let expected: &[&str] = match earlier_level() {
        tenure_state::level::LATEST if has_same_version => &[],
        _ => &["mixed-versions"],
    };
    expect_findings(&endpoint, &[], expected);
    expect_findings(&endpoint, &["--max-lag=1000"], expected);

    // The figures of the earlier member come from its metrics.
    run_ok(&["put", "key", "value", "--endpoints", &endpoint]);
    eventually("the members' figures agree", TIMEOUT, || {
        let output = tenure(&["doctor", "-o", "json", "--endpoints", &endpoint]);
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let [earlier, current] = [0, 1].map(|member| &report["members"][member]["figures"]);
        let names = ["featureLevel", "hasLeader", "keys", "dataBytes", "quotaBytes"];
        names.iter().all(|name| !current[name].is_null() && earlier[name] == current[name]).then_some(())
    });

    cluster.members[0].stop();
    cluster.members[0].launch.program = Launch::program_under_test();
    cluster.members[0].restart();
    expect_findings(&endpoint, &[], &[]);
}

#[test]
#[ignore = "takes too long for the default run"]
fn doctor_gives_up_on_a_tls_handshake_without_a_response() {
    let dir = tempfile::tempdir().unwrap();
    let ca = tenure_harness::CertificateAuthority::new(dir.path(), "ca");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("https://{}", silent.local_addr().unwrap());

    let ca_file = ca.file.to_str().unwrap();
    let (code, stderr) =
        run_err(&["doctor", "--endpoints", &endpoint, "--cacert", ca_file, "--dial-timeout", "1"]);
    assert!(code == 3 && stderr.contains("handshake timed out"), "{stderr}");
}

#[test]
fn doctor_reports_overdue_and_failed_jobs_until_they_succeed() {
    let server = Server::start();
    let endpoint = server.endpoint();
    let run = |subcommand: &str, rest: &str| {
        let line = format!("{subcommand} --endpoints {endpoint} {rest}");
        tenure(&line.split_whitespace().collect::<Vec<_>>()).status.code()
    };
    let both = ["job-overdue", "job-failed"];

    assert_eq!(run("lock", "payroll --once-per 1d --slot 2024-03-01 -- false"), Some(1));
    assert!(expect_findings(&endpoint, &[], &both).contains("payroll"));
    expect_findings(&endpoint, &["--ignore-jobs"], &[]);

    for line in ["user add root:password-of-root --role root", "user add app:password-of-app", "auth enable"]
    {
        assert_eq!(run(line, ""), Some(0));
    }
    assert!(!expect_findings(&endpoint, &["--user=app:password-of-app"], &both).contains("payroll"));

    assert_eq!(run("lock", "payroll --user=root:password-of-root --once-per 1d -- true"), Some(0));
    expect_findings(&endpoint, &["--user=root:password-of-root"], &[]);
}

#[test]
fn voters_on_one_node_are_reported() {
    let mut cluster = Cluster::configured(3, |member, launch| {
        launch.extra_flags.push(format!("--node-name=node-{}", member / 2))
    });
    cluster.start_all();

    let findings = expect_findings(&cluster.members[2].endpoint(), &[], &["shared-node"]);
    assert!(findings.contains("m0, m1 on one node, node-0"), "{findings}");
}
