//! Tests the command `bystander` against `tenured`, and against a faulty mock server.

use serde_json::Value;
use tenure_harness::Launch;

use crate::{SERVE_UNSTABLE, bench, parse_output, server_command, values};

/// Small jobs, and a TTL that outlasts any pause of a busy machine.
const FLAGS: &str = "--keys 650 --settle 0s --ttl 600 --json";

async fn run(flags: &str, servers: &[&str]) -> (i32, Value, String) {
    let mut command = bench(&format!("bystander {FLAGS} {flags}"), "");
    for (flag, server) in ["--a", "--b"].into_iter().zip(servers) {
        command.args([flag, server]);
    }
    parse_output(command.output().await.unwrap())
}

fn tenured() -> String {
    format!("'{}'", Launch::program_under_test().display())
}

#[tokio::test]
async fn every_job_completes_and_is_measured() {
    let (code, report, stderr) = run("", &[&tenured()]).await;
    assert_eq!(code, 0, "{stderr}");

    let rows = report["rows"].as_array().unwrap();
    for metric in ["job time", "longest renewal", "longest put", "peak memory"] {
        let measured = rows.iter().filter(|row| row["metric"] == metric && row["a"][0].as_f64() > Some(0.0));
        assert_eq!(measured.count(), 3, "{metric}: {stderr}");
    }
}

#[tokio::test]
async fn compared_servers_alternate_and_ratio_is_reported() {
    let server = server_command();
    let flags = "--jobs large-values --rounds 2";
    let (code, report, stderr) = run(flags, &[&server, &server]).await;
    assert_eq!(code, 0, "{stderr}");

    let order = stderr.lines().filter_map(|line| line.split_once(": job time")?.0.chars().last());
    assert_eq!(order.collect::<Vec<_>>(), ['A', 'B', 'B', 'A']);
    assert!(report["rows"][0]["ratio"].as_f64() > Some(0.0), "{report}");
    assert_eq!(values(&report, "lease lost"), [0.0, 0.0]);
}

#[tokio::test]
async fn run_fails_on_lost_lease() {
    let server = format!("env {SERVE_UNSTABLE}=1 {}", server_command());
    let (code, report, stderr) = run("--jobs large-values", &[&server]).await;

    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("lost its lease"), "{stderr}");
    assert_eq!(values(&report, "lease lost"), [1.0]);
}

#[tokio::test]
async fn rejected_job_fails_without_reporting_a_duration() {
    let server = format!("{} --max-request-bytes 100000", tenured());
    let (code, report, stderr) = run("--jobs large-values", &[&server]).await;

    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("large-values on tenured: ") && stderr.contains("ResourceExhausted"), "{stderr}");
    assert_eq!(report["rows"], serde_json::json!([]));
}

#[tokio::test]
async fn unoptimised_server_causes_one_warning() {
    for (line, warnings) in [("unoptimised build", 1), ("ready", 0)] {
        let server = format!(r#"sh -c 'echo {line}; exec "$@"' sh {}"#, server_command());
        let (code, _, stderr) = run("--jobs large-values --rounds 2", &[&server]).await;
        assert_eq!((code, stderr.matches("is an unoptimised build").count()), (0, warnings), "{stderr}");
    }
}
