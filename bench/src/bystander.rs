//! The command `bystander`, which measures how one heavy job affects the other clients of a cluster.
//!
//! As in `compare`, each job runs on A and B directly after each other, with B first in every second
//! round. A cluster is stopped as soon as its job is done, unless read-only jobs share it.

mod driver;
mod job;
mod measurement;
mod reads;
mod writes;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use self::driver::Settings;
use self::job::Job;
use self::measurement::{Measurement, measure};
use crate::cluster::{Cluster, ClusterOptions, warn_if_tmpfs};
use crate::command::Template;
use crate::comparison::Comparison;
use crate::failure::Failure;
use crate::report::{print_stderr, summary};
use crate::sides::{FormatFlags, SideFlags};
use crate::stop::Stop;

const READY_TIMEOUT: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "\
A command without placeholders gets etcd's flags for its name, data directory and URLs.
See `tenure-bench compare --help` for the placeholders.

Examples:
  tenure-bench bystander --a etcd --b tenured --members 3 --share
  tenure-bench bystander --a 'tenured --quota-backend-bytes 8000000000' --keys 3000000 --jobs list,pages";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Bystander {
    #[command(flatten)]
    sides: SideFlags,

    /// Jobs to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    jobs: Vec<Job>,

    /// Number of members in each cluster
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    members: u8,

    /// Number of times to run all jobs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,

    /// Run consecutive read-only jobs on the same cluster; faster, but understates added memory
    #[arg(long)]
    share: bool,

    #[command(flatten)]
    settings: Settings,

    /// Directory for the data [default: the system's temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,

    /// Do not print progress on standard error
    #[arg(long)]
    quiet: bool,

    #[command(flatten)]
    pub(crate) output: FormatFlags,
}

/// One of the compared servers.
struct Side {
    template: Template,
    /// Loaded cluster that the previous job has left unchanged.
    shared: Option<Cluster>,
}

impl Bystander {
    /// Runs all jobs, ending early if `stop` is set. Returns the results so far, and an error
    /// message if the command should exit with a non-zero code.
    pub(crate) async fn run(&self, stop: Stop) -> Result<(Comparison, Option<String>), Failure> {
        if self.sides.templates().any(Template::is_tls) {
            return Err(Failure::setup("bystander does not support TLS; remove --cert-file"));
        }

        let dir = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        warn_if_tmpfs(&dir);
        let members = usize::from(self.members);
        let options = ClusterOptions { members, dir, ready_timeout: READY_TIMEOUT, tls: None, stop };

        let mut comparison = self.sides.comparison();
        let problem = tokio::select! {
            result = self.run_rounds(&options, &mut comparison) => match result {
                Ok(0) => None,
                Ok(count) => Some(format!("problems found: {count}")),
                Err(failure) => Some(failure.to_string()),
            },
            () = options.stop.wait() => Some("stopped early".to_owned()),
        };
        Ok((comparison, problem))
    }

    /// Runs every job on each side in each round. Prints the problems and returns their number.
    /// Fails if a server does not start.
    async fn run_rounds(
        &self,
        options: &ClusterOptions,
        comparison: &mut Comparison,
    ) -> Result<usize, Failure> {
        let jobs = if self.jobs.is_empty() { Job::value_variants() } else { &self.jobs };
        let templates = self.sides.templates().map(Template::with_default_flags);
        let mut sides: Vec<_> = templates.map(|template| Side { template, shared: None }).collect();
        let mut problem_count = 0;

        for round in 0..self.rounds {
            for &job in jobs {
                // A job that writes needs an empty cluster. Dropping the shared ones stops them.
                if !job.is_read_only() {
                    for side in &mut sides {
                        side.shared = None;
                    }
                }

                let mut metrics_by_side = vec![Vec::new(); sides.len()];
                for index in self.sides.order(round) {
                    let measurement = self.run_job(job, &mut sides[index], options).await?;

                    let label = format!("{} on {}", job.name(), comparison.name(index));
                    self.print_measurement(round, &label, &measurement);
                    problem_count += measurement.problems.len();
                    metrics_by_side[index] = measurement.metrics;
                }
                comparison.add_metrics(&job.name(), job.clients(), &metrics_by_side);
            }
        }
        Ok(problem_count)
    }

    /// Prints the problems of a measurement, after its summary unless `--quiet` is set.
    fn print_measurement(&self, round: u32, label: &str, measurement: &Measurement) {
        if !self.quiet {
            let summary = summary(&measurement.metrics);
            print_stderr(&format!("round {}/{}  {label}: {summary}", round + 1, self.rounds));
        }
        for problem in &measurement.problems {
            print_stderr(&format!("tenure-bench: {label}: {problem}"));
        }
    }

    /// Measures one job against one of the compared servers, starting a cluster if necessary. With
    /// `--share`, the cluster is kept for reuse after a read-only job.
    async fn run_job(
        &self,
        job: Job,
        side: &mut Side,
        options: &ClusterOptions,
    ) -> Result<Measurement, Failure> {
        let is_loaded = side.shared.is_some();
        let cluster = match side.shared.take() {
            Some(cluster) => cluster,
            None => Cluster::start(&side.template, options).await?,
        };

        let measurement = measure(job, &cluster, is_loaded, &self.settings).await;
        if self.share && job.is_read_only() && measurement.is_cluster_usable {
            side.shared = Some(cluster);
        }
        Ok(measurement)
    }
}
