//! Tests that keys, values and names are stored exactly as given, and are printed in a form that
//! other commands accept.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_harness::{Launch, Server, eventually, get, post};

use crate::fixture::single::Single;
use crate::fixture::{Cluster, TIMEOUT, free_ports, run_err, run_ok, tenure};

/// Runs `tenure` with this standard input, and with arguments that need not be UTF-8.
fn run_with_bytes(args: &[&[u8]], endpoint: &str, input: &[u8]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(args.iter().map(|word| OsStr::from_bytes(word))).env("TENURE_ENDPOINTS", endpoint);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

#[test]
fn txn_stores_values_verbatim() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);

    for (input, stored) in [
        ("  indented: true", "  indented: true"),
        ("trailing ", "trailing "),
        ("two\nlines\n", "two\nlines\n"),
        (r#"{"a": 1, "b": "c d"}"#, r#"{"a": 1, "b": "c d"}"#),
        (r#""in quotes""#, "in quotes"),
        (r#""line\n""#, "line\n"),
    ] {
        run_ok(&["txn", "--then", &format!("put conf {input}"), "--endpoints", &endpoint]);
        assert_eq!(run_ok(&["get", "conf", "-o", "raw", "--endpoints", &endpoint]), stored);
    }

    // This transaction is written in etcdctl's syntax. The key `leader` exists, so nothing is
    // written.
    run_ok(&["put", "leader", "a", "--endpoints", &endpoint]);
    let acquire =
        ["txn", "--when", r#"absent("leader")"#, "--then", "put leader b", "--endpoints", &endpoint];
    assert_eq!(run_err(&acquire).0, 1);
    run_ok(&[
        "txn",
        "--when",
        r#"value("leader") = "a""#,
        "--then",
        r#"put "leader" "c""#,
        "--endpoints",
        &endpoint,
    ]);
    assert_eq!(run_ok(&["get", "leader", "--endpoints", &endpoint]), "c\n");

    for (operation, readings) in [
        (r#"put leader "d" e"#, [r#""\"d\" e""#, r#""d e""#]),
        ("del leader other", [r#"del "leader other""#, r#"del "leader" "other""#]),
    ] {
        let (code, stderr) = run_err(&["txn", "--then", operation, "--endpoints", &endpoint]);
        assert!(code == 1 && readings.iter().all(|reading| stderr.contains(reading)), "{stderr}");
    }
    assert_eq!(run_ok(&["get", "leader", "--endpoints", &endpoint]), "c\n");
    let (code, stderr) = run_err(&["txn", "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("--then"), "{stderr}");
    cluster.stop();
}

#[test]
fn binary_keys_and_values_round_trip() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let value: Vec<u8> = (0..=255).chain(*b"\n").collect();
    let key = b"/binary/\xff";

    run_with_bytes(&[b"put", key, b"-"], &endpoint, &value);
    assert_eq!(run_with_bytes(&[b"get", key, b"-o", b"raw"], &endpoint, b"").stdout, value);
    let with_newline: Vec<u8> = value.iter().copied().chain(*b"\n").collect();
    assert_eq!(run_with_bytes(&[b"get", key], &endpoint, b"").stdout, with_newline);

    let listed = run_with_bytes(&[b"get", b"/binary/", b"--prefix", b"-o", b"json"], &endpoint, b"").stdout;
    let listed: Value = serde_json::from_slice(&listed).unwrap();
    let hex = listed[0]["key"]["hex"].as_str().unwrap();
    assert_eq!(
        run_with_bytes(&[b"get", b"--hex", hex.as_bytes(), b"-o", b"raw"], &endpoint, b"").stdout,
        value
    );
    assert_eq!(run_with_bytes(&[b"del", key], &endpoint, b"").stdout, b"1 removed\n");
    run_with_bytes(&[b"txn", b"--then", b"put k\xfe v\xff"], &endpoint, b"");
    assert_eq!(run_with_bytes(&[b"get", b"--hex", b"6bfe", b"-o", b"raw"], &endpoint, b"").stdout, b"v\xff");
    let (code, stderr) = run_err(&["get", "--hex", "6bf", "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("two digits per byte"), "{stderr}");
    cluster.stop();
}

#[test]
fn lease_id_in_json_is_accepted_as_an_argument() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let granted = run_ok(&["lease", "grant", "10m", "--endpoints", &endpoint]);
    run_ok(&["put", "k/1", "v", "--lease", granted.trim(), "--endpoints", &endpoint]);
    run_ok(&["put", "k/2", "v", "--endpoints", &endpoint]);

    let pairs = run_ok(&["get", "k/", "--prefix", "-o", "json", "--endpoints", &endpoint]);
    let pairs: Value = serde_json::from_str(&pairs).unwrap();
    let lease = pairs[0]["lease"].as_str().expect("the lease ID is a string");
    assert_eq!(pairs[1]["lease"], json!(0));
    let details = run_ok(&["lease", "show", lease, "-o", "json", "--endpoints", &endpoint]);
    assert_eq!(serde_json::from_str::<Value>(&details).unwrap()["keys"], json!(["k/1"]));

    // Not the granted ID, which is sometimes so small that its decimal form is a hexadecimal ID too.
    let (code, stderr) = run_err(&["lease", "show", "7587862072907194635", "--endpoints", &endpoint]);
    assert!(code == 2 && stderr.contains("use 694d805a644ae10b"), "{stderr}");
    for args in [["lease", "grant", "0"], ["lease", "grant", "0ms"]] {
        let (code, stderr) = run_err(&args);
        assert!(code == 2 && stderr.contains("at least 1s"), "{stderr}");
    }
    cluster.stop();
}

/// Waits for a process that should end by itself. Returns its exit code.
fn wait_for_exit(mut child: Child) -> Option<i32> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
            panic!("the process is still running after its output was closed");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn idle_watch_exits_when_stdout_closes() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    run_ok(&["put", "k", "one", "--endpoints", &endpoint]);

    for target in [&["k", "--from", "1"][..], &["--locks"], &["--election", "e"], &["--service", "s"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
        command.arg("watch").args(target).args(["--endpoints", &endpoint]).stdin(Stdio::null());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        if target[0] == "k" {
            assert!(lines.next().unwrap().unwrap().ends_with("k = one"));
        }

        drop(lines);
        assert_eq!(wait_for_exit(child), Some(0), "{target:?}");
    }
    cluster.stop();
}

/// Version 0.7.0 wrote the backup. It has a held lock, an instance of `web`, and a failing service.
#[test]
fn output_and_templates_escape_control_characters_in_names_of_an_earlier_release() {
    let home = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/control-characters.db");
    let launch = Launch::single_member(Launch::program_under_test(), home.path());
    run_ok(&[
        "snapshot",
        "restore",
        archive.to_str().unwrap(),
        "--data-dir",
        launch.data_dir.to_str().unwrap(),
    ]);
    let template = home.path().join("template");
    let text = r#"{% for s in services() %}{{ s }} {% endfor %}{% for i in service("web") %}{{ i.id }} {{ i.zone }} {{ i.host }}{% endfor %}"#;
    std::fs::write(&template, text).unwrap();
    let server = Server::start_as(launch, home);
    let endpoint = server.endpoint();
    let run = |args: &[&str]| run_ok(&[args, &["--endpoints", &endpoint]].concat());
    let has_control = |text: &str| text.chars().any(|character| character.is_control() && character != '\n');

    let table = run(&["ls", "locks"]);
    assert!(table.lines().count() == 2 && table.contains(r"two\nlines"), "{table}");
    for args in [["why", "two\nlines"], ["show", "two\nlines"], ["ls", "sessions"], ["queue", "two\nlines"]] {
        assert!(!has_control(&run(&args)), "{args:?}");
    }

    let stdout = run(&["why", "two\nlines"]);
    assert!(stdout.lines().count() == 1 && stdout.contains(r"\x1b]0;title\x07"), "{stdout}");
    let missing = tenure(&["get", "\u{1b}[31m\n", "--endpoints", &endpoint]);
    assert_eq!(missing.stderr, b"tenure: key \\x1b[31m\\n not found\n");

    let rendered = run(&["render", "--dry-run", &format!("{}=out", template.display())]);
    assert_eq!(rendered.trim_end(), r"down\r web a\nb z\x1b h\r");
    let metrics = eventually("the problem", TIMEOUT, || {
        Some(get(server.launch.client_port, "/metrics").1).filter(|page| page.contains(r#"name="down\\r""#))
    });
    assert!(!has_control(&metrics));

    let instance = r#"{"registration": {"service": "web", "id": "a\nb", "incarnation": 2, "zone": "z\u001b"}, "takeover": true}"#;
    assert!(post(server.launch.client_port, "/v1/registry/register", instance).1.contains(r#""REGISTERED""#));
}

#[test]
fn arguments_of_a_command_are_published_only_on_request() {
    let member = Single::start(&[]);
    let script = r#"sh -c 'test "$2" = "$4" && "$0" get /_tenure/ --prefix'"#;
    let command = format!("{script} {} --token made-up --pass made-up", env!("CARGO_BIN_EXE_tenure"));

    for subcommand in ["lock a", "sem b --capacity 2", "elect c"] {
        for flag in ["", "--hide-arguments"] {
            let hidden = member.ok(&format!("{subcommand} {flag} -- {command}"));
            assert!(hidden.contains("command") && !hidden.contains("sh -c"), "{hidden}");
        }
        let shown = member.ok(&format!("{subcommand} --hide-arguments=false -- {command}"));
        assert!(shown.contains("--token made-up"), "{shown}");
    }
}
