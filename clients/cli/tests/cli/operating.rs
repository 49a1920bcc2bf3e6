//! Tests operators' commands that go beyond etcdctl's: maintenance, health checks and large reads.
//! It also tests the help texts.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;
use tenure_harness::{Launch, Server};
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RequestOp, StatusRequest, TxnRequest};

use crate::fixture::running::until;
use crate::fixture::{Client, Cluster, TIMEOUT, bytes, free_ports, run_err, run_ok, tenure};

fn json_of(args: &[&str]) -> Value {
    serde_json::from_str(&run_ok(args)).unwrap()
}

#[test]
fn maintenance_subcommands_work_on_three_members() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 3, free_ports(3));
    let endpoint = cluster.endpoint(1);
    // Runs `tenure` with general flags before the subcommand.
    let run = |args: &[&str]| run_ok(&[&["--endpoints", &endpoint][..], args].concat());

    let written = run(&["put", "a", "1"]);
    run(&["put", "a", "2"]);
    let revision = written.trim().rsplit(' ').next().unwrap();
    let newest = (revision.parse::<i64>().unwrap() + 1).to_string();
    assert_eq!(run(&["get", "a", "--rev", revision]), "1\n");
    run(&["compact", &newest, "--physical"]);
    let explanation = format!("has been compacted (the oldest available revision is {newest})");
    for command in [&["get", "a", "--rev"][..], &["get", "a", "--prefix", "--rev"], &["watch", "a", "--from"]]
    {
        let (code, stderr) = run_err(&[command, &[revision, "--endpoints", &endpoint]].concat());
        assert!(code == 1 && stderr.contains(&explanation), "{command:?}: {stderr}");
    }
    let (code, stderr) = run_err(&["compact", revision, "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("already compacted"), "{stderr}");
    for command in [&["compact"][..], &["get", "a", "--rev"]] {
        let (code, stderr) = run_err(&[command, &["999999", "--endpoints", &endpoint]].concat());
        assert!(code == 1 && stderr.contains("shows the current revision"), "{command:?}: {stderr}");
    }

    assert_eq!(run(&["defrag", "--cluster"]).lines().count(), 3);
    assert_eq!(run(&["-o", "json", "alarm", "list"]), "[]\n");
    assert_eq!(run(&["alarm", "disarm"]), "no alarms are active\n");

    let statuses = json_of(&["endpoint", "status", "--cluster", "-o", "json", "--endpoints", &endpoint]);
    let statuses = statuses.as_array().unwrap();
    assert_eq!(statuses.len(), 3);
    let follower = statuses.iter().find(|member| member["role"] == "follower").unwrap();
    run(&["move-leader", follower["member"].as_str().unwrap()]);
    let leads = |id: &Value| {
        let statuses = json_of(&["endpoint", "status", "--cluster", "-o", "json", "--endpoints", &endpoint]);
        statuses
            .as_array()
            .unwrap()
            .iter()
            .any(|member| &member["member"] == id && member["role"] == "leader")
    };
    let deadline = Instant::now() + TIMEOUT;
    while !leads(&follower["member"]) {
        assert!(Instant::now() < deadline, "the leadership was not transferred");
    }

    let (code, stderr) = run_err(&["move-leader", "m9", "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("tenure member ls"), "{stderr}");
    cluster.stop();
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn endpoint_health_sets_the_exit_code() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let health = json_of(&["endpoint", "health", "--cluster", "-o", "json", "--endpoints", &endpoint]);
    assert_eq!((&health[0]["health"], &health[0]["error"]), (&Value::Bool(true), &Value::Null));

    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let output = tenure(&["endpoint", "health", "--endpoints", &format!("{endpoint},{unreachable}")]);
    assert_eq!(output.status.code(), Some(3));
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(table.contains("yes") && table.contains("no "), "{table}");

    // Endpoints of different clusters cause only a warning.
    let other = Server::start();
    let mixed = format!("{endpoint},{}", other.endpoint());
    for subcommand in ["health", "status"] {
        let output = tenure(&["endpoint", subcommand, "--endpoints", &mixed]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success() && stderr.matches(" in cluster ").count() == 2, "{stderr}");
    }

    let mut client = Client::connect(&endpoint);
    let status = client.maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    let member_id = status.header.unwrap().member_id;
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Corrupt.into();
    client.maintenance.alarm(AlarmRequest { action, member_id, alarm }).await.unwrap();
    let (code, stderr) = run_err(&["endpoint", "health", "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("not healthy"), "{code}: {stderr}");
    assert!(run_ok(&["alarm", "list", "--endpoints", &endpoint]).contains("CORRUPT"));
    assert!(run_ok(&["alarm", "disarm", "--endpoints", &endpoint]).starts_with("disarmed CORRUPT"));
    run_ok(&["endpoint", "health", "--endpoints", &endpoint]);
    cluster.stop();
}

/// A TCP forwarder to a member. It counts the bytes from the member, and its connections can be
/// cut.
struct Proxy {
    address: String,
    open: Arc<Mutex<Option<Vec<TcpStream>>>>,
    received: Arc<AtomicUsize>,
}

impl Proxy {
    fn start(member: String) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let open = Arc::new(Mutex::new(Some(Vec::new())));
        let received = Arc::new(AtomicUsize::new(0));
        let streams = open.clone();
        let count = received.clone();

        std::thread::spawn(move || {
            while let Ok((downstream, _)) = listener.accept() {
                let upstream = TcpStream::connect(&member).unwrap();
                let mut open = streams.lock().unwrap();
                // After the cut, new connections are closed immediately.
                let Some(streams) = &mut *open else { continue };
                streams.extend([downstream.try_clone().unwrap(), upstream.try_clone().unwrap()]);
                let count = count.clone();
                let idle = Arc::new(AtomicUsize::new(0));
                spawn_copy(downstream.try_clone().unwrap(), upstream.try_clone().unwrap(), idle);
                spawn_copy(upstream, downstream, count);
            }
        });
        Proxy { address, open, received }
    }

    fn cut(&self) {
        for stream in self.open.lock().unwrap().take().unwrap() {
            // The stream may be closed already.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn spawn_copy(mut from: TcpStream, mut to: TcpStream, count: Arc<AtomicUsize>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            count.fetch_add(read, Ordering::Relaxed);
            if to.write_all(&buffer[..read]).is_err() {
                return;
            }
        }
    });
}

/// Number of keys, each with a value of 1 KiB. Together they are far larger than a pipe's buffer.
const KEYS: usize = 3_000;

async fn fill(client: &mut Client) {
    let value = "v".repeat(1 << 10);
    let put = |number: usize| {
        let put = PutRequest {
            key: bytes(&format!("k/{number:05}")),
            value: bytes(&value),
            ..PutRequest::default()
        };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };

    for first in (0..KEYS).step_by(100) {
        let success = (first..first + 100).map(put).collect();
        client.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn paged_get_is_consistent_across_failover() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let mut client = Client::connect(&cluster.endpoint(0));
    fill(&mut client).await;
    let proxies = [Proxy::start(cluster.endpoint(0)), Proxy::start(cluster.endpoint(0))];
    let endpoints = format!("{},{}", proxies[0].address, proxies[1].address);

    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["get", "k/", "--prefix", "-o", "json", "--endpoints", &endpoints]).stdin(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let mut printed = vec![0; 1];
    stdout.read_exact(&mut printed).unwrap();

    // It has printed the first part and is blocked until the pipe is read. Changes made in the
    // meantime must not be visible.
    let received = || proxies.iter().map(|proxy| proxy.received.load(Ordering::Relaxed)).sum::<usize>();
    std::thread::sleep(Duration::from_millis(300));
    assert!(received() < KEYS << 9, "{} bytes came at once", received());
    client.delete("k/02999").await;
    client.put("k/02000", "new", 0).await;
    proxies.iter().find(|proxy| proxy.received.load(Ordering::Relaxed) > 0).unwrap().cut();
    stdout.read_to_end(&mut printed).unwrap();
    assert!(child.wait().unwrap().success());

    let pairs: Value = serde_json::from_slice(&printed).unwrap();
    let pairs = pairs.as_array().unwrap();
    assert_eq!(pairs.len(), KEYS);
    for (number, pair) in pairs.iter().enumerate() {
        assert_eq!(pair["key"], format!("k/{number:05}"));
        assert_eq!(pair["value"].as_str().unwrap().len(), 1 << 10);
    }

    let endpoint = cluster.endpoint(0);
    let limited = run_ok(&["get", "k/", "--prefix", "--limit", "700", "--endpoints", &endpoint]);
    assert_eq!(limited.lines().count(), 701);
    cluster.stop();
}

#[test]
fn help_text_has_no_premature_line_breaks() {
    let subcommands = ["lock", "elect", "register", "txn", "get", "transfer", "break", "project", "watch"];
    for args in subcommands
        .iter()
        .map(|subcommand| vec![*subcommand, "--help"])
        .chain([vec!["snapshot", "save", "--help"]])
    {
        let help = run_ok(&args);
        let lines: Vec<&str> = help.lines().collect();
        for pair in lines.windows(2) {
            let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ') && !line.ends_with(':');
            let next = pair[1].split(' ').next().unwrap();
            let fits = pair[0].chars().count() + 1 + next.chars().count() <= 100;
            assert!(
                !(is_prose(pair[0]) && is_prose(pair[1]) && fits),
                "{args:?} breaks a line early: {pair:#?}"
            );
        }
    }
}

#[test]
fn zero_ttl_is_rejected() {
    for args in [&["lock", "x"][..], &["elect", "x"], &["register", "x", "--port", "1"]] {
        let (code, stderr) = run_err(&[args, &["--ttl", "0", "--", "true"]].concat());
        assert!(code == 2 && stderr.contains("at least 1s"), "{stderr}");
    }
}

#[test]
fn common_usage_errors_print_a_hint() {
    for (args, tip) in [
        (&["lock", "x", "./run.sh", "-v"][..], "tenure lock NAME -- COMMAND [ARGUMENT]..."),
        (&["snapshot", "restore", "x", "--endpoints", "a"], "omit --endpoints"),
        (&["kv", "get", "x"], "`tenure get`"),
        (&["lease", "keep-alive", "1"], "tenure lease renew"),
        (&["unlock", "x"], "tenure break"),
        (&["status"], "tenure endpoint status"),
        (&["get", "x", "-w", "json"], "-o json"),
    ] {
        let (code, stderr) = run_err(args);
        assert!(code == 2 && stderr.contains(tip), "{args:?}: {stderr}");
    }

    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    let output = command.args(["put", "x"]).env("TENURE_ENDPOINTS", "127.0.0.1:1").output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("Usage: tenure put [OPTIONS] <KEY> <VALUE>"), "{stderr}");
}

#[test]
fn bash_completion_works_after_global_flags() {
    let script = r#"
        source <("$0" completion bash)
        COMP_WORDS=(tenure --endpoints x get --pre) COMP_CWORD=4
        _tenure tenure --pre x
        echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", script, env!("CARGO_BIN_EXE_tenure")]).output().unwrap();
    assert_eq!(output.stdout, b"--prefix\n", "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn policy_changes_only_the_given_settings() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let policy = |args: &[&str]| -> serde_json::Value {
        let printed = run_ok(&[&["policy"], args, &["-o", "json", "--endpoints", &endpoint]].concat());
        serde_json::from_str(&printed).unwrap()
    };

    assert_eq!(policy(&["lock", "licences"])["capacity"], 0);
    policy(&["lock", "licences", "--capacity", "20"]);
    let lock = policy(&["lock", "licences", "--delay", "1m"]);
    assert_eq!((&lock["capacity"], &lock["delaySeconds"]), (&20.into(), &60.into()));

    policy(&["election", "db", "--settle", "5s", "--preemption", "graceful", "--required-label", "zone=eu"]);
    let election = policy(&["election", "db", "--no-required-labels"]);
    assert_eq!((&election["settleSeconds"], &election["preemption"]), (&5.into(), &"graceful".into()));
    assert_eq!(election["requiredLabels"], "");

    policy(&["service", "web", "--min-available", "2"]);
    assert_eq!(
        run_ok(&["project", "web", "--grpc", "services/web", "--endpoints", &endpoint]).trim(),
        "grpc  etcd:///services/web"
    );
    let service = policy(&["service", "web", "--down", "3"]);
    assert_eq!((&service["minAvailable"], &service["down"]), (&2.into(), &3.into()));
    assert!(
        run_ok(&["project", "web", "--endpoints", &endpoint]).contains("etcd:///services/web"),
        "the projection must be kept"
    );

    let (code, stderr) = run_err(&["policy", "election", "db", "--settle", "2h", "--endpoints", &endpoint]);
    assert!(code == 1 && stderr.contains("settle"), "{code}: {stderr}");
}

#[test]
fn show_includes_the_latest_remote_check() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    run_ok(&["policy", "service", "db", "--check", "tcp", "--endpoints", &endpoint]);
    run_ok(&[
        "register",
        "db",
        "--host",
        "127.0.0.1",
        "--port",
        "5432",
        "--remote",
        "--endpoints",
        &endpoint,
    ]);

    let deadline = Instant::now() + TIMEOUT;
    let check = loop {
        let shown = json_of(&["show", "db", "-o", "json", "--endpoints", &endpoint]);
        match &shown["service"]["instances"][0]["check"] {
            Value::Null => assert!(Instant::now() < deadline, "{shown}"),
            check => break check.clone(),
        }
    };

    let reason = "health checks of 127.0.0.1 are not allowed; see --check-networks";
    assert_eq!((&check["health"], &check["reason"]), (&"critical".into(), &reason.into()), "{check}");
    let table = run_ok(&["show", "db", "--endpoints", &endpoint]);
    assert!(table.contains("LATEST-CHECK") && table.contains(&format!("critical: {reason}, ")), "{table}");
    cluster.stop();
}

#[test]
fn peer_port_as_endpoint_prints_a_hint() {
    let server = Server::start();
    for subcommand in ["get", "show"] {
        let (code, stderr) = run_err(&[subcommand, "x", "--endpoints", &server.launch.peer_url()]);
        assert!(code == 1 && stderr.contains("may be a peer port"), "{subcommand}: {code}: {stderr}");
    }
}

#[test]
fn liveness_needs_neither_a_quorum_nor_a_login() {
    let home = tempfile::tempdir().unwrap();
    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    let socket = home.path().join("health");
    launch.initial_cluster =
        Some(format!("default={},absent=http://127.0.0.1:{}", launch.peer_url(), free_ports(1)));
    launch.extra_flags = vec![format!("--health-socket={}", socket.display())];
    let mut server = Server::prepared(launch, home);
    server.spawn();

    let endpoints = format!("{},unix://{}", server.endpoint(), socket.display());
    let live = || tenure(&["endpoint", "health", "--live", "--user", "nobody", "--endpoints", &endpoints]);
    until("the member is alive", || live().status.success());
    // In its first seconds, a member holds calls back in case its start is about to end.
    until("the member is reported as unhealthy", || {
        run_err(&["endpoint", "health", "--endpoints", &server.endpoint()]).0 == 1
    });

    // A second member starts although the socket is taken, and its peer port does not pass for a live one.
    let other = Server::start_with(&[&server.launch.extra_flags[0]]);
    assert_eq!(run_err(&["endpoint", "health", "--live", "--endpoints", &other.launch.peer_url()]).0, 1);

    server.stop();
    assert_eq!(live().status.code(), Some(3));
}
