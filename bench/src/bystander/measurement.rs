//! Runs one job on one cluster, and observes the bystanders, the members' memory and the Raft term.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use rustix::process::Signal;
use tenure_proto::etcdserverpb::PutRequest;
use tokio::time::{sleep, timeout};

use super::driver::{Driver, Settings, grant};
use super::job::Job;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::grpc::Connection;
use crate::outcome::{MIB, Metric};
use crate::paths::PUT;
use crate::probe::{self, Probes};
use crate::process::anonymous_bytes;
use crate::status;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between a bystander's renewals, and between its puts.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Measurement {
    pub(super) metrics: Vec<Metric>,
    /// Reasons for a non-zero exit code.
    pub(super) problems: Vec<String>,
    /// All members still respond, and none was killed.
    pub(super) is_cluster_usable: bool,
}

/// Runs and measures one job. Loads the job's data first, unless `is_loaded` is set.
pub(super) async fn measure(
    job: Job,
    cluster: &Cluster,
    is_loaded: bool,
    settings: &Settings,
) -> Measurement {
    let mut measurement = Measurement::default();
    match measurement.run(job, cluster, is_loaded, settings).await {
        Ok(()) => measurement.is_cluster_usable = true,
        Err(failure) => measurement.problems.push(failure.message),
    }
    measurement
}

impl Measurement {
    /// Loads the data if necessary, runs the job next to the bystanders, and records the results.
    /// An error means that the cluster cannot be reused.
    async fn run(
        &mut self,
        job: Job,
        cluster: &Cluster,
        is_loaded: bool,
        settings: &Settings,
    ) -> Result<(), Failure> {
        let driver = Driver::new(cluster.endpoints(), settings).await?;
        if !is_loaded {
            let prepared = Watchdog::new(cluster, settings)?.supervise(job.prepare(&driver)).await;
            if let Err(failure) = prepared.flatten() {
                return Err(Failure::setup(format!("cannot load the data: {}", failure.message)));
            }
            sleep(settings.settle).await;
        }

        let first_term = highest_term(cluster).await?;
        let mut watchdog = Watchdog::new(cluster, settings)?;
        let is_lease_lost = Arc::new(AtomicBool::new(false));
        let bystanders = watchdog.supervise(start_bystanders(cluster, settings, &is_lease_lost)).await??;
        let observed_job = async {
            let started = Instant::now();
            let result = job.run(&driver).await;
            self.add_job(result, started.elapsed(), driver.received_bytes());

            // Servers may do a part of the work after they have responded.
            sleep(settings.settle).await;
            // A last renewal detects an expired lease.
            bystanders.wait_until_serving(None, settings.time_limit).await
        };
        let supervised = watchdog.supervise(observed_job).await;

        // The observations are reported even if the watchdog cancelled the job.
        self.add_observations(&bystanders, is_lease_lost.load(Ordering::Relaxed));
        drop(bystanders);
        self.metrics.extend(watchdog.metrics());
        supervised??;

        let elections = highest_term(cluster).await?.saturating_sub(first_term);
        self.metrics.push(Metric::lower("elections", "", elections as f64));
        if elections > 0 {
            self.problems.push(format!("the Raft term rose by {elections}"));
        }
        Ok(())
    }

    /// Records the job's duration and response size, or its failure as a problem.
    fn add_job(&mut self, result: Result<(), Failure>, elapsed: Duration, received_bytes: u64) {
        if let Err(failure) = result {
            self.problems.push(format!("the job failed after {elapsed:.1?}: {failure}"));
            return;
        }

        self.metrics.push(Metric::lower("job time", "ms", elapsed.as_secs_f64() * 1e3));
        if received_bytes > 0 {
            self.metrics.push(Metric::neutral("received", "MiB", received_bytes as f64 / MIB));
        }
    }

    /// Records the bystanders' metrics, and a lost lease as a problem.
    fn add_observations(&mut self, bystanders: &Probes, is_lease_lost: bool) {
        let longest_ms = |kind| bystanders.stats().longest_wait(kind, Instant::now()).as_secs_f64() * 1e3;
        self.metrics.extend([
            Metric::lower("longest renewal", "ms", longest_ms("renewal")),
            Metric::lower("longest put", "ms", longest_ms("put")),
            Metric::lower("lease lost", "", f64::from(is_lease_lost)),
        ]);
        if is_lease_lost {
            self.problems.push("a bystander lost its lease".to_owned());
        }
    }
}

/// Starts one bystander per member, which renews its own lease and writes a key.
async fn start_bystanders(
    cluster: &Cluster,
    settings: &Settings,
    is_lease_lost: &Arc<AtomicBool>,
) -> Result<Probes, Failure> {
    let probes = Probes::new(cluster.endpoints(), PROBE_INTERVAL)?;
    for (member, endpoint) in cluster.endpoints().iter().enumerate() {
        let lease = grant(&Connection::open(endpoint).await?, 0, settings.ttl).await?;
        let is_lease_lost = is_lease_lost.clone();
        probes.start("renewal", member, move |connection| {
            let is_lease_lost = is_lease_lost.clone();
            async move { Ok(is_lease_lost.fetch_or(!probe::renew(&connection, lease).await?, Ordering::Relaxed)) }
        });

        probes.start("put", member, |connection: Connection| async move {
            let put = PutRequest { key: "bystander".into(), value: "x".into(), ..Default::default() };
            connection.method(PUT).call(&put).await
        });
    }

    // The time to connect does not count.
    probes.wait_until_serving(None, settings.time_limit).await?;
    probes.stats().reset(Instant::now());
    Ok(probes)
}

async fn highest_term(cluster: &Cluster) -> Result<u64, Failure> {
    let statuses = try_join_all(cluster.endpoints().iter().map(status::fetch)).await?;
    Ok(statuses.iter().map(|status| status.raft_term).max().unwrap_or_default())
}

/// Samples the members' memory, and enforces the limits for memory and time.
struct Watchdog<'a> {
    cluster: &'a Cluster,
    settings: &'a Settings,
    /// Memory of each member when the watchdog was created.
    initial_bytes: Vec<u64>,
    peak_bytes: u64,
    added_bytes: u64,
}

impl<'a> Watchdog<'a> {
    fn new(cluster: &'a Cluster, settings: &'a Settings) -> Result<Self, Failure> {
        let initial_bytes =
            cluster.process_ids().into_iter().map(anonymous_bytes).collect::<Result<_, _>>()?;
        Ok(Self { cluster, settings, initial_bytes, peak_bytes: 0, added_bytes: 0 })
    }

    /// Runs `work` while sampling the members' memory. Cancels it and fails if a limit is exceeded
    /// or a member exits.
    async fn supervise<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Failure> {
        let limit = self.settings.time_limit;
        let started = Instant::now();
        let mut work = std::pin::pin!(work);

        while started.elapsed() < limit {
            self.sample()?;
            if let Ok(output) = timeout(SAMPLE_INTERVAL, &mut work).await {
                return Ok(output);
            }
        }
        Err(Failure::timed_out(format!("timed out after {limit:?}; raise --time-limit")))
    }

    /// Updates the memory peaks. If a member exceeds `--memory-cap`, kills it and fails.
    fn sample(&mut self) -> Result<(), Failure> {
        for (member, pid) in self.cluster.process_ids().into_iter().enumerate() {
            let bytes = anonymous_bytes(pid)?;
            self.peak_bytes = self.peak_bytes.max(bytes);
            self.added_bytes = self.added_bytes.max(bytes.saturating_sub(self.initial_bytes[member]));

            let cap = self.settings.memory_cap;
            if bytes > cap {
                self.cluster.signal(member, Signal::KILL);
                return Err(Failure::setup(format!(
                    "killed member {member} for using {bytes} bytes; --memory-cap is {cap}"
                )));
            }
        }
        Ok(())
    }

    fn metrics(&self) -> [Metric; 2] {
        [
            Metric::lower("added memory", "MiB", self.added_bytes as f64 / MIB),
            Metric::lower("peak memory", "MiB", self.peak_bytes as f64 / MIB),
        ]
    }
}
