//! Tests `tenure log dump` on the logs of real members.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tenure_harness::Server;

use crate::fixture::{run_err, run_ok, tenure};

fn run_at(server: &Server, args: &[&str]) -> String {
    run_ok(&[&["--endpoints", &server.endpoint()], args].concat())
}

fn dump_args<'a>(server: &'a Server, flags: &[&'a str]) -> Vec<&'a str> {
    [&["log", "dump", "--data-dir", server.launch.data_dir.to_str().unwrap()], flags].concat()
}

fn dump_json(server: &Server, flags: &[&str]) -> Vec<Value> {
    let lines = run_ok(&dump_args(server, &[flags, &["-o", "json"]].concat()));
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[test]
fn dump_decodes_filters_and_hides_secrets_without_writing() {
    let mut server = Server::start();
    run_at(&server, &["put", "app/a", "one\u{1b}[2J"]);
    run_at(&server, &["put", "other", "two"]);
    run_at(&server, &["user", "add", "root:secret", "--role", "root"]);
    run_at(&server, &["auth", "enable"]);
    run_at(&server, &["del", "app/", "--prefix", "--user", "root:secret"]);
    assert_eq!(dump_json(&server, &["--key", "other"]).len(), 1, "a running member's log is readable");
    server.kill();
    let wal = server.launch.data_dir.join("wal");
    let files = read_files(&wal);

    let entries = dump_json(&server, &[]);
    let command_of = |kind: &str| &entries.iter().find(|entry| entry["type"] == kind).unwrap()["command"];
    assert_eq!(*command_of("user-add"), json!({ "name": "root", "noPassword": false }));
    assert_eq!(*command_of("auth-enable"), json!({}));
    let table = run_ok(&dump_args(&server, &[]));
    assert_eq!(table.lines().count(), entries.len() + 1);
    assert!(!table.contains('\u{1b}'), "{table}");

    let touching = dump_json(&server, &["--key", "app/a"]);
    let [put, delete] = &touching[..] else { panic!("{touching:?}") };
    assert_eq!(put["command"], json!({ "key": "app/a", "value": "one\u{1b}[2J" }));
    assert_eq!((&delete["type"], &delete["user"]), (&json!("delete"), &json!("root")));
    assert_eq!(dump_json(&server, &["--key", "a", "--prefix"]), touching);

    let index = put["index"].to_string();
    assert_eq!(dump_json(&server, &["--from", &index, "--to", &index]), touching[..1]);
    assert!(read_files(&wal) == files, "the log's files are unchanged");
}

#[test]
fn dump_prints_the_entries_before_damage() {
    let mut server = Server::start();
    for key in ["before", "damaged", "after"] {
        run_at(&server, &["put", key, "value"]);
    }
    server.kill();

    for (path, mut bytes) in read_files(&server.launch.data_dir.join("wal")) {
        if let Some(offset) = bytes.windows(7).position(|window| window == b"damaged") {
            bytes[offset] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }

    let output = tenure(&dump_args(&server, &[]));
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.contains("key=\"before\"") && !stdout.contains("after"), "{stdout}");
    assert!(String::from_utf8(output.stderr).unwrap().contains("is damaged at byte"));
    assert_eq!(output.status.code(), Some(4));
}

#[test]
fn dump_rejects_a_directory_without_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();

    let (code, stderr) = run_err(&["log", "dump", "--data-dir", path]);
    assert!(code == 1 && stderr.contains(path), "{stderr}");
    assert!(read_files(dir.path()).is_empty());
}
