//! Tests that a server that cannot start prints one line on standard error that says what failed,
//! on what, and what to do next. It ends with an exit code that a supervisor treats as a failure.
//! It never hangs, never panics, and never changes the data.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;
use tenure_harness::{Finished, Launch, Program, Server};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns settings that work, for the test to break.
fn valid_launch() -> (TempDir, Launch) {
    let home = tempfile::tempdir().unwrap();
    let launch = Launch::single_member(Launch::program_under_test(), home.path());
    (home, launch)
}

fn run(launch: &Launch) -> Finished {
    Program::start(&launch.program, &launch.arguments()).finish(TIMEOUT)
}

/// Runs the server with one more flag.
fn run_with(launch: &Launch, flag: &str, value: &str) -> Finished {
    let mut launch = launch.clone();
    launch.extra_flags.extend([flag.to_owned(), value.to_owned()]);
    run(&launch)
}

/// Checks that the server ended with an error and that its last line has the message. Log lines may
/// come before it, but no panic.
#[track_caller]
fn assert_fails_with(finished: &Finished, mentions: &[&str]) {
    let stderr = &finished.stderr;
    assert!(!finished.timed_out, "the server did not exit:\n{stderr}");
    assert!(
        finished.status.code().is_some_and(|code| code != 0),
        "ended with {}:\n{stderr}",
        finished.status
    );
    assert!(!stderr.contains("panicked") && !stderr.contains("RUST_BACKTRACE"), "a panic:\n{stderr}");

    let message = stderr.lines().last().unwrap_or_else(|| panic!("nothing on standard error"));
    for mention in mentions {
        assert!(message.contains(mention), "the message should mention '{mention}':\n{stderr}");
    }
}

#[test]
fn unknown_flag_is_rejected() {
    let (_home, launch) = valid_launch();
    let finished = run_with(&launch, "--no-such-flag", "1");
    assert_fails_with(&finished, &["--no-such-flag", "--help"]);
    assert!(finished.stderr.lines().count() == 1, "more than one line:\n{}", finished.stderr);
}

#[test]
fn invalid_flag_value_is_rejected() {
    let (_home, launch) = valid_launch();
    let finished = run_with(&launch, "--heartbeat-interval", "soon");
    assert_fails_with(&finished, &["heartbeat-interval", "soon"]);
    assert!(finished.stderr.lines().count() == 1, "more than one line:\n{}", finished.stderr);
}

#[test]
fn invalid_listen_url_is_rejected() {
    let (_home, launch) = valid_launch();
    assert_fails_with(
        &run_with(&launch, "--listen-client-urls", "127.0.0.1"),
        &["listen-client-urls", "127.0.0.1"],
    );
    assert_fails_with(
        &run_with(&launch, "--listen-peer-urls", "ftp://127.0.0.1:1"),
        &["listen-peer-urls", "ftp"],
    );
    assert_fails_with(
        &run_with(&launch, "--listen-client-urls", "http://name.example:1"),
        &["listen-client-urls", "name.example"],
    );
}

#[test]
fn name_missing_from_initial_cluster_is_rejected() {
    let (_home, launch) = valid_launch();
    assert_fails_with(&run_with(&launch, "--name", "stranger"), &["stranger", "initial-cluster"]);
}

#[test]
fn joining_a_nonexistent_cluster_fails() {
    let (_home, launch) = valid_launch();
    assert_fails_with(
        &run_with(&launch, "--initial-cluster-state", "existing"),
        &["cluster info from peer urls"],
    );
}

#[test]
fn election_timeout_below_five_heartbeats_is_rejected() {
    let (_home, launch) = valid_launch();
    assert_fails_with(&run_with(&launch, "--election-timeout", "400"), &["election-timeout", "400"]);
}

#[test]
fn client_port_in_use_is_reported() {
    let (_home, launch) = valid_launch();
    let _taken = TcpListener::bind(("127.0.0.1", launch.client_port)).unwrap();
    assert_fails_with(&run(&launch), &["listen-client-urls", &format!("127.0.0.1:{}", launch.client_port)]);
}

#[test]
fn peer_port_in_use_is_reported() {
    let (_home, launch) = valid_launch();
    let _taken = TcpListener::bind(("127.0.0.1", launch.peer_port)).unwrap();
    assert_fails_with(&run(&launch), &["listen-peer-urls", &format!("127.0.0.1:{}", launch.peer_port)]);
}

/// etcd waits forever for the lock. Tenure says that another process has it.
#[test]
fn locked_data_dir_is_rejected() {
    let mut first = Server::start();
    let (_home, mut second) = valid_launch();
    second.data_dir = first.launch.data_dir.clone();

    assert_fails_with(&run(&second), &[second.data_dir.to_str().unwrap(), "another process"]);
    assert!(first.is_running(), "the refused server disturbed the first one");
    first.stop();
    first.restart();
}

#[test]
fn file_as_data_dir_is_rejected() {
    let (_home, launch) = valid_launch();
    std::fs::write(&launch.data_dir, "not a directory").unwrap();
    assert_fails_with(&run(&launch), &[launch.data_dir.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(&launch.data_dir).unwrap(), "not a directory");
}

#[test]
fn failure_to_create_data_dir_is_reported() {
    let (home, mut launch) = valid_launch();
    let file = home.path().join("file");
    std::fs::write(&file, "").unwrap();
    launch.data_dir = file.join("data");
    assert_fails_with(&run(&launch), &[launch.data_dir.to_str().unwrap()]);
}

/// The storage library needs a working directory, even if the data directory is elsewhere.
#[test]
fn deleted_working_directory_is_reported() {
    let (home, launch) = valid_launch();
    let deleted_dir = home.path().join("gone");
    let script = format!("mkdir {0} && cd {0} && rmdir {0} && exec \"$@\"", deleted_dir.display());
    let mut arguments = vec!["-c".to_owned(), script, "sh".to_owned(), launch.program.display().to_string()];
    arguments.extend(launch.arguments());

    assert_fails_with(
        &Program::start(Path::new("sh"), &arguments).finish(TIMEOUT),
        &["cannot access the working directory"],
    );
}

/// A data directory of etcd must neither be treated as empty nor be changed, because it holds data.
#[test]
fn etcd_data_dir_is_rejected_and_left_unchanged() {
    let (_home, launch) = valid_launch();
    let snapshots = launch.data_dir.join("member/snap");
    std::fs::create_dir_all(&snapshots).unwrap();
    std::fs::write(snapshots.join("db"), "somebody's data").unwrap();

    let migrate = format!("tenure migrate --from-snapshot {}", snapshots.join("db").display());
    assert_fails_with(&run(&launch), &["belongs to etcd", &migrate, "tenure snapshot restore"]);
    assert_eq!(entries(&launch.data_dir), ["member"]);
    assert_eq!(std::fs::read_to_string(snapshots.join("db")).unwrap(), "somebody's data");
}

/// Other files in the directory, such as `lost+found` or an operator's notes, stay unchanged.
#[test]
fn unrelated_files_in_data_dir_are_preserved() {
    let (home, launch) = valid_launch();
    let note = launch.data_dir.join("note.txt");
    std::fs::create_dir_all(&launch.data_dir).unwrap();
    std::fs::write(&note, "disk replaced in May").unwrap();

    let mut server = Server::start_as(launch, home);
    server.kill();
    server.restart();
    assert_eq!(std::fs::read_to_string(&note).unwrap(), "disk replaced in May");
}

/// Flags about the initial cluster are ignored once the directory has data. A token that
/// contradicts the directory is still refused, because it indicates a mix-up.
#[test]
fn data_dir_of_another_cluster_is_rejected() {
    let mut first = Server::start();
    first.stop();
    let mut launch = first.launch.clone();
    launch.extra_flags.extend(["--initial-cluster-token", "another"].map(str::to_owned));

    assert_fails_with(&run(&launch), &[launch.data_dir.to_str().unwrap(), "another"]);
    first.restart();
}

#[test]
fn unreadable_certificate_is_reported() {
    let (home, mut launch) = valid_launch();
    let missing = home.path().join("missing.pem");
    let url = format!("https://127.0.0.1:{}", launch.client_port);
    let missing = missing.to_str().unwrap();
    for (flag, value) in [
        ("--listen-client-urls", url.as_str()),
        ("--advertise-client-urls", &url),
        ("--cert-file", missing),
        ("--key-file", missing),
    ] {
        launch.extra_flags.extend([flag.to_owned(), value.to_owned()]);
    }

    assert_fails_with(&run(&launch), &[missing]);
}

#[test]
fn missing_config_file_is_reported() {
    let (home, launch) = valid_launch();
    let missing = home.path().join("missing.yaml");
    let missing = missing.to_str().unwrap();
    assert_fails_with(&run_with(&launch, "--config-file", missing), &[missing]);
}

fn entries(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}
