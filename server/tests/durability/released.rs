//! Tests that the data directories and backups of earlier releases open with their whole content.
//! `released/README.md` describes the files.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tenure_data::backup::VerifiedBackup;
use tenure_data::bootstrap::Bootstrap;
use tenure_data::restore::{Plan, restore};
use tenure_data::urls::parse_peer_urls;
use tenure_harness::http::Request;
use tenure_harness::{Launch, Server};

const MEMBER: &str = "m0";
/// Revisions of which `expected.txt` has a hash.
const HASHED_REVISIONS: [i64; 4] = [121, 150, 200, 300];
const COMPACTED_REVISION: i64 = 100;

#[test]
fn member_loads_all_data_written_in_format_1() {
    check_format("format-1");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_2() {
    check_format("format-2");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_3() {
    check_format("format-3");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_4() {
    check_format("format-4");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_5() {
    check_format("format-5");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_6() {
    check_format("format-6");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_7() {
    check_format("format-7");
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_loads_all_data_written_in_format_8() {
    check_format("format-8");
}

#[test]
fn member_loads_all_data_written_in_format_9() {
    check_format("format-9");
}

fn check_format(name: &str) {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/durability/released").join(name);
    let expected = fs::read_to_string(folder.join("expected.txt")).unwrap();

    for archive in ["stopped.tar.gz", "killed.tar.gz"] {
        let mut server = start_with(|launch| unpack(&folder.join(archive), launch));
        let client = Client::log_in(&server, &folder);
        assert_same_lines(&client.describe(), &expected, archive);
        client.check_services_and_write();

        // The directory now has records of both versions.
        server.kill();
        server.restart();
        let client = Client::log_in(&server, &folder);
        assert_same_lines(&client.describe(), &expected, &format!("{archive} after a restart"));
        assert_eq!(client.rows("new", "", 0).len(), 1);
    }

    // A restore raises the revision and compacts the history, so only the present is compared.
    let server = start_with(|launch| restore_backup(&folder.join("backup.db"), launch));
    let client = Client::log_in(&server, &folder);
    // A health check may already have rewritten its instance, and a vacant election settles anew.
    let mut leases = client.leases();
    leases.retain(|lease| !lease.ends_with("/timer/settle])"));
    let actual = [client.rows("\0", "\0", client.oldest_revision()), leases, client.accounts()].concat();
    let is_history = |line: &&str| line.contains("revision ");
    let present: Vec<&str> = expected.lines().filter(|line| !is_history(line)).collect();
    assert_same_lines(&actual, &present.join("\n"), "backup.db");
    client.check_services_and_write();
}

/// Starts a member on the data directory that `prepare` creates.
fn start_with(prepare: impl FnOnce(&Launch)) -> Server {
    let home = tempfile::tempdir().unwrap();
    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    launch.name = MEMBER.to_owned();
    launch.data_dir = home.path().join(MEMBER);
    // No holder of the sessions in the data is running.
    launch.extra_flags = vec!["--recovery-wait=0s".to_owned()];

    prepare(&launch);
    Server::start_as(launch, home)
}

/// Unpacks a data directory.
fn unpack(archive: &Path, launch: &Launch) {
    let mut tar = Command::new("tar");
    tar.args(["-x", "-z", "--no-same-owner", "-f"]).arg(archive);
    let status = tar.current_dir(launch.data_dir.parent().unwrap()).status().unwrap();
    assert!(status.success(), "cannot unpack {}", archive.display());
}

pub fn restore_backup(backup: &Path, launch: &Launch) {
    let peer_urls = parse_peer_urls(&launch.peer_url()).unwrap();
    let plan = Plan {
        has_members: true,
        bootstrap: Bootstrap::single_member(MEMBER, &peer_urls, "restored").unwrap(),
        data_dir: launch.data_dir.clone(),
        wal_dir: None,
        bump: None,
        replaces: None,
        is_rehearsal: false,
        mark_compacted: false,
    };

    let verified = VerifiedBackup::verify(File::open(backup).unwrap()).unwrap();
    restore(&plan, &verified, File::open(backup).unwrap()).unwrap();
}

fn assert_same_lines(actual: &[String], expected: &str, source: &str) {
    for (actual, expected) in actual.iter().zip(expected.lines()) {
        assert_eq!(actual, expected, "{source}");
    }
    assert_eq!(actual.len(), expected.lines().count(), "{source}: number of lines");
}

/// Reads a member's state over HTTP, in the format of `expected.txt`.
struct Client {
    port: u16,
    /// The `Authorization` header; empty without authentication.
    headers: String,
}

impl Client {
    fn log_in(server: &Server, folder: &Path) -> Client {
        let mut client = Client { port: server.launch.client_port, headers: String::new() };
        if let Ok(login) = fs::read_to_string(folder.join("login")) {
            let (name, password) = login.trim().split_once(':').unwrap();
            let response =
                client.call("/v3/auth/authenticate", json!({ "name": name, "password": password }));
            client.headers = format!("Authorization: {}\r\n", text(&response["token"]));
        }
        client
    }

    fn call(&self, path: &str, request: Value) -> Value {
        let body = request.to_string();
        let response = Request { headers: &self.headers, ..Request::post(path, &body) }.send(self.port);
        serde_json::from_str(&response.body).unwrap()
    }

    fn range(&self, key: &str, end: &str, revision: i64) -> Value {
        let request =
            json!({ "key": STANDARD.encode(key), "range_end": STANDARD.encode(end), "revision": revision });
        self.call("/v3/kv/range", request)
    }

    /// Returns the oldest revision that is not compacted.
    fn oldest_revision(&self) -> i64 {
        let newest: i64 = text(&self.range("k", "", 0)["header"]["revision"]).parse().unwrap();
        let is_readable = |revision: &i64| self.range("k", "", *revision).get("header").is_some();
        (1..=newest).rev().take_while(is_readable).last().unwrap()
    }

    /// Returns all lines of `expected.txt`.
    fn describe(&self) -> Vec<String> {
        let last_write = self.range("late/200", "", 0);
        let revision = text(&last_write["kvs"][0]["mod_revision"]).parse().unwrap();
        let mut lines = vec![format!("all keys at revision {revision}")];
        lines.extend(self.rows("\0", "\0", revision));

        for revision in HASHED_REVISIONS {
            let rows = self.rows("k/", "k0", revision).join("\n") + "\n";
            let hash = digest(&SHA256, rows.as_bytes());
            let hex: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            lines.push(format!("k/ at revision {revision}: {hex}  -"));
        }
        let compacted = self.range("k/001", "", COMPACTED_REVISION);
        lines.push(format!("revision {COMPACTED_REVISION}: {}", error_text(&compacted)));

        [lines, self.leases(), self.accounts()].concat()
    }

    /// Returns one line for each key in a range. Revision 0 is the newest.
    fn rows(&self, key: &str, end: &str, revision: i64) -> Vec<String> {
        let fields = ["key", "create_revision", "mod_revision", "version", "lease", "value"];
        let row = |pair: &Value| fields.map(|field| pair[field].as_str().unwrap_or("0")).join(" ");
        list(&self.range(key, end, revision)["kvs"]).iter().map(row).collect()
    }

    fn leases(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for lease in list(&self.call("/v3/lease/leases", json!({}))["leases"]) {
            let id: i64 = text(&lease["ID"]).parse().unwrap();
            let details = self.call("/v3/lease/timetolive", json!({ "ID": id, "keys": true }));
            let keys: Vec<String> = list(&details["keys"]).iter().map(decode).collect();
            lines.push(format!("{id:016x} attached keys([{}])", keys.join(" ")));
        }

        lines.sort();
        lines.insert(0, "leases with keys:".to_owned());
        lines
    }

    /// Returns the users, the roles and the response to a caller without a user.
    fn accounts(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for user in list(&self.call("/v3/auth/user/list", json!({}))["users"]) {
            let details = self.call("/v3/auth/user/get", json!({ "name": user }));
            let roles: Vec<&str> = list(&details["roles"]).iter().map(text).collect();
            lines.extend([format!("User: {}", text(user)), format!("Roles: {}", roles.join(" "))]);
        }

        for role in list(&self.call("/v3/auth/role/list", json!({}))["roles"]) {
            lines.push(format!("Role {}", text(role)));
            let details = self.call("/v3/auth/role/get", json!({ "role": role }));
            for (heading, access) in [("KV Read:", "READ"), ("KV Write:", "WRITE")] {
                lines.push(heading.to_owned());
                for permission in list(&details["perm"]) {
                    if permission["permType"].as_str().unwrap_or("READ").contains(access) {
                        let key = decode(&permission["key"]);
                        lines.push(format!("\t[{key}, {}) (prefix {key})", decode(&permission["range_end"])));
                    }
                }
            }
        }

        if !self.headers.is_empty() {
            let anonymous = Client { port: self.port, headers: String::new() };
            lines.push(format!("without a user: {}", error_text(&anonymous.range("k/001", "", 0))));
        }
        lines
    }

    /// Checks that the services understand their stored records, and writes the key `new`.
    fn check_services_and_write(&self) {
        let lock = self.call("/v1/locks/inspect", json!({ "name": "held" }));
        assert_eq!(list(&lock["holders"]).len(), 1, "{lock}");

        let election = self.call("/v1/elections/leader", json!({ "name": "db/main" }));
        assert_eq!(election["term"]["epoch"], "1", "{election}");

        let service = self.call("/v1/registry/lookup", json!({ "services": { "service": "web" } }));
        assert_eq!(service["instances"][0]["registration"]["id"], "web-1", "{service}");

        let written = self.call("/v3/kv/put", json!({ "key": STANDARD.encode("new") }));
        assert!(written["header"].is_object(), "{written}");
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected a string, got {value}"))
}

/// Returns the elements of a repeated field, which is absent if it is empty.
fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn decode(bytes: &Value) -> String {
    String::from_utf8(STANDARD.decode(text(bytes)).unwrap()).unwrap()
}

/// Returns an error's message without prefixes such as `etcdserver: `.
fn error_text(response: &Value) -> &str {
    text(&response["message"]).rsplit(": ").next().unwrap()
}
