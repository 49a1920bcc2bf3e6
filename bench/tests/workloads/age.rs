//! Runs the command `age` and an aged comparison briefly against `tenured`.

use tenure_harness::Launch;

use crate::{bench, parse_output, values};

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn every_activity_works_through_restarts_and_a_young_cluster_is_not_level() {
    let server = Launch::program_under_test();
    let mut command = bench(
        "age --duration 30s --write 4MiB --history 1MiB --disturb-every 6s --sample-every 1s --renewal-limit 1m",
        "",
    );
    command.args(["--server", &format!("'{}'", server.display())]);
    let output = command.arg("--cli").arg(server.with_file_name("tenure")).output().await.unwrap();
    let report = String::from_utf8(output.stdout.clone()).unwrap();
    let (code, _, stderr) = parse_output(output);

    // Only successes are checked, because a busy machine causes timeouts.
    let rows = report.lines().skip_while(|line| !line.starts_with("activity")).skip(1);
    let rounds = rows.map_while(|row| row.split_whitespace().nth(1));
    assert_eq!(rounds.filter(|count| *count != "0").count(), 21, "{report}{stderr}");
    assert!(
        report.contains("jobs/nightly is still held") && stderr.contains("restarted in"),
        "{report}{stderr}"
    );

    // At most three restarts cannot show a trend.
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("restart ms: too few samples"), "{stderr}");
}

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
