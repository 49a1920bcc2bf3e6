//! Tests the exit codes and error messages when a command was not run. Each reason has its own
//! code, and the message says what to do.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_proto::etcdserverpb::AlarmRequest;

use crate::fixture::running::{Running, until};
use crate::fixture::{Client, Cluster, free_ports, run_err, run_ok, tenure};

/// All subcommands that run a command.
const RUNNERS: [&[&str]; 4] =
    [&["lock", "x"], &["sem", "y", "--capacity", "2"], &["elect", "z"], &["register", "s", "--port", "1"]];

/// Runs a command through several subcommands at once. Returns their exit codes and error messages.
/// Panics if the command was run.
fn run_rejected(runners: &[&[&str]], endpoints: &str) -> Vec<(i32, String)> {
    let home = tempfile::tempdir().unwrap();
    let marker = home.path().join("was-run");
    let script = format!("touch {}", marker.display());
    let start = |subcommand: &&[&str]| {
        let mut tenure = Command::new(env!("CARGO_BIN_EXE_tenure"));
        tenure
            .args(*subcommand)
            .args(["--ttl", "2s", "--endpoints", endpoints, "--", "sh", "-c", &script])
            .stdin(Stdio::null());
        tenure.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };

    let started: Vec<_> = runners.iter().map(start).collect();
    let results = started.into_iter().map(|tenure| tenure.wait_with_output().unwrap());
    let results =
        results.map(|output| (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap()));
    let results = results.collect();
    assert!(!marker.exists(), "{results:?}");
    results
}

#[test]
#[ignore = "takes too long for the default run"]
fn lost_quorum_exits_77_and_reports_reachable_members() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_ready(home.path(), 3, free_ports(3));

    // A learner does not count towards the quorum.
    let peer_url = format!("http://127.0.0.1:{}", free_ports(1));
    let add =
        ["member", "add", "l", "--learner", "--peer-urls", &peer_url, "--endpoints", &cluster.endpoint(0)];
    until("the learner is added", || tenure(&add).status.success());
    cluster.kill(1);
    cluster.kill(2);

    // One address is enough to find the other members.
    for (code, stderr) in run_rejected(&RUNNERS, &cluster.endpoint(0)) {
        assert!(code == 77 && stderr.contains("no leader: 1 of 3 voters reachable"), "{code}: {stderr}");
    }

    let (_, stderr) = run_err(&["get", "k", "--endpoints", &cluster.endpoint(0)]);
    assert!(stderr.contains("no leader: 1 of 3 voters reachable, a quorum needs 2"), "{stderr}");
    cluster.stop();
}

#[test]
fn unreachable_server_fails_fast_with_a_hint() {
    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let start = Instant::now();
    let (code, stderr) = run_err(&["get", "k", "--endpoints", &unreachable]);

    // It should take half a second. The limit only has to be below the 10 s that a call may take
    // otherwise.
    assert!(start.elapsed() < Duration::from_secs(8));
    assert!(code == 3 && stderr.contains(&unreachable) && stderr.contains("`tenured`"), "{code}: {stderr}");

    for (code, stderr) in run_rejected(&RUNNERS, &unreachable) {
        assert!(code == 77 && stderr.contains("`tenured`"), "{code}: {stderr}");
    }
    let args = ["snapshot", "save", "/dev/null", "--endpoints", &unreachable];
    assert!(run_err(&args).1.contains("`tenured`"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_commands_have_distinct_exit_codes() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster =
        Cluster::start_with(&home.path().join("data"), 1, free_ports(1), &["--compact-when-full=false"]);
    cluster.wait_for("data is in");
    let endpoint = cluster.endpoint(0);
    let code = |args: &[&str]| run_err(&[args, &["--endpoints", &endpoint, "--", "true"]].concat()).0;

    assert_eq!(code(&["lock", ""]), 77);
    assert_eq!(code(&["sem", "s", "--capacity", "1", "--permits", "2"]), 77);
    assert_eq!(code(&["lock", "x", "--no-such-flag"]), 2);
    assert_eq!(run_err(&["lock", "x", "--endpoints", "ftp://x", "--", "true"]).0, 77);

    let file = home.path().join("no-program");
    std::fs::write(&file, "").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    for subcommand in RUNNERS {
        let args =
            |program: &str| [subcommand, &["--endpoints", &endpoint, "--", program]].concat().join("\n");
        let code = |program| run_err(&args(program).split('\n').collect::<Vec<_>>()).0;
        assert_eq!((code(file.to_str().unwrap()), code("no-such-program")), (126, 127), "{subcommand:?}");
    }

    let args = ["register", "s", "--port", "1", "--endpoints", &endpoint, "--", "sleep", "1000"];
    let registered = Running::start(&args);
    until("the instance is registered", || tenure(&["show", "s", "--endpoints", &endpoint]).status.success());
    let (code, stderr) = run_err(&args);
    assert_eq!(code, 75, "{stderr}");
    registered.signal(Signal::TERM);
    assert_eq!(registered.wait_exit_code(), 128 + 15);

    // Raise the alarm that a server raises when its quota is used up.
    let alarm = AlarmRequest { action: 1, member_id: 0, alarm: 1 };
    Client::connect(&endpoint).maintenance.alarm(alarm).await.unwrap();
    // Without a limit, a candidate would wait for space.
    let runners =
        RUNNERS.map(|runner| if runner[0] == "elect" { &["elect", "z", "--wait", "1s"] } else { runner });
    for (code, stderr) in run_rejected(&runners, &endpoint) {
        assert!(code == 77 && stderr.contains("quota"), "{code}: {stderr}");
    }
    cluster.stop();
}

#[test]
fn endpoints_are_normalized() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);

    for spelling in [format!(" http://{endpoint}/ "), format!("{endpoint} ,"), format!("HTTP://{endpoint}")] {
        run_ok(&["put", "k", "v", "--endpoints", &spelling]);
        let print_endpoints =
            ["lock", "x", "--endpoints", &spelling, "--", "sh", "-c", "echo $TENURE_ENDPOINTS"];
        assert_eq!(run_ok(&print_endpoints).trim(), endpoint);
    }
    cluster.stop();
}

#[test]
fn help_lists_all_exit_codes() {
    let help = run_ok(&["--help"]);
    for code in [0, 1, 2, 3, 4, 75, 76, 77, 126, 127] {
        assert!(
            help.lines().any(|line| line.starts_with(&format!("  {code:<4} "))),
            "{code} is missing:\n{help}"
        );
    }

    for subcommand in ["lock", "elect", "register"] {
        let help = run_ok(&[subcommand, "--help"]);
        assert!(["75", "76", "77", "126", "127"].iter().all(|code| help.contains(code)), "{help}");
    }
}
