//! The command `age`, which wears a cluster for a long time and fails if its costs keep rising.
//!
//! ```text
//! load       paces activities, history and renewals    disturbance   restarts and leader changes
//! client     an activity's connection and names        holder        the lock that is held throughout
//! recipes    activities of Tenure's services           sampler       what the members use
//! etcd       activities of etcd's services             trend         the rule for "still rises"
//! entrances  activities over HTTP and DNS              ledger        successes, errors and renewals
//! events     the event history and its bounds
//! ```

mod client;
mod disturbance;
mod entrances;
mod etcd;
mod events;
mod holder;
mod ledger;
mod load;
mod recipes;
mod sampler;
mod trend;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use tokio::time::sleep;

use self::holder::Holder;
use self::ledger::Ledger;
use self::sampler::Sampler;
use crate::cluster::{Cluster, ClusterOptions, warn_if_tmpfs};
use crate::command::Command;
use crate::duration::duration;
use crate::failure::Failure;
use crate::outcome::MIB;
use crate::probe::Probes;
use crate::report::{print, print_stderr};
use crate::stop::Stop;

const MEMBERS: usize = 3;
const SERVER_FLAGS: [&str; 2] = ["--runtime-threads=3", "--enable-v2=true"];
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const TICK: Duration = Duration::from_millis(500);
/// Share of `--write` that must have been written by the end.
const WRITTEN_SHARE_MIN: f64 = 0.95;

#[derive(Args)]
pub(crate) struct Age {
    /// Command line of the server; flags for its addresses, directory, threads, v2 and DNS are added
    #[arg(long, default_value = "tenured")]
    server: Command,

    /// Path of `tenure`, which holds a lock during the whole run
    #[arg(long, default_value = "tenure")]
    cli: String,

    /// Length of the run
    #[arg(long, default_value = "1h", value_parser = duration)]
    duration: Duration,

    /// Amount of values to write, spread evenly over the run
    #[arg(long, default_value = "22GiB", value_parser = tenure_units::parse_bytes)]
    write: u64,

    /// Amount of history that the benchmark's compactions keep
    #[arg(long, default_value = "500MiB", value_parser = tenure_units::parse_bytes)]
    history: u64,

    /// Interval between restarts or leader changes
    #[arg(long, default_value = "75s", value_parser = duration)]
    disturb_every: Duration,

    /// Interval between samples
    #[arg(long, default_value = "10s", value_parser = duration)]
    sample_every: Duration,

    /// Longest permitted renewal outside restarts and leader changes
    #[arg(long, default_value = "500ms", value_parser = duration)]
    renewal_limit: Duration,

    /// Do not fail if costs rise; for runs below 30 minutes, which end before costs are level
    #[arg(long)]
    ignore_trends: bool,

    /// Directory for the data [default: the system's temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl Age {
    /// Runs the benchmark and prints its report, even if partial. Returns the checks that failed.
    pub(crate) async fn run(&self, stop: Stop) -> Result<Option<String>, Failure> {
        let dir = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        warn_if_tmpfs(&dir);
        let options = ClusterOptions {
            members: MEMBERS,
            dir,
            ready_timeout: READY_TIMEOUT,
            tls: None,
            serves_dns: true,
            stop,
        };
        let mut cluster = Cluster::start(&self.server.with_arguments(SERVER_FLAGS), &options).await?;
        let mut holder = Holder::start(&self.cli, &mut cluster).await?;
        let targets = client::targets(&cluster).await?;

        let ledger = Arc::new(Ledger::new(self.duration, self.renewal_limit));
        let mut sampler = Sampler::new(&ledger);
        let renewals = load::start_renewals(&targets, &ledger)?;

        let result = tokio::select! {
            result = self.supervise(&mut cluster, &mut sampler, &ledger, &renewals) => result,
            () = options.stop.wait() => Err(Failure::setup("stopped early")),
            never = load::churn(&targets, &ledger) => match never {},
            never = load::write_history(self, &targets[0], &ledger) => match never {},
        };
        drop(renewals);

        let mut problems = Vec::from_iter(result.err().map(|failure| failure.message));
        problems.extend(self.report(&sampler, &ledger));
        match holder.check(&mut cluster).await {
            Ok(text) => print(&text),
            Err(failure) => problems.push(failure.message),
        }
        Ok((!problems.is_empty()).then(|| problems.join("\ntenure-bench: ")))
    }

    /// Samples and disturbs the cluster until the time is up. Fails if a member exits or hangs.
    async fn supervise(
        &self,
        cluster: &mut Cluster,
        sampler: &mut Sampler<'_>,
        ledger: &Ledger,
        renewals: &Probes,
    ) -> Result<(), Failure> {
        let mut steps = 0;
        let mut next_sample = Duration::ZERO;

        while ledger.elapsed() < self.duration {
            ledger.record_renewal(renewals.stats().longest_wait(load::RENEWALS, Instant::now()));
            if ledger.elapsed() >= self.disturb_every * (steps + 1) {
                ledger.begin_disturbance();
                let step = disturbance::step(steps);
                print_stderr(&format!("{:>5} {step}", ledger.elapsed().as_secs()));
                let restart_time = step.run(cluster).await?;
                sampler.resume(restart_time);
                ledger.end_disturbance();
                renewals.stats().reset(Instant::now());
                steps += 1;
            }

            sampler.track_peak(cluster);
            if ledger.elapsed() >= next_sample {
                sampler.sample(cluster).await?;
                next_sample = ledger.elapsed() + self.sample_every;
            }
            sleep(TICK).await;
        }
        Ok(())
    }

    /// Prints the results, and returns the checks that failed.
    fn report(&self, sampler: &Sampler<'_>, ledger: &Ledger) -> Vec<String> {
        let (activities, mut problems) = ledger.report();
        problems.extend(sampler.events.problem());
        let (trends, rising) = sampler.trends.report(ledger.elapsed().min(self.duration));
        if !self.ignore_trends {
            problems.extend(rising);
        }

        let written_mib = ledger.written_bytes() as f64 / MIB;
        let planned_mib = self.write as f64 / MIB;
        let volume = format!("{written_mib:.0} of {planned_mib:.0} MiB written in {:.0?}", ledger.elapsed());
        if written_mib < planned_mib * WRITTEN_SHARE_MIN {
            problems.push(format!("only {volume}"));
        }

        print(&format!("{trends}\n{activities}{}{}{volume}\n", sampler.summary(), sampler.events.summary()));
        problems
    }
}
