//! Tests that keys, values and names are stored exactly as given, and are printed in a form that
//! other commands accept.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::fixture::{BOUND, Cluster, free_ports, must, refused, tenure};

/// Runs `tenure` with this standard input, and with arguments that need not be UTF-8.
fn with_bytes(words: &[&[u8]], at: &str, input: &[u8]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(words.iter().map(|word| OsStr::from_bytes(word))).env("TENURE_ENDPOINTS", at);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

#[test]
fn a_transaction_stores_values_as_they_are_given() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    for (given, stored) in [
        ("  indented: true", "  indented: true"),
        ("trailing ", "trailing "),
        ("two\nlines\n", "two\nlines\n"),
        (r#"{"a": 1, "b": "c d"}"#, r#"{"a": 1, "b": "c d"}"#),
        (r#""in quotes""#, "in quotes"),
        (r#""line\n""#, "line\n"),
    ] {
        must(&["txn", "--then", &format!("put conf {given}"), "--endpoints", &at]);
        assert_eq!(must(&["get", "conf", "-o", "raw", "--endpoints", &at]), stored);
    }

    // This transaction is written in etcdctl's syntax. The key `leader` exists, so nothing is
    // written.
    must(&["put", "leader", "a", "--endpoints", &at]);
    let take = ["txn", "--when", r#"absent("leader")"#, "--then", "put leader b", "--endpoints", &at];
    assert_eq!(refused(&take).0, 1);
    must(&["txn", "--when", r#"value("leader") = "a""#, "--then", r#"put "leader" "c""#, "--endpoints", &at]);
    assert_eq!(must(&["get", "leader", "--endpoints", &at]), "c\n");

    for (operation, readings) in [
        (r#"put leader "d" e"#, [r#""\"d\" e""#, r#""d e""#]),
        ("del leader other", [r#"del "leader other""#, r#"del "leader" "other""#]),
    ] {
        let (code, complaint) = refused(&["txn", "--then", operation, "--endpoints", &at]);
        assert!(code == 1 && readings.iter().all(|reading| complaint.contains(reading)), "{complaint}");
    }
    assert_eq!(must(&["get", "leader", "--endpoints", &at]), "c\n");
    let (code, complaint) = refused(&["txn", "--endpoints", &at]);
    assert!(code == 1 && complaint.contains("--then"), "{complaint}");
    cluster.stop();
}

#[test]
fn bytes_that_are_no_text_come_back_and_can_be_removed() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let value: Vec<u8> = (0..=255).chain([b'\n']).collect();
    let key = b"/binary/\xff";
    with_bytes(&[b"put", key, b"-"], &at, &value);
    assert_eq!(with_bytes(&[b"get", key, b"-o", b"raw"], &at, b"").stdout, value);
    let old: Vec<u8> = value.iter().copied().chain([b'\n']).collect();
    assert_eq!(with_bytes(&[b"get", key], &at, b"").stdout, old);

    let listed = with_bytes(&[b"get", b"/binary/", b"--prefix", b"-o", b"json"], &at, b"").stdout;
    let listed: Value = serde_json::from_slice(&listed).unwrap();
    let hex = listed[0]["key"]["hex"].as_str().unwrap();
    assert_eq!(with_bytes(&[b"get", b"--hex", hex.as_bytes(), b"-o", b"raw"], &at, b"").stdout, value);
    assert_eq!(with_bytes(&[b"del", key], &at, b"").stdout, b"1 removed\n");
    with_bytes(&[b"txn", b"--then", b"put k\xfe v\xff"], &at, b"");
    assert_eq!(with_bytes(&[b"get", b"--hex", b"6bfe", b"-o", b"raw"], &at, b"").stdout, b"v\xff");
    let (code, complaint) = refused(&["get", "--hex", "6bf", "--endpoints", &at]);
    assert!(code == 1 && complaint.contains("two digits a byte"), "{complaint}");
    cluster.stop();
}

#[test]
fn a_lease_in_json_is_what_the_next_command_takes() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let granted = must(&["lease", "grant", "10m", "--endpoints", &at]);
    must(&["put", "k/1", "v", "--lease", granted.trim(), "--endpoints", &at]);
    must(&["put", "k/2", "v", "--endpoints", &at]);
    let pairs = must(&["get", "k/", "--prefix", "-o", "json", "--endpoints", &at]);
    let pairs: Value = serde_json::from_str(&pairs).unwrap();
    let lease = pairs[0]["lease"].as_str().expect("text, which no reader rounds");
    assert_eq!(pairs[1]["lease"], json!(0));
    let left = must(&["lease", "show", lease, "-o", "json", "--endpoints", &at]);
    assert_eq!(serde_json::from_str::<Value>(&left).unwrap()["keys"], json!(["k/1"]));

    let decimal = i64::from_str_radix(lease, 16).unwrap().to_string();
    let (code, complaint) = refused(&["lease", "show", &decimal, "--endpoints", &at]);
    assert!(code == 2 && complaint.contains(&format!("write {lease}")), "{complaint}");
    for words in [["lease", "grant", "0"], ["lease", "grant", "0ms"]] {
        let (code, complaint) = refused(&words);
        assert!(code == 2 && complaint.contains("1s at the least"), "{complaint}");
    }
    cluster.stop();
}

/// Waits for a process that should end by itself. Returns its exit code.
fn end_of(mut child: Child) -> Option<i32> {
    let deadline = Instant::now() + BOUND;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
            panic!("it goes on though nobody reads it");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_watch_ends_when_nobody_reads_it_even_if_nothing_happens() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    must(&["put", "k", "one", "--endpoints", &at]);
    for what in [&["k", "--from", "1"][..], &["--locks"], &["--election", "e"], &["--service", "s"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
        command.arg("watch").args(what).args(["--endpoints", &at]).stdin(Stdio::null());
        let mut watching = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(watching.stdout.take().unwrap()).lines();
        if what[0] == "k" {
            assert!(lines.next().unwrap().unwrap().ends_with("k = one"));
        }
        drop(lines);
        assert_eq!(end_of(watching), Some(0), "{what:?}");
    }
    cluster.stop();
}

#[test]
fn what_others_named_stays_on_its_line_and_out_of_the_terminal() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let script = OsString::from("printf '\u{1b}]0;title\u{7}'\nsleep 120");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["lock", "two\nlines", "--endpoints", &at, "--", "sh", "-c"]).arg(script);
    let mut holding = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    let deadline = Instant::now() + BOUND;
    while !must(&["ls", "locks", "--endpoints", &at]).contains("exclusive") {
        assert!(Instant::now() < deadline, "the lock is not held");
    }
    let table = must(&["ls", "locks", "--endpoints", &at]);
    assert!(table.lines().count() == 2 && table.contains(r"two\nlines"), "{table}");
    for words in [["why", "two\nlines"], ["show", "two\nlines"], ["ls", "sessions"], ["queue", "two\nlines"]]
    {
        let said = must(&[&words[..], &["--endpoints", &at]].concat());
        let acts = |character: &char| character.is_control() && *character != '\n';
        assert!(!said.chars().any(|character| acts(&character)), "{words:?}: {said:?}");
    }
    let said = must(&["why", "two\nlines", "--endpoints", &at]);
    assert!(said.lines().count() == 1 && said.contains(r"\x1b]0;title\x07"), "{said}");
    let missing = tenure(&["get", "\u{1b}[31m\n", "--endpoints", &at]);
    assert_eq!(missing.stderr, b"tenure: there is no key \\x1b[31m\\n\n");
    holding.kill().unwrap();
    holding.wait().unwrap();
    cluster.stop();
}
