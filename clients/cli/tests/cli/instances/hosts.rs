//! Tests the host and the address of an instance, and kept drains of hosts.

use std::net::TcpListener;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::Registry;
use super::daemon::Daemon;
use crate::fixture::single::{Single, printed};

fn hosts(registry: &Registry) -> Value {
    serde_json::from_str::<Value>(&registry.ok("ls hosts -o json")).unwrap()["hosts"].take()
}

#[test]
fn machine_is_one_host_whatever_the_ids_and_addresses() {
    let registry = Registry::start();
    let list = "
        - {service: api, id: a, port: 80}
        - {service: db, host: localhost, port: 81}
        - {service: old, id: 'node1:80', host: 203.0.113.9, port: 80}
        - {service: other, id: a, host: 203.0.113.9, port: 81}";
    let _daemon = Daemon::start(&registry, list, "");
    registry.wait_for("other", "routable", true);
    assert_eq!(hosts(&registry).as_array().unwrap().len(), 2);

    let by_address = printed(&registry.run("drain --host localhost"));
    assert!(by_address.contains("a of api is also on"), "{by_address}");

    let by_name = format!("drain --host {}", rustix::system::uname().nodename().to_string_lossy());
    assert_eq!(registry.ok(&by_name), "drained a of api\ndrained localhost:81 of db\n");
    assert_eq!(registry.ok("drain --host node1"), "drained node1:80 of old\ndrained a of other\n");
}

#[test]
fn kept_drain_lasts_through_absence_and_ends_without_instances() {
    let registry = Registry::start();
    let start = |port: u16| {
        let running = registry.spawn(&format!("register web --host 203.0.113.9 --port {port}"));
        (running, registry.wait_for("web", "id", format!("203.0.113.9:{port}")))
    };

    let (first, _) = start(80);
    registry.ok("drain --host 203.0.113.9 --keep --reason disk");
    registry.ok("drain web --host 203.0.113.9 --keep");
    assert_eq!(registry.instance("web")["routable"], false);
    first.signal(Signal::TERM);
    first.wait_exit_code();
    assert_eq!(hosts(&registry)[0]["keptDrains"][0]["reason"], "disk");

    let (second, instance) = start(81);
    assert_eq!((&instance["routable"], &instance["drainReason"]), (&json!(false), &json!("disk")));
    second.signal(Signal::TERM);
    second.wait_exit_code();

    registry.ok("undrain --host 203.0.113.9");
    assert_eq!(hosts(&registry), json!([]));
    assert_eq!(start(80).1["routable"], true);
    registry.fails("drain web a --keep", 2, "--keep");
}

#[test]
fn own_drain_of_an_instance_outlasts_the_drain_of_its_host() {
    let registry = Registry::start();
    let _running = registry.spawn("register web --id a --host 203.0.113.9 --port 80");
    registry.wait_for("web", "id", "a");

    registry.ok("drain web a --reason corrupt");
    for drain in ["drain --host 203.0.113.9 --keep --reason disk", "drain --host 203.0.113.9"] {
        registry.ok(drain);
        assert!(
            printed(&registry.run("undrain --host 203.0.113.9")).contains("a of web keeps its own drain")
        );
        let instance = registry.instance("web");
        assert_eq!((&instance["routable"], &instance["drainReason"]), (&json!(false), &json!("corrupt")));
    }
}

#[test]
fn limited_user_keeps_a_drain_only_for_their_service() {
    let member = Single::start(&[]);
    for line in ["user add root:r --role root", "user add app:a", "grant app service web", "auth enable"] {
        member.ok(line);
    }

    assert!(member.err("--user app:a drain --host node1 --keep").1.contains("name a service"));
    assert!(member.err("--user app:a drain db --host node1 --keep").1.contains("permission denied"));
    member.ok("--user root:r drain --host node1 --keep");
    member.ok("--user app:a drain web --host node1 --keep");
    member.ok("--user app:a undrain web --host node1");

    let listed = member.ok("--user root:r ls hosts");
    assert!(listed.contains("all services and elections on node1") && !listed.contains("web"), "{listed}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn published_address_that_refuses_what_the_check_accepts_gets_no_traffic() {
    let registry = Registry::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();

    let list = format!("{{service: web, host: 127.0.0.2, port: {port}, check: 'tcp://127.0.0.1:{port}'}}");
    let daemon = Daemon::start(&registry, &list, "");
    daemon.wait_for_log(&format!(
        "fails: the check passes on 127.0.0.1, but the published address 127.0.0.2:{port}"
    ));
    assert_ne!(registry.instance("web")["health"], "passing");

    let _published = TcpListener::bind(("127.0.0.2", port)).unwrap();
    registry.wait_for("web", "health", "passing");
}

/// Registers `web` at 127.0.0.2 with a quick check.
fn publish(registry: &Registry, port: u16, check: &str) -> Daemon {
    let list = format!("{{service: web, host: 127.0.0.2, port: {port}, check: '{check}', every: 100ms}}");
    Daemon::start(registry, &list, "")
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn server_that_listens_on_the_wrong_address_after_its_check_has_passed_gets_no_traffic() {
    let registry = Registry::start();
    let checked = TcpListener::bind("127.0.0.1:0").unwrap();
    // This keeps the port from other tests.
    let reserved = TcpListener::bind("127.0.0.3:0").unwrap();
    let port = reserved.local_addr().unwrap().port();

    let daemon = publish(&registry, port, &format!("tcp://{}", checked.local_addr().unwrap()));
    std::thread::spawn(move || checked.incoming().for_each(drop));
    registry.wait_for("web", "health", "passing");
    let _late = TcpListener::bind(("127.0.0.1", port)).unwrap();
    daemon.wait_for_log("fails: the check passes on 127.0.0.1, but the published address");
    registry.wait_for("web", "health", "critical");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn script_that_only_warns_of_a_dead_server_takes_it_out_of_traffic() {
    let registry = Registry::start();
    let listener = TcpListener::bind("127.0.0.2:0").unwrap();

    // The script passes once, and then exits with 1.
    let daemon = publish(&registry, listener.local_addr().unwrap().port(), "nagios:mkdir passed");
    registry.wait_for("web", "health", "warning");
    drop(listener);
    daemon.wait_for_log("no longer accepts connections");
    registry.wait_for("web", "health", "critical");
}

#[test]
#[ignore = "needs root and iproute2"]
fn published_address_follows_that_of_the_machine() {
    const SCRIPT: &str = r#"
        move() { ip address add "$1" dev lo; ip route replace local 192.0.2.1 dev lo src "$1" table local; }
        await() { until "$TENURE" show web | grep "$1:80 .*passing"; do sleep 0.1; done; }
        ip link set lo up
        ip address add 192.0.2.1 dev lo
        move 192.0.2.11
        "$TENURE"d --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://192.0.2.1:2379 &
        "$TENURE" register web --port 80 --check exec:true --no-wait --endpoints 192.0.2.1:2379 &
        await 192.0.2.11
        move 192.0.2.12
        ip address delete 192.0.2.11/32 dev lo
        await 192.0.2.12"#;

    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--mount-proc", "timeout", "120", "sh", "-ec", SCRIPT]);
    let output = command.env("TENURE", env!("CARGO_BIN_EXE_tenure")).current_dir(&home).output().unwrap();
    assert!(output.status.success(), "{}", printed(&output));
}
