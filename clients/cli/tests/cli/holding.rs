//! Tests commands that run under a lock, an election or a registration: their environment, when
//! they are stopped, and the exit codes.

use std::path::Path;

use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::Value;

use crate::fixture::running::{Running, until};
use crate::fixture::{Cluster, free_ports, run_err, run_ok, tenure};

fn start_single_member(home: &Path) -> (Cluster, String) {
    let cluster = Cluster::start_ready(&home.join("data"), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    (cluster, endpoint)
}

fn json(args: &[&str]) -> Value {
    serde_json::from_str(&run_ok(args)).unwrap()
}

#[test]
fn lock_sets_environment_and_forwards_exit_code() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());

    let script = "echo $TENURE_TOKEN $TENURE_GUARD $TENURE_SESSION $TENURE_ENDPOINTS; exit 7";
    let output = tenure(&["lock", "jobs/nightly", "--endpoints", &endpoint, "--", "sh", "-c", script]);
    assert_eq!(output.status.code(), Some(7), "{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let [token, guard, session, endpoints] = stdout.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("four words: {stdout}")
    };
    assert!(guard.ends_with(&format!("={token}")) && endpoints == endpoint, "{stdout}");
    assert!(i64::from_str_radix(session, 16).unwrap() > 0);

    // The grant has ended, so its guard no longer permits writes.
    let (code, stderr) = run_err(&["put", "k", "v", "--guard", guard, "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("guard"), "{code}: {stderr}");
    assert!(stderr.starts_with("tenure: ") && !stderr.contains("tenure: tenure: "), "{stderr}");
    let next_token =
        run_ok(&["lock", "jobs/nightly", "--endpoints", &endpoint, "--", "sh", "-c", "echo $TENURE_TOKEN"]);
    assert!(next_token.trim().parse::<i64>().unwrap() > token.parse::<i64>().unwrap());

    let (code, _) = run_err(&["lock", "x", "--endpoints", &endpoint, "--", "no-such-program-anywhere"]);
    assert_eq!(code, 127);
    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let (code, stderr) = run_err(&["lock", "x", "--try", "--endpoints", &unreachable, "--", "true"]);
    assert!(code == 77 && stderr.contains(&unreachable), "{code}: {stderr}");
    cluster.stop();
}

#[test]
fn guarded_put_succeeds_while_the_lock_is_held() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let script = format!("{} put k v --guard \"$TENURE_GUARD\"", env!("CARGO_BIN_EXE_tenure"));
    run_ok(&["lock", "jobs/ä b", "--endpoints", &endpoint, "--", "sh", "-c", &script]);
    assert_eq!(run_ok(&["get", "k", "--endpoints", &endpoint]), "v\n");
    cluster.stop();
}

#[test]
fn contended_lock_queues_waiters_and_reports_holder() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let first = Running::start(&["lock", "jobs/nightly", "--endpoints", &endpoint, "--", "sleep", "1000"]);
    let state = || json(&["ls", "locks", "-o", "json", "--endpoints", &endpoint])["locks"][0].clone();
    until("the lock is held", || state()["holderCount"] == 1);

    let (code, stderr) = run_err(&["lock", "jobs/nightly", "--try", "--endpoints", &endpoint, "--", "true"]);
    assert!(code == 75 && stderr.contains("tenure why"), "{code}: {stderr}");
    let (code, _) =
        run_err(&["lock", "jobs/nightly", "--wait", "200ms", "--endpoints", &endpoint, "--", "true"]);
    assert_eq!(code, 75);

    let second = Running::start(&["lock", "jobs/nightly", "--endpoints", &endpoint, "--", "true"]);
    until("a waiter is queued", || state()["waiterCount"] == 1);
    let explanation = run_ok(&["why", "jobs/nightly", "--endpoints", &endpoint]);
    assert!(
        explanation.contains("held by")
            && explanation.contains("(`sleep`)")
            && explanation.contains("Next is"),
        "{explanation}"
    );
    assert_eq!(run_ok(&["queue", "jobs/nightly", "--endpoints", &endpoint]).lines().count(), 2);
    assert!(run_ok(&["show", "jobs/nightly", "--endpoints", &endpoint]).contains("HOLDER"));

    // SIGTERM, as a service manager sends it, releases the lock. The next holder gets it
    // immediately, long before any lease could expire.
    first.signal(Signal::TERM);
    assert_eq!(first.wait_exit_code(), 128 + 15);
    assert_eq!(second.wait_exit_code(), 0);
    let explanation = run_ok(&["why", "jobs/nightly", "--endpoints", &endpoint]);
    assert!(explanation.contains("is free"), "{explanation}");
    cluster.stop();
}

#[test]
fn command_stops_when_lock_is_broken_or_parent_dies() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let pid_file = home.path().join("pid");
    let script = format!("echo $$ > {}; exec sleep 1000", pid_file.display());
    let args = ["lock", "a", "--endpoints", &endpoint, "--", "sh", "-c", &script];
    let started = || std::fs::read_to_string(&pid_file).is_ok_and(|text| text.ends_with('\n'));
    let pid = || Pid::from_raw(std::fs::read_to_string(&pid_file).unwrap().trim().parse().unwrap()).unwrap();

    let holder = Running::start(&args);
    until("the command runs", started);
    let token =
        json(&["ls", "locks", "-o", "json", "--endpoints", &endpoint])["locks"][0]["holders"][0]["token"]
            .to_string();
    run_ok(&["break", "a", "--token", &token, "--reason", "test", "--endpoints", &endpoint]);
    assert_eq!(holder.wait_exit_code(), 76);
    assert!(test_kill_process(pid()).is_err(), "the command must have exited");
    let (code, _) = run_err(&["break", "a", "--token", &token, "--endpoints", &endpoint]);
    assert_eq!(code, 1);

    std::fs::remove_file(&pid_file).unwrap();
    let holder = Running::start(&args);
    until("the command runs again", started);
    let pid = pid();
    holder.signal(Signal::KILL);
    until("the command exits with its parent", || test_kill_process(pid).is_err());
    cluster.stop();
}

#[test]
fn nested_command_fails_only_if_it_would_deadlock() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    for (outer, inner, code) in [
        ("lock a", "lock b -- tenure lock a", 77),
        ("lock a --shared", "lock a --wait 1h", 75),
        ("sem s --capacity 2", "sem s --permits 2", 77),
        ("elect e", "elect e", 77),
        ("sem s --capacity 2", "sem s", 0),
        ("elect e", "lock e", 0),
    ] {
        let line = format!("{outer} --endpoints {endpoint} -- timeout 100 tenure {inner} -- true");
        let args =
            line.split(' ').map(|word| if word == "tenure" { env!("CARGO_BIN_EXE_tenure") } else { word });
        let output = tenure(&args.collect::<Vec<_>>());

        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
        assert_eq!(stderr.contains("deadlock"), code != 0, "{line}: {stderr}");
    }
    cluster.stop();
}

#[test]
fn permits_are_shared_up_to_the_capacity() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let args = ["sem", "gpus", "--capacity", "2", "--endpoints", &endpoint, "--", "sleep", "1000"];
    let holders = [Running::start(&args), Running::start(&args)];
    let used =
        || json(&["ls", "locks", "-o", "json", "--endpoints", &endpoint])["locks"][0]["permitsUsed"] == 2;
    until("both hold one", used);

    let (code, _) =
        run_err(&["sem", "gpus", "--capacity", "2", "--try", "--endpoints", &endpoint, "--", "true"]);
    assert_eq!(code, 75);
    for holder in &holders {
        holder.signal(Signal::TERM);
    }
    cluster.stop();
}

#[test]
fn transfer_changes_the_leader_and_appears_in_history() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let campaign = |id: &'static str| {
        Running::start(&[
            "elect",
            "db/main",
            "--id",
            id,
            "--value",
            "here",
            "--endpoints",
            &endpoint,
            "--",
            "sleep",
            "1000",
        ])
    };
    let state = || json(&["show", "db/main", "-o", "json", "--endpoints", &endpoint])["election"].clone();
    let led_by = |id: &str| {
        let output = tenure(&["show", "db/main", "--endpoints", &endpoint]);
        output.status.success() && state()["term"]["leader"] == id && state()["vacant"] == false
    };

    let first = campaign("n1");
    until("the first leads", || led_by("n1"));
    let _second = campaign("n2");
    until("the second is a candidate", || state()["candidates"].as_array().is_some_and(|all| all.len() == 1));

    run_ok(&["transfer", "db/main", "--to", "n2", "--endpoints", &endpoint]);
    assert!(led_by("n2"));
    assert_eq!(first.wait_exit_code(), 128 + 15);

    let history = json(&["history", "db/main", "-o", "json", "--endpoints", &endpoint]);
    assert_eq!(
        (history[1]["leader"].as_str(), history[1]["end"].as_str()),
        (Some("n1"), Some("TRANSFERRED"))
    );

    // A transfer ends one term and starts the next at the same time.
    assert!(history[0]["startUnixMs"].as_i64().is_some_and(|unix_ms| unix_ms > 0), "{history}");
    assert_eq!(history[1]["endUnixMs"], history[0]["startUnixMs"]);
    assert_eq!(history[0]["endUnixMs"], 0);
    let table = run_ok(&["history", "db/main", "--endpoints", &endpoint]);
    let current: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().rev().collect();
    assert!(current[0].ends_with('s') && current[1].len() == "2026-03-01T09:05:00Z".len(), "{table}");

    let (code, stderr) = run_err(&["transfer", "db/main", "--to", "nobody", "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("nobody is not an eligible candidate"), "{code}: {stderr}");
    cluster.stop();
}

#[test]
fn instance_is_routable_while_checks_pass() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let port = tenure_harness::free_port().to_string();
    let health_file = home.path().join("well");
    let script = format!("exec:test -e {} || {{ echo 'no file'; exit 2; }}", health_file.display());
    let args = ["register", "web", "--id", "w1", "--port", &port, "--endpoints", &endpoint];
    let checks = ["--check", &script, "--every", "20ms", "--check-failures", "2", "--", "sleep", "1000"];
    let serving = Running::start(&[&args[..], &checks].concat());
    let instance =
        || json(&["show", "web", "-o", "json", "--endpoints", &endpoint])["service"]["instances"][0].clone();

    until("the instance is listed", || tenure(&["show", "web", "--endpoints", &endpoint]).status.success());
    until("the check has failed", || instance()["health"] == "critical");
    assert_eq!(
        (instance()["routable"].as_bool(), instance()["note"].as_str()),
        (Some(false), Some("no file"))
    );

    std::fs::write(&health_file, "").unwrap();
    until("the instance is routable", || instance()["routable"] == true);
    serving.signal(Signal::TERM);
    assert_eq!(serving.wait_exit_code(), 128 + 15);

    // The member itself serves HTTP and gRPC.
    let port = endpoint.rsplit_once(':').unwrap().1.to_owned();
    for check in ["http:/health", "tcp", "grpc"] {
        let args =
            ["register", "web", "--id", check, "--port", &port, "--endpoints", &endpoint, "--check", check];
        let serving = Running::start(&[&args[..], &["--every", "20ms", "--", "sleep", "1000"]].concat());
        until(check, || {
            tenure(&["show", "web", "--endpoints", &endpoint]).status.success()
                && instance()["routable"] == true
        });
        serving.signal(Signal::TERM);
        serving.wait_exit_code();
    }
    cluster.stop();
}

#[test]
fn instance_is_registered_while_its_command_runs() {
    let home = tempfile::tempdir().unwrap();
    let (cluster, endpoint) = start_single_member(home.path());
    let args =
        ["register", "web", "--id", "w1", "--port", "8080", "--label", "a=b", "--endpoints", &endpoint];
    let serving = Running::start(&[&args[..], &["--", "sleep", "1000"]].concat());
    let found = || tenure(&["show", "web", "--endpoints", &endpoint]).status.success();
    until("the instance is found", found);
    let instance =
        || json(&["show", "web", "-o", "json", "--endpoints", &endpoint])["service"]["instances"][0].clone();
    assert_eq!(
        (instance()["routable"].as_bool(), instance()["labels"]["a"].as_str()),
        (Some(true), Some("b"))
    );

    run_ok(&["drain", "web", "w1", "--reason", "test", "--endpoints", &endpoint]);
    assert_eq!(
        (instance()["routable"].as_bool(), instance()["draining"].as_bool()),
        (Some(false), Some(true))
    );
    run_ok(&["undrain", "web", "w1", "--endpoints", &endpoint]);
    assert_eq!(instance()["routable"], true);

    let args = ["project", "web", "--grpc", "services/web", "--dns", "web.local", "--endpoints", &endpoint];
    let projected = run_ok(&args);
    assert!(projected.starts_with("grpc  etcd:///services/web\ndns   web.local  path /skydns  ttl 30s"));
    assert_eq!(run_ok(&["project", "web", "--endpoints", &endpoint]), projected);
    assert!(run_ok(&["get", "services/web/w1", "--endpoints", &endpoint]).contains(r#"{"Op":0,"Addr":""#));
    assert!(
        run_ok(&["get", "/skydns/local/web/w1", "--endpoints", &endpoint])
            .contains(r#""weight":100,"ttl":30}"#)
    );
    assert!(run_ok(&["ls", "--endpoints", &endpoint]).contains("web"));

    serving.signal(Signal::TERM);
    assert_eq!(serving.wait_exit_code(), 128 + 15);
    assert!(!found());
    assert!(!run_ok(&["get", "services/web/", "--prefix", "--endpoints", &endpoint]).contains("w1"));
    cluster.stop();
}

#[test]
fn watch_reports_removals_after_reconnecting() {
    let mut server = tenure_harness::Server::start();
    let copy = server.launch.data_dir.with_extension("copy");
    server.stop();
    let copied = std::process::Command::new("cp").arg("-a").args([&server.launch.data_dir, &copy]).status();
    assert!(copied.unwrap().success());
    server.restart();

    let endpoint = server.endpoint();
    let output = tempfile::Builder::new().append(true).tempfile().unwrap();
    let printed = |text: &str| std::fs::read_to_string(output.path()).unwrap().contains(text);
    let _watches = ["--locks", "--service"].map(|kind| {
        Running::with_output(
            &["watch", kind, "x", "--endpoints", &endpoint],
            output.as_file().try_clone().unwrap(),
        )
    });

    let holders = [&["lock", "x"][..], &["register", "x", "--id", "w1", "--port", "80"]].map(|args| {
        Running::start(&[args, &["--ttl", "5m", "--endpoints", &endpoint, "--", "sleep", "1000"]].concat())
    });
    until("both are reported", || printed("held") && printed("w1"));

    drop(holders);
    server.kill();
    server.launch.data_dir = copy;
    server.restart();
    until("both are reported as gone", || printed("free") && printed("w1  removed"));
}
