//! Runs the benchmark against a small server in this process. Its results must match the requests
//! that the server counted, and errors of the server must be reported and lead to the right exit
//! code.
#![allow(clippy::unwrap_used)]

mod age;
mod bystander;
mod server;

use std::process::{Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use server::{Faults, Server};
use tokio::net::{TcpListener, TcpSocket};
use tokio::process::Command;

const SERVE_UNSTABLE: &str = "TENURE_BENCH_TEST_SERVE_UNSTABLE";

fn bench(arguments: &str, address: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure-bench"));
    command.args(arguments.split_whitespace());
    if !address.is_empty() {
        command.args(["--json", "--quiet", "--endpoints", address]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Returns the exit code, the printed JSON object, and the text on standard error.
fn parse_output(output: Output) -> (i32, Value, String) {
    let stderr = String::from_utf8(output.stderr).unwrap();
    (output.status.code().unwrap(), serde_json::from_slice(&output.stdout).unwrap_or_default(), stderr)
}

async fn run(arguments: &str, faults: Faults) -> (Server, i32, Value, String) {
    let (server, address) = Server::start(faults).await;
    let (code, report, stderr) = parse_output(bench(arguments, &address).output().await.unwrap());
    (server, code, report, stderr)
}

#[tokio::test]
async fn puts_are_counted_and_timed() {
    let (server, code, report, stderr) =
        run("put --total 500 --clients 20 --connections 3", Faults::default()).await;

    assert_eq!((code, server.state().puts), (0, 500), "{stderr}");
    assert_eq!(report["operations"], 500);
    assert_eq!(report["latency_us"]["count"], 500);
    assert_eq!(report["kinds"]["put"]["count"], 500);

    let p50 = &report["latency_us"]["p50"];
    let max = &report["latency_us"]["max"];
    assert!(p50.as_f64() > Some(0.0) && max.as_f64() >= p50.as_f64());
    assert!(report["throughput_per_s"].as_f64() > Some(0.0));
    assert_eq!(report["errors"], serde_json::json!({}));
}

#[tokio::test]
async fn refused_requests_are_counted_by_code_and_fail_the_run() {
    let faults = Faults { refuse_put_every: Some(10), ..Default::default() };
    let (server, code, report, stderr) = run("put --total 500 --clients 20", faults).await;
    assert_eq!((code, server.state().puts), (1, 500));
    assert_eq!((&report["operations"], &report["errors"]["Unavailable"]), (&450.into(), &50.into()));
    assert_eq!(report["first_errors"]["Unavailable"], "injected failure");
    assert!(
        stderr.contains("50 errors (10.000 % of requests), mostly Unavailable: injected failure"),
        "{stderr}"
    );
}

#[tokio::test]
async fn range_fails_if_keys_are_missing() {
    let (server, code, report, stderr) =
        run("range --total 100 --keys 250 --span 10", Faults::default()).await;
    assert_eq!((code, &report["operations"]), (0, &100.into()), "{stderr}");
    assert_eq!((&report["workload"], server.state().key_count()), (&"range-10".into(), 250));

    let forgetful = Faults { forget_keys: true, ..Default::default() };
    let (_, code, report, _) = run("range --total 100 --keys 300", forgetful).await;
    assert_eq!((code, &report["errors"]["WrongAnswer"]), (1, &100.into()));
}

#[tokio::test]
async fn compare_and_swap_recovers_from_a_stale_revision() {
    let (server, address) = Server::start(Faults::default()).await;

    // The second run finds the key of the first one.
    for (swapped, version) in [(100, 100), (99, 199)] {
        let output = bench("txn --total 100 --clients 1", &address).output().await.unwrap();
        let (code, report, stderr) = parse_output(output);
        assert_eq!((code, &report["kinds"]["swapped"]["count"]), (0, &swapped.into()), "{stderr}");
        assert_eq!(server.state().version_of_only_key(), version);
    }
}

#[tokio::test]
async fn lease_counts_match_the_server() {
    let (server, code, report, stderr) = run("lease --total 100 --clients 5", Faults::default()).await;
    assert_eq!(code, 0, "{stderr}");
    let counts = ["grant", "revoke"].map(|kind| report["kinds"][kind]["count"].as_i64().unwrap());
    assert_eq!(counts, server.state().leases());
    assert_eq!(report["operations"], 100);
}

#[tokio::test]
async fn keepalive_counts_renewals_and_fails_on_lost_leases() {
    let renew = "keepalive --total 1000 --connections 3 --window 8";
    let (server, code, report, stderr) = run(renew, Faults::default()).await;
    assert_eq!((code, &report["operations"], server.state().renewals), (0, &1000.into(), 1000), "{stderr}");
    assert_eq!(server.state().leases(), [1000, 1000]);

    let (_, code, report, _) = run(renew, Faults { forget_leases: true, ..Default::default() }).await;
    assert_eq!((code, &report["errors"]["WrongAnswer"]), (1, &1000.into()));
}

#[tokio::test]
async fn every_event_reaches_every_watcher_or_the_run_fails() {
    let watch = "watch --total 50 --clients 2 --watchers 12 --streams 5";
    let (server, code, report, stderr) = run(watch, Faults::default()).await;
    assert_eq!((code, &report["operations"], server.state().events), (0, &600.into(), 600), "{stderr}");
    assert_eq!(report["latency_us"]["count"], 600);
    assert_eq!(report["kinds"]["put"]["count"], 50);

    let lossy = Faults { lose_event_every: Some(100), ..Default::default() };
    let (_, code, report, stderr) =
        run("watch --total 50 --clients 2 --watchers 12 --silence 200ms", lossy).await;
    assert_eq!((code, &report["violations"][0]), (1, &"6 events of 50 puts were lost".into()), "{stderr}");
}

#[tokio::test]
async fn interrupt_prints_partial_results() {
    let (server, address) = Server::start(Faults::default()).await;
    let child = bench("put --duration 1h --clients 4", &address).spawn().unwrap();
    while server.state().puts < 100 {
        tokio::task::yield_now().await;
    }

    let pid = i32::try_from(child.id().unwrap()).unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::INT).unwrap();
    let (code, report, stderr) = parse_output(child.wait_with_output().await.unwrap());

    assert_eq!((code, report["operations"].as_u64()), (0, Some(server.state().puts)), "{stderr}");
}

#[tokio::test]
async fn connection_error_names_the_endpoint() {
    // The held port has no listener, and no other process gets it.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();

    let (code, report, stderr) = parse_output(bench("put", &address).output().await.unwrap());
    assert_eq!((code, report), (2, Value::Null));
    assert!(stderr.contains(&format!("connect to {address}")), "{stderr}");
}

/// Returns the value of one of the flags that the benchmark gives to a server.
fn server_flag(name: &str) -> Option<String> {
    std::env::args().find_map(|argument| Some(argument.strip_prefix(name)?.to_owned()))
}

/// Serves as one side of a comparison until the process is killed.
async fn serve(address: &str) {
    let listener = TcpListener::bind(address).await.unwrap();
    let server = Server::default();
    server.state().member = server_flag("--name=m").map_or(0, |number| number.parse().unwrap());
    if std::env::var_os(SERVE_UNSTABLE).is_some() {
        server.state().faults = Faults { forget_leases: true, ..Faults::default() };
    }
    server.serve(listener).await;
}

fn server_command() -> String {
    let program = std::env::current_exe().unwrap();
    let test = "compare_measures_both_sides_in_every_round";
    // After `--`, the server's flags are taken for further names of tests.
    format!("'{}' --exact {test} --include-ignored --", program.display())
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn compare_measures_both_sides_in_every_round() {
    // The servers are child processes that run this test again.
    if let Some(address) = server_flag("--listen-client-urls=http://") {
        return serve(&address).await;
    }

    let mut compare =
        bench("compare --workloads put,watch --clients 4 --rounds 2 --duration 2s --warmup 10ms", "");
    let command = server_command();
    compare.args(["--a", &command, "--b", &command, "--json", "--quiet"]);
    let (code, report, stderr) = parse_output(compare.output().await.unwrap());

    assert_eq!(code, 0, "{stderr}");
    for workload in ["put", "watch"] {
        for metric in ["throughput", "p50", "p99", "server CPU", "peak RSS"] {
            let rows = report["rows"].as_array().unwrap();
            let row = rows.iter().find(|row| row["workload"] == workload && row["metric"] == metric).unwrap();
            let rounds = (row["a"].as_array().map(Vec::len), row["b"].as_array().map(Vec::len));
            assert_eq!(rounds, (Some(2), Some(2)), "{workload} {metric}");
        }
    }
}

/// Returns side A's values of one metric.
fn values(report: &Value, metric: &str) -> Vec<f64> {
    let rows = report["rows"].as_array().unwrap();
    let row = rows.iter().find(|row| row["metric"] == metric).unwrap();
    row["a"].as_array().unwrap().iter().map(|value| value.as_f64().unwrap()).collect()
}

/// Runs the benchmark against three independent servers. If the first one is killed, the others are
/// hardly interrupted, and no server is ever behind.
async fn run_on_three_members(arguments: &str) -> (i32, Value, String) {
    // Members are killed and restarted on the same ports, which another cluster could take in
    // between. So only one of these tests runs at a time.
    static SERIAL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = SERIAL.lock().await;
    let mut compare = bench(arguments, "");
    compare.args(["--a", &server_command(), "--rounds", "1", "--members", "3", "--json", "--quiet"]);
    parse_output(compare.output().await.unwrap())
}

#[tokio::test]
async fn failover_kills_and_restarts_each_leader() {
    let (code, report, stderr) =
        run_on_three_members("compare --workloads failover --failover-rounds 2").await;

    assert_eq!(code, 0, "{stderr}");
    assert_eq!(values(&report, "leaders killed"), [2.0]);
    for metric in ["put outage, median", "get outage, worst"] {
        assert!(values(&report, metric)[0] > 0.0, "{metric}");
    }
    assert!(values(&report, "failed calls")[0] > 0.0, "the killed member's clients were cut off");
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn catch_up_reports_missed_writes_and_rate() {
    let catch_up =
        "compare --workloads catch-up --catch-up-writes 500 --clients 4 --duration 1s --warmup 10ms";
    let (code, report, stderr) = run_on_three_members(catch_up).await;

    assert_eq!(code, 0, "{stderr}");
    assert_eq!(values(&report, "missed writes"), [500.0]);
    assert!(values(&report, "write rate during catch-up")[0] > 0.0);
}

#[tokio::test]
async fn failover_rejects_a_two_member_cluster() {
    let mut compare = bench("compare --workloads failover --rounds 1 --members 2 --quiet", "");
    compare.args(["--a", &server_command()]);
    let (_, _, stderr) = parse_output(compare.output().await.unwrap());
    assert!(stderr.contains("use --members 3"), "{stderr}");
}

#[tokio::test]
async fn startup_failure_includes_the_server_log() {
    let mut compare = bench("compare --workloads put --clients 1 --rounds 1", "");
    compare.args(["--a", "ls /no/such/directory", "--b", "true"]);
    let (code, _, stderr) = parse_output(compare.output().await.unwrap());

    assert_eq!(code, 1);
    assert!(stderr.contains("ls exited") && stderr.contains("its log ends with"), "{stderr}");
}
