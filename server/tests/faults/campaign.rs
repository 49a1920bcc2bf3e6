//! Runs one cluster under load through a series of faults. Each fault starts and ends with a
//! healthy cluster. At the end, everything that any client observed is checked.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_harness::history::check::{self, Finding, Guarantee, LeaseHeaders, Verdict};
use tenure_harness::history::grpc::{connect, read_history};
use tenure_harness::history::{Change, FinalHistory, Recorder, Recording};
use tenure_proto::etcdserverpb::HashKvRequest;
use tokio::time::{Instant, timeout};

use crate::cluster::{Cluster, ClusterConfig};
use crate::fault::{Fault, facilities};
use crate::load::Load;
use crate::probe::{leader, wait_until_all_serve};

/// Pause between two faults.
const PAUSE_BETWEEN_FAULTS: Duration = Duration::from_millis(700);
/// Time limit for reading a member's whole history.
const HISTORY_TIMEOUT: Duration = Duration::from_mins(1);

/// Parameters of a campaign.
pub struct Plan {
    pub config: ClusterConfig,
    pub seed: u64,
    pub faults: Vec<Fault>,
    /// Duration of each fault: longer than an election and than the shortest lease. Without faults,
    /// the load runs for this long.
    pub fault_duration: Duration,
}

/// Result of a campaign.
pub struct Report {
    pub verdict: Verdict,
    pub faults_injected: usize,
}

pub async fn run(plan: &Plan) -> Report {
    let mut rng = StdRng::seed_from_u64(plan.seed);
    let mut cluster = Cluster::start(&plan.config, &facilities(&plan.faults));
    let size = cluster.members.len();
    let recorder = Recorder::with_system_clock();
    let mut findings = Vec::new();
    let mut report = Report { verdict: Verdict::default(), faults_injected: 0 };

    if let Err(finding) = wait_until_all_serve(&mut cluster).await {
        cluster.keep_logs(plan.seed);
        report.verdict.findings.push(finding);
        return report;
    }

    let endpoints = Arc::new(cluster.endpoints());
    let mut load = Load::start(&endpoints, &recorder, plan.seed);
    if plan.faults.is_empty() {
        tokio::time::sleep(plan.fault_duration).await;
    }

    for fault in &plan.faults {
        assert!(fault.applies_to(size), "{fault:?} needs more than one member");
        tokio::time::sleep(PAUSE_BETWEEN_FAULTS).await;

        let started = Instant::now();
        let before = recorder.read(|operations| operations.len());
        let leader = leader(&endpoints).await.unwrap_or(0);
        let description = fault.inject(&mut cluster, leader, plan.fault_duration, &mut rng).await;
        let fault_time = started.elapsed();

        let restarted = cluster.restart_stopped();
        let recovery = wait_until_all_serve(&mut cluster).await;
        let recovery_time = started.elapsed() - fault_time;

        report.faults_injected += 1;
        let operations = recorder.read(|operations| operations.len()) - before;
        eprintln!(
            "  {fault:?} on {size}: {description}; {:.1} s, all members served {:.1} s later, {operations} operations{}",
            fault_time.as_secs_f32(),
            recovery_time.as_secs_f32(),
            if restarted > 0 { format!(", {restarted} restarted") } else { String::new() }
        );

        if let Err(finding) = recovery {
            findings.push(Finding { message: format!("after {fault:?}: {}", finding.message), ..finding });
            break;
        }
    }

    load.stop().await;
    report.verdict = check_run(&mut cluster, &endpoints, &recorder, load, findings).await;
    if !report.verdict.findings.is_empty() {
        cluster.keep_logs(plan.seed);
    }
    report
}

/// Waits until the cluster serves and the watchers have caught up, then runs all checks.
async fn check_run(
    cluster: &mut Cluster,
    endpoints: &[String],
    recorder: &Recorder,
    load: Load,
    mut findings: Vec<Finding>,
) -> Verdict {
    let histories = match wait_until_all_serve(cluster).await {
        Ok(revision) => {
            load.wait_for_delivery(revision).await;
            compare_histories(endpoints, revision, recorder, &mut findings).await
        }
        Err(finding) => {
            findings.push(finding);
            Vec::new()
        }
    };
    let watches = load.stop_watchers().await;
    let recording = Recording { operations: recorder.take(), watches };

    let Some(changes) = histories.into_iter().next() else {
        return Verdict { findings, ..Verdict::default() };
    };

    let history = FinalHistory::new(changes);
    findings.extend(check::unfinished(&recording, &history));
    // The server under test may be etcd.
    let mut verdict = check::all(&recording, &history, LeaseHeaders::MayLag);
    findings.append(&mut verdict.findings);

    let unknown = recording.operations.iter().filter(|operation| operation.response().is_none()).count();
    eprintln!(
        "  {} operations, {unknown} of them of unknown outcome or refused ({} of those happened); {} revisions; {}; {} keys too \
         hard for the search; {} findings",
        recording.operations.len(),
        verdict.unknown_applied,
        history.last_revision(),
        verdict.leases,
        verdict.undecided,
        findings.len(),
    );
    Verdict { findings, ..verdict }
}

/// Reads every member's whole history, and reports differences in histories and hashes.
async fn compare_histories(
    endpoints: &[String],
    revision: i64,
    recorder: &Recorder,
    findings: &mut Vec<Finding>,
) -> Vec<Vec<Change>> {
    let mut histories: Vec<Vec<Change>> = Vec::new();
    for (number, endpoint) in endpoints.iter().enumerate() {
        match timeout(HISTORY_TIMEOUT, read_history(endpoint, number, 1, revision, recorder)).await {
            Ok(Some(watch)) => histories.push(watch.changes()),
            _ => findings.push(Finding {
                guarantee: Guarantee::Recovery,
                message: format!(
                    "member {number} did not return its history up to {revision} in {HISTORY_TIMEOUT:?}"
                ),
            }),
        }
    }

    for (first, second) in histories.iter().zip(histories.iter().skip(1)) {
        if let Some((left, right)) = first.iter().zip(second).find(|(left, right)| left != right) {
            let message = format!("two members report different histories: {left:?} and {right:?}");
            findings.push(Finding { guarantee: Guarantee::Agreement, message });
        } else if first.len() != second.len() {
            let message = format!("two members report {} and {} changes", first.len(), second.len());
            findings.push(Finding { guarantee: Guarantee::Agreement, message });
        }
    }

    let mut hashes = Vec::new();
    for endpoint in endpoints {
        hashes.push(hash(endpoint, revision).await);
    }
    if hashes.iter().any(|hash| hash.is_none() || *hash != hashes[0]) {
        let message = format!("the members' hashes at {revision} are {hashes:?}");
        findings.push(Finding { guarantee: Guarantee::Agreement, message });
    }
    histories
}

async fn hash(endpoint: &str, revision: i64) -> Option<u32> {
    let mut client = MaintenanceClient::new(connect(endpoint).await?);
    let result = timeout(HISTORY_TIMEOUT, client.hash_kv(HashKvRequest { revision })).await;
    Some(result.ok()?.ok()?.into_inner().hash)
}
