//! The command `bystander`, which measures how one heavy job affects the other clients of a server.
//!
//! As in `compare`, each job runs on A and B directly after each other, with B first in every second
//! round. Each job gets a new server.

mod job;
mod measurement;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use self::job::Job;
use self::measurement::{Settings, measure};
use crate::cluster::{Cluster, ClusterOptions, warn_if_tmpfs};
use crate::command::Command;
use crate::comparison::Comparison;
use crate::failure::Failure;
use crate::report::{print_stderr, summary};
use crate::sides::SideFlags;
use crate::stop::Stop;

const READY_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Args)]
pub(crate) struct Bystander {
    #[command(flatten)]
    pub(crate) sides: SideFlags,

    /// Jobs to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    jobs: Vec<Job>,

    /// Number of times to run all jobs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,

    #[command(flatten)]
    settings: Settings,

    /// Directory for the data [default: the system's temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,

    /// Do not print progress on standard error
    #[arg(long)]
    quiet: bool,
}

impl Bystander {
    /// Runs all jobs, ending early if `stop` is set. Returns the results so far, and an error
    /// message if the command should exit with a non-zero code.
    pub(crate) async fn run(&self, stop: Stop) -> Result<(Comparison, Option<String>), Failure> {
        if self.sides.servers().any(Command::is_tls) {
            return Err(Failure::setup("bystander does not support TLS; remove --cert-file"));
        }

        let dir = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        warn_if_tmpfs(&dir);
        let options = ClusterOptions { members: 1, dir, ready_timeout: READY_TIMEOUT, tls: None, stop };

        let mut comparison = self.sides.comparison();
        let problem = tokio::select! {
            result = self.run_rounds(&options, &mut comparison) => result.unwrap_or_else(Some),
            () = options.stop.wait() => Some("stopped early".to_owned()),
        };
        Ok((comparison, problem))
    }

    /// Runs every job on each side in each round, and returns the last loss of a lease. Fails if a
    /// server does not start or a job fails.
    async fn run_rounds(
        &self,
        options: &ClusterOptions,
        comparison: &mut Comparison,
    ) -> Result<Option<String>, String> {
        let jobs = if self.jobs.is_empty() { Job::value_variants() } else { &self.jobs };
        let servers: Vec<_> = self.sides.servers().collect();
        let mut problem = None;

        for round in 0..self.rounds {
            for &job in jobs {
                let mut metrics_by_side = vec![Vec::new(); servers.len()];
                for index in self.sides.order(round) {
                    let label = format!("{} on {}", job.name(), comparison.name(index));
                    let labelled = |failure: Failure| format!("{label}: {failure}");
                    let cluster = Cluster::start(servers[index], options).await.map_err(labelled)?;
                    let measurement = measure(job, &cluster, &self.settings).await.map_err(labelled)?;

                    if !self.quiet {
                        let summary = summary(&measurement.metrics);
                        print_stderr(&format!("round {}/{}  {label}: {summary}", round + 1, self.rounds));
                    }
                    if measurement.is_lease_lost {
                        problem = Some(format!("{label}: the bystander lost its lease"));
                    }
                    metrics_by_side[index] = measurement.metrics;
                }
                comparison.add_metrics(&job.name(), job.clients(), &metrics_by_side);
            }
        }
        Ok(problem)
    }
}
