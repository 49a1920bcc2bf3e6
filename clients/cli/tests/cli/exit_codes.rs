//! Tests the exit codes and error messages when a command was not run. Each reason has its own
//! code, and the message says what to do.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_proto::etcdserverpb::AlarmRequest;

use crate::fixture::running::{Running, until};
use crate::fixture::{Client, Cluster, free_ports, must, refused, tenure};

/// All verbs that run a command.
const VERBS: [&[&str]; 4] =
    [&["lock", "x"], &["sem", "y", "--capacity", "2"], &["elect", "z"], &["register", "s", "--port", "1"]];

/// Runs a command through all verbs at once. Returns their exit codes and error messages. Panics if
/// the command was run.
fn not_run(endpoints: &str, command: &str) -> Vec<(i32, String)> {
    let home = tempfile::tempdir().unwrap();
    let witness = home.path().join("was-run");
    let script = format!("touch {}; {command}", witness.display());
    let start = |verb: &&[&str]| {
        let mut tenure = Command::new(env!("CARGO_BIN_EXE_tenure"));
        tenure.args(*verb).args(["--endpoints", endpoints, "--", "sh", "-c", &script]).stdin(Stdio::null());
        tenure.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let started: Vec<_> = VERBS.iter().map(start).collect();
    let ended = started.into_iter().map(|tenure| tenure.wait_with_output().unwrap());
    let ended =
        ended.map(|output| (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap()));
    let ended = ended.collect();
    assert!(!witness.exists(), "{ended:?}");
    ended
}

#[test]
fn without_a_quorum_nothing_is_run_and_members_are_counted() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::serving(home.path(), 3, free_ports(3));
    cluster.kill(1);
    cluster.kill(2);
    // One address is enough to find the other members.
    for (code, complaint) in not_run(&cluster.endpoint(0), "true") {
        assert!(code == 77 && complaint.contains("no leader: 1 of 3 members answers"), "{code}: {complaint}");
    }
    let (_, complaint) = refused(&["get", "k", "--endpoints", &cluster.endpoint(0)]);
    assert!(complaint.contains("no leader: 1 of 3 members answers"), "{complaint}");
    cluster.stop();
}

#[test]
fn without_a_server_it_is_soon_said_how_to_start_one() {
    let nobody = format!("127.0.0.1:{}", free_ports(1));
    let start = Instant::now();
    let (code, complaint) = refused(&["get", "k", "--endpoints", &nobody]);
    // It should take half a second. The limit only has to be below the 10 s that a call may take
    // otherwise.
    assert!(start.elapsed() < Duration::from_secs(8));
    assert!(
        code == 3 && complaint.contains(&nobody) && complaint.contains("`tenured`"),
        "{code}: {complaint}"
    );
    for (code, complaint) in not_run(&nobody, "true") {
        assert!(code == 77 && complaint.contains("`tenured`"), "{code}: {complaint}");
    }
    let words = ["snapshot", "save", "/dev/null", "--endpoints", &nobody];
    assert!(refused(&words).1.contains("`tenured`"));
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_is_refused_was_not_run() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(&home.path().join("data"), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let code = |words: &[&str]| refused(&[words, &["--endpoints", &at, "--", "true"]].concat()).0;
    assert_eq!(code(&["lock", ""]), 77);
    assert_eq!(code(&["sem", "s", "--capacity", "1", "--permits", "2"]), 77);
    assert_eq!(code(&["lock", "x", "--no-such-flag"]), 2);
    assert_eq!(refused(&["lock", "x", "--endpoints", "ftp://x", "--", "true"]).0, 77);

    let file = home.path().join("no-program");
    std::fs::write(&file, "").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    for verb in VERBS {
        let words = |program: &str| [verb, &["--endpoints", &at, "--", program]].concat().join("\n");
        let code = |program| refused(&words(program).split('\n').collect::<Vec<_>>()).0;
        assert_eq!((code(file.to_str().unwrap()), code("no-such-program")), (126, 127), "{verb:?}");
    }

    let words = ["register", "s", "--port", "1", "--endpoints", &at, "--", "sleep", "1000"];
    let registered = Running::start(&words);
    until("it is registered", || tenure(&["show", "s", "--endpoints", &at]).status.success());
    assert_eq!(refused(&words).0, 75);
    registered.signal(Signal::TERM);
    assert_eq!(registered.code(), 128 + 15);

    // Raise the alarm that a server raises when its quota is used up.
    let full = AlarmRequest { action: 1, member_id: 0, alarm: 1 };
    Client::to(&at).maintenance.alarm(full).await.unwrap();
    for (code, complaint) in not_run(&at, "true") {
        assert!(code == 77 && complaint.contains("quota"), "{code}: {complaint}");
    }
    cluster.stop();
}

#[test]
fn addresses_are_taken_as_people_write_them() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    for written in [format!(" http://{at}/ "), format!("{at} ,"), format!("HTTP://{at}")] {
        must(&["put", "k", "v", "--endpoints", &written]);
        let told = ["lock", "x", "--endpoints", &written, "--", "sh", "-c", "echo $TENURE_ENDPOINTS"];
        assert_eq!(must(&told).trim(), at);
    }
    cluster.stop();
}

#[test]
fn the_codes_are_documented() {
    let help = must(&["--help"]);
    for code in [0, 1, 2, 3, 4, 75, 76, 77, 126, 127] {
        assert!(
            help.lines().any(|line| line.starts_with(&format!("  {code:<4} "))),
            "{code} is missing:\n{help}"
        );
    }
    for verb in ["lock", "elect", "register"] {
        let help = must(&[verb, "--help"]);
        assert!(["75", "76", "77", "126", "127"].iter().all(|code| help.contains(code)), "{help}");
    }
}
