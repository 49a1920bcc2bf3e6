//! Tests `tenure register` as a daemon: reloads of its file, and a start before the cluster.

use std::fs::{self, File};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_recipes::ROOT;

use super::Registry;
use crate::fixture::running::{Running, until};
use crate::fixture::single::printed;
use crate::fixture::tenure;

/// A `tenure register --file` in a directory of its own.
pub struct Daemon {
    pub process: Running,
    home: TempDir,
}

impl Daemon {
    pub fn start(registry: &Registry, list: &str, flags: &str) -> Daemon {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("list"), list).unwrap();

        // If the tests run under nohup, `tenure` would inherit that SIGHUP is ignored.
        let mut command = Command::new("env");
        command.args(["--default-signal", env!("CARGO_BIN_EXE_tenure")]);
        command.args(registry.words(&format!("register --file list {flags}")));
        command.current_dir(&home).stderr(File::create(home.path().join("log")).unwrap());
        Daemon { process: Running::spawn(&mut command), home }
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.home.path().join(name)).unwrap_or_default()
    }

    pub fn wait_for_log(&self, text: &str) {
        until(&format!("the log has {text:?}"), || self.read("log").contains(text));
    }

    /// Replaces the file, sends SIGHUP, and waits for a new log line with `text`.
    pub fn reload(&self, list: &str, text: &str) {
        fs::write(self.home.path().join("list"), list).unwrap();
        self.hang_up(text);
    }

    fn hang_up(&self, text: &str) {
        let start = self.read("log").len();
        self.process.signal(Signal::HUP);
        until(&format!("the reload logs {text:?}"), || self.read("log")[start..].contains(text));
    }
}

fn post(registry: &Registry, path: &str, body: &Value) -> Value {
    let port = registry.server.launch.client_port;
    let response = tenure_harness::http::Request::post(path, &body.to_string()).send(port);
    serde_json::from_str(&response.body).unwrap()
}

/// Returns the number of times that the record of the instance `a` was written since it was created.
fn writes(registry: &Registry, service: &str) -> i64 {
    let key = ROOT.key(&["registry", service, "instance", "a"]);
    let key = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, key);
    post(registry, "/v3/kv/range", &json!({ "key": key }))["kvs"][0]["version"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

fn entry(service: &str, keys: &str) -> String {
    format!("- {{service: {service}, id: a, host: 127.0.0.1, {keys}}}\n")
}

fn checked(service: &str, script: &str, keys: &str) -> String {
    entry(service, &format!("check: 'exec:{script}', check-timeout: 1m, {keys}"))
}

#[test]
fn reload_changes_instances_in_place_and_an_invalid_file_changes_nothing() {
    let registry = Registry::start();
    let services = ["same", "tagged", "moved", "broken", "removed"];
    let daemon =
        Daemon::start(&registry, &services.map(|name| checked(name, "true", "port: 80")).concat(), "");
    for service in services {
        registry.wait_for(service, "routable", true);
    }

    let list = [
        checked("same", "true", "port: 80"),
        checked("tagged", "true", "port: 80, tags: [blue]"),
        checked("moved", "exit 0", "port: 81"),
        checked("broken", "exit 1", "port: 81"),
        checked("added", "true", "port: 80"),
    ];
    daemon.reload(&(list.concat() + "- {prot: 80}"), "nothing has changed: list:6: unknown key");
    daemon.reload("", "nothing has changed");
    assert!(registry.instance("added").is_null());
    assert_eq!(services.map(|service| writes(&registry, service)), [2; 5], "registered, then passing");

    // One write that leaves an instance routable cannot contain a gap.
    daemon.reload(&list.concat(), "reloaded the file");
    for (service, expected) in [("same", 2), ("tagged", 3), ("moved", 3), ("added", 1)] {
        assert_eq!(registry.instance(service)["routable"], true, "{service}");
        assert_eq!(writes(&registry, service), expected, "{service}");
    }
    assert_eq!(registry.instance("tagged")["labels"], json!({ "blue": "" }));
    assert_eq!(registry.instance("moved")["endpoints"][0]["port"], 81);
    assert_eq!(registry.wait_for("broken", "note", "exit code 1")["routable"], false);
    assert!(registry.instance("removed").is_null());

    daemon.reload("[]", "reloaded the file");
    assert!(registry.instance("same").is_null());
    daemon.process.signal(Signal::TERM);
    assert_eq!(daemon.process.wait_exit_code(), 0);
}

#[test]
fn files_of_a_directory_form_one_list() {
    let registry = Registry::start();
    let daemon = Daemon::start(&registry, &entry("old", "port: 80"), "");
    daemon.wait_for_log("registered as");

    let directory = daemon.home.path().join("list");
    fs::remove_file(&directory).unwrap();
    fs::create_dir(&directory).unwrap();
    for (file, service) in [("a.yaml", "web"), ("b.yml", "db"), ("a.yaml~", "web"), (".a.yaml", "web")] {
        fs::write(directory.join(file), entry(service, "port: 80")).unwrap();
    }
    let dry_run = format!("register --dry-run --file {}", directory.display());
    assert_eq!(registry.ok(&dry_run), "would register a of web\nwould register a of db\n");
    assert!(registry.instance("web").is_null());
    daemon.hang_up("reloaded the file");

    fs::write(directory.join("c.json"), r#"{"service": "db", "id": "a", "port": 81}"#).unwrap();
    registry.fails(&dry_run, 2, "c.json:1: instance a of db is already listed on line 1 of");
    daemon.hang_up("nothing has changed");
    assert_eq!(
        ["old", "web", "db"].map(|service| registry.instance(service).is_null()),
        [true, false, false]
    );
}

#[test]
fn dry_run_needs_no_cluster_and_warns_of_whitespace_in_a_name() {
    let output =
        tenure(&["register", "web ", "--port=80", "--dry-run", "--endpoints=127.0.0.1:0", "--", "false"]);
    assert!(output.status.success(), "{}", printed(&output));
    assert!(printed(&output).contains(r#""web " starts or ends with whitespace"#));
}

#[test]
fn hangup_ends_the_registration_with_no_reload() {
    let registry = Registry::start();
    let daemon = Daemon::start(&registry, &entry("web", "port: 80"), "--no-reload");
    registry.wait_for("web", "routable", true);

    daemon.process.signal(Signal::HUP);
    assert_eq!(daemon.process.wait_exit_code(), 0);
    assert!(registry.instance("web").is_null());
}

#[test]
fn reload_keeps_a_removed_instance_until_its_replacement_is_accepted() {
    let registry = Registry::start();
    let other = registry.spawn("register new --id a --port 80");
    let daemon = Daemon::start(
        &registry,
        &entry("old", "port: 80"),
        "-- sh -c 'trap \"\" HUP; echo ready >&2; sleep 600'",
    );
    registry.wait_for("new", "routable", true);
    daemon.wait_for_log("ready");

    daemon.reload(&entry("new", "port: 81"), "already registered");
    assert_eq!(registry.instance("old")["routable"], true);

    other.signal(Signal::TERM);
    daemon.wait_for_log("reloaded the file");
    assert!(registry.instance("old").is_null());
    assert_eq!(registry.instance("new")["endpoints"][0]["port"], 81);

    daemon.reload(&entry("new", "port: 1, remote: true, check: tcp"), "reloaded the file");
    daemon.reload(&entry("new", "port: 81, ttl: 6"), "reloaded the file");
    registry.ok("deregister new a");
    assert_eq!(daemon.process.wait_exit_code(), 76);
}

#[test]
fn no_wait_starts_the_command_before_the_cluster() {
    let mut registry = Registry::start();
    registry.server.kill();
    let flags = "--no-wait --shutdown-delay 0 -- sh -c 'echo started $TENURE_INSTANCE >&2; exec sleep 600'";
    let daemon = Daemon::start(&registry, "{service: web, id: a, port: 80}", flags);
    daemon.wait_for_log("started a");
    daemon.wait_for_log("cannot register a of web yet");

    registry.server.restart();
    daemon.wait_for_log("registered as a of web");
    assert_eq!(registry.instance("web")["routable"], true);

    daemon.process.signal(Signal::TERM);
    assert_eq!(daemon.process.wait_exit_code(), 143);
    assert!(registry.instance("web").is_null());
}

#[test]
fn policy_ttl_applies_unless_the_instance_has_its_own() {
    let registry = Registry::start();
    registry.ok("policy service web --ttl 77s");
    let granted_ttl = || {
        let found = post(&registry, "/v1/registry/lookup", &json!({}));
        post(&registry, "/v3/lease/timetolive", &json!({ "ID": found["instances"][0]["lease"] }))["grantedTTL"].clone()
    };

    let daemon = Daemon::start(&registry, &entry("web", "port: 80"), "");
    daemon.wait_for_log("registered as");
    assert_eq!(granted_ttl(), "77");

    daemon.reload(&entry("web", "port: 80, ttl: 1h"), "reloaded the file");
    assert_eq!(granted_ttl(), "3600");
}

#[test]
fn heartbeats_follow_a_shortened_ttl() {
    let registry = Registry::start();
    let daemon = Daemon::start(&registry, &entry("web", "port: 80, ttl: 1h"), "");
    daemon.wait_for_log("registered as");
    daemon.reload(&entry("web", "port: 80, ttl: 6s"), "reloaded the file");

    // Only a heartbeat reveals the removal.
    registry.ok("deregister web a");
    daemon.wait_for_log("the instance was deregistered");
}

#[test]
fn mapping_of_several_ports_warns_that_its_order_matters() {
    let registry = Registry::start();
    let daemon = Daemon::start(&registry, &entry("web", "ports: {admin: 81, http: 80}"), "");
    daemon.wait_for_log("\"admin\" is the default port");
    assert_eq!(registry.wait_for("web", "id", "a")["endpoints"][0]["port"], 81);
}
