//! Tests the life of a service instance on the command line: registering, checks, an operator's
//! interventions, and leaving.

mod daemon;
mod hosts;
#[cfg(target_os = "linux")]
mod leaks;
mod templates;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Output;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_harness::{Cluster, Server};

use crate::fixture::running::{Running, until};
use crate::fixture::tenure;

/// One member that may check loopback.
struct Registry {
    server: Server,
}

impl Registry {
    fn start() -> Registry {
        let mut cluster = Cluster::start_with(1, &["--check-networks=127.0.0.0/8"]);
        Registry { server: cluster.members.remove(0) }
    }

    /// Splits a command line as a shell does, and points it to the member.
    fn words(&self, line: &str) -> Vec<String> {
        shell_words::split(&format!("--endpoints {} {line}", self.server.endpoint())).unwrap()
    }

    fn run(&self, line: &str) -> Output {
        tenure(&self.words(line).iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Asserts that a command fails with this exit code and text, and returns its error output.
    fn fails(&self, line: &str, code: i32, text: &str) -> String {
        let output = self.run(line);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(code) && stderr.contains(text),
            "{line}: {}: {stderr}",
            output.status
        );
        stderr
    }

    fn spawn(&self, line: &str) -> Running {
        Running::start(&self.words(line).iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns the first instance of a service, or null.
    fn instance(&self, service: &str) -> Value {
        let shown: Value =
            serde_json::from_slice(&self.run(&format!("show {service} -o json")).stdout).unwrap_or_default();
        shown["service"]["instances"][0].clone()
    }

    fn wait_for(&self, service: &str, field: &str, expected: impl Into<Value>) -> Value {
        let expected = expected.into();
        until(&format!("{field} of {service} is {expected}"), || self.instance(service)[field] == expected);
        self.instance(service)
    }
}

/// Starts an HTTP server that accepts only requests with the token, and returns its port.
fn serve_with_token() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let lines = BufReader::new(&connection).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let status = if head.iter().any(|line| line == "X-Token: secret") { 200 } else { 401 };
            let _ = write!(connection, "HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
        }
    });
    port
}

#[test]
fn instance_is_deregistered_before_its_command_is_stopped() {
    let registry = Registry::start();
    let home = tempfile::tempdir().unwrap();
    let ready = home.path().join("ready");

    // The command's exit code is that of `tenure show` at the moment of the signal.
    let show = format!("{} show web", env!("CARGO_BIN_EXE_tenure"));
    let script = format!(
        "trap \"{show}; exit \\$?\" TERM; touch {}; while :; do sleep 1 & wait; done",
        ready.display()
    );
    let serving = registry.spawn(&format!("register web --port 80 --shutdown-delay 0 -- sh -c '{script}'"));
    until("the command runs", || ready.exists());

    serving.signal(Signal::TERM);
    assert_eq!(serving.wait_exit_code(), 1);
}

#[test]
fn command_is_stopped_even_if_the_cluster_is_down() {
    let mut registry = Registry::start();
    let home = tempfile::tempdir().unwrap();
    let ready = home.path().join("ready");
    let script =
        format!("trap \"rm {0}; exit\" TERM; touch {0}; while :; do sleep 1 & wait; done", ready.display());
    let serving = registry.spawn(&format!("register web --port 80 --shutdown-delay 0 -- sh -c '{script}'"));
    until("the command runs", || ready.exists());

    registry.server.kill();
    serving.signal(Signal::TERM);
    until("the command has received the signal", || !ready.exists());
}

#[test]
fn drain_and_maintenance_survive_a_restart() {
    let registry = Registry::start();
    let start = || {
        let serving = registry.spawn("register web --id a --port 80");
        registry.wait_for("web", "id", "a");
        serving
    };
    let stop = |serving: Running| {
        serving.signal(Signal::TERM);
        assert_eq!(serving.wait_exit_code(), 0);
    };

    let serving = start();
    registry.ok("drain web a --reason 'new disk'");
    registry.ok("maintenance web a on");
    stop(serving);
    assert!(registry.ok("show web").contains("a is not registered, and will be in maintenance"));

    let serving = start();
    assert_eq!(
        registry.ok("why web"),
        "The service web has 0 of 1 instances routable. a is in maintenance (new disk).\n"
    );
    registry.ok("maintenance web a off");
    assert_eq!(registry.instance("web")["draining"], true);
    stop(serving);

    registry.ok("undrain web a");
    let _serving = start();
    assert_eq!(registry.instance("web")["routable"], true);
}

#[test]
fn register_flags_set_instance_fields_and_are_validated() {
    let registry = Registry::start();
    let _serving = registry
        .spawn("register web --port http=80 --port admin=[::1]:81 --tag canary --version 2.1 --ttl 3s");

    let instance = registry.wait_for("web", "version", "2.1");
    assert_eq!(instance["labels"], json!({ "canary": "" }));
    let default_host = instance["endpoints"][0]["host"].as_str().unwrap();
    assert!(default_host.parse::<std::net::IpAddr>().is_ok(), "{default_host}");
    assert!(registry.ok("show web").contains(",admin=[::1]:81 "));

    registry.fails("register web --port 80 --ttl 1s", 75, "--takeover");
    registry.fails("register web --host 127.0.0.1:80 --port 80", 2, "without a scheme or a port");
    registry.fails("register web --dry-run --port 18080:8080", 2, "the port that clients use");
    registry.fails("register web --port 80 --port 81", 2, "needs a unique name");
    registry.fails("register web --port 80 --check tcp --check-header 'A: b'", 2, "only an HTTP");
    let stderr =
        registry.fails("register web --port 80 --check http:/ --check-header secret", 2, "NAME: VALUE");
    assert!(!stderr.contains("secret"), "{stderr}");
}

#[test]
fn deregister_reports_an_unknown_id_and_ends_the_registration() {
    let registry = Registry::start();
    let serving = registry.spawn("register web --id web-1 --port 80 --ttl 3s");
    registry.wait_for("web", "id", "web-1");

    assert!(registry.ok("deregister web web1").starts_with("nothing was removed"));
    registry.ok("deregister web web-1");
    assert_eq!(serving.wait_exit_code(), 76);
}

#[test]
fn url_check_sends_headers_and_shows_why_it_fails() {
    let registry = Registry::start();
    let check = format!("--port 1 --check http://127.0.0.1:{}/health --every 50ms", serve_with_token());
    let _without = registry.spawn(&format!("register without {check}"));
    let _with = registry.spawn(&format!("register with {check} --check-header 'X-Token: secret'"));

    registry.wait_for("with", "routable", true);
    registry.wait_for("without", "note", "GET /health: 401 Unauthorized");
    assert!(registry.ok("show without").contains("401 Unauthorized"));
}

#[test]
fn remote_instance_and_its_check_are_registered_in_one_command() {
    let registry = Registry::start();
    let port = serve_with_token();
    let register = |id: &str, path: &str| {
        let check = format!("--check http://127.0.0.1:{port}{path} --check-header 'X-Token: secret'");
        format!("register db --id {id} --host 127.0.0.1 --port {port} --remote {check}")
    };

    registry.ok(&register("a", "/health"));
    registry.wait_for("db", "routable", true);
    registry.ok(&register("a", "/health"));
    assert_eq!(registry.instance("db")["routable"], true);
    registry.fails(&register("b", "/other"), 1, "a of db has different health check settings (http:/health)");

    let policy = registry.ok("policy service db --down 3");
    assert!(
        policy.contains("15 (default)") && policy.contains("X-Token") && !policy.contains("secret"),
        "{policy}"
    );
}

#[test]
fn header_values_are_hidden_from_users_other_than_root() {
    let registry = Registry::start();
    registry.ok("policy service team/db --check http:/ --check-header 'X-Token: secret'");
    registry.ok("register team/db --host 127.0.0.1 --port 1 --remote");

    let port = registry.server.launch.client_port;
    let post = |path: &str, body: Value| {
        tenure_harness::http::Request::post(path, &body.to_string()).send(port).body
    };
    for name in ["root", "reader"] {
        post("/v3/auth/user/add", json!({ "name": name, "password": "password" }));
    }
    post("/v3/auth/user/grant", json!({ "user": "root", "role": "root" }));
    registry.ok("grant reader service team/");
    post("/v3/auth/enable", json!({}));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (user, visible) in [("root", "secret"), ("reader", "")] {
        let response = runtime.block_on(async {
            let client = tenure_client::Client::connect(&registry.server.endpoint())
                .unwrap()
                .as_user(user, "password");
            let request = tenure_proto::tenure::v1::ListServicesRequest {
                prefix: "team/".into(),
                ..Default::default()
            };
            client.admin().list_services(request).await.unwrap()
        });
        assert_eq!(response.services[0].policy.clone().unwrap().check.unwrap().headers["X-Token"], visible);
    }
    assert!(registry.ok("show team/db --user reader:password").contains("127.0.0.1:1"));
}

#[test]
fn register_reads_several_instances_from_a_utf16_file_with_crlf() {
    let registry = Registry::start();
    let port = serve_with_token();
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = format!(
        "\u{feff}services:\r\n- service: web\r\n  ports: {{http: {port}, metrics: 9100}}\r\n  version: 1.10\r\n  \
         tags: [blue]\r\n  check: http:/\r\n  check-headers: {{X-Token: secret}}\r\n\
         - {{service: db, host: 127.0.0.1, port: {port}, remote: true, check: tcp}}\r\n"
    );
    std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();

    let serving = registry.spawn(&format!("register --file {}", file.path().display()));
    assert_eq!(registry.wait_for("web", "routable", true)["version"], "1.10");
    registry.wait_for("db", "routable", true);

    serving.signal(Signal::TERM);
    assert_eq!(serving.wait_exit_code(), 0);
    assert!(registry.instance("web").is_null() && !registry.instance("db").is_null());
}

#[test]
fn invalid_file_names_the_line_and_registers_nothing() {
    let registry = Registry::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    let valid = "- {service: db, host: 127.0.0.1, port: 1, remote: true, check: tcp}\n- service: web\n";

    for (rest, error) in [
        ("  prot: 80", ":3: unknown key \"prot\""),
        ("  port: eighty", ":3: invalid value 'eighty'"),
        ("  port: 0", ":2: an endpoint's port"),
        ("  port: 80\n  service: api", ":4: service is already set on line 2"),
        ("  port: 80\n- {service: web, port: 80}", "already listed on line 2"),
        ("  zone: a", ":2: the following required arguments were not provided: --port"),
    ] {
        std::fs::write(&file, format!("{valid}{rest}\n")).unwrap();
        registry.fails(&format!("register --file {}", file.path().display()), 2, error);
    }
    assert!(registry.instance("db").is_null());
}

#[test]
fn remote_instance_replaces_a_running_process_only_with_takeover() {
    let registry = Registry::start();
    let serving = registry.spawn("register web --id web-1 --port 80 --ttl 3s");
    registry.wait_for("web", "id", "web-1");
    let remote = "register web --id web-1 --host 127.0.0.1 --port 1 --remote --check tcp";

    registry.fails(remote, 75, "--takeover");
    registry.ok(&format!("{remote} --takeover"));
    assert_eq!(serving.wait_exit_code(), 76);
}

#[test]
fn host_is_drained_by_its_label_or_its_first_endpoint() {
    let registry = Registry::start();
    let list = "
        - {service: api, id: a, host: 10.0.0.1, port: 80, labels: {host: node1}}
        - {service: db, id: a, host: 10.0.0.1, port: 81}
        - {service: web, id: a, host: node1, port: 82}
        - {service: other, id: 'node3:80', ports: ['10.0.0.10:80', 'admin=10.0.0.1:83']}";
    let _daemon = daemon::Daemon::start(&registry, list, "");
    registry.wait_for("other", "routable", true);
    let drained =
        || ["api", "db", "web", "other"].map(|service| registry.instance(service)["draining"] == true);

    assert_eq!(registry.ok("drain --host NODE1."), "drained a of api\ndrained a of web\n");
    registry.ok("undrain api --host node1");
    assert_eq!(drained(), [false, false, true, false]);

    registry.ok("policy service api --min-available 1");
    registry.fails("drain --host 10.0.0.1", 1, "1 of 2 instances");
    assert_eq!(drained(), [false, true, true, false]);
    registry.ok("drain --host 10.0.0.1 --force");
    registry.ok("undrain --host node1");
    assert_eq!(drained(), [false, true, false, false]);

    assert_eq!(registry.ok("drain --host node3"), "drained node3:80 of other\n");
    registry.fails("drain --host node2", 1, "no registered instance");
    registry.fails("drain web a --host node1", 2, "--host");
    registry.fails("drain web", 2, "<ID>");
}
