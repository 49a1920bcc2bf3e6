//! Runs an aged comparison briefly against `tenured`.

use tenure_harness::Launch;

use crate::{bench, parse_output, values};

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn aged_comparison_exceeds_the_quota_unless_it_compacts() {
    let server = format!(
        "'{}' --quota-backend-bytes 32MiB --compact-when-full=false",
        Launch::program_under_test().display()
    );
    let run = async |history: &str| {
        let mut command = bench(
            "compare --age 40MiB --workloads put --clients 1 --rounds 2 --duration 2s --warmup 0s --json",
            "",
        );
        parse_output(command.args(["--a", &server, "--history", history]).output().await.unwrap())
    };

    let (code, report, stderr) = run("1MiB").await;
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(values(&report, "throughput").len(), 2);

    let (code, _, stderr) = run("1GiB").await;
    assert!(code == 1 && stderr.contains("space exceeded"), "{stderr}");
}
