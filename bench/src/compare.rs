//! The command `compare`, which measures two servers, A and B, in turn under the same load.
//!
//! A machine's speed changes over time: other processes, a warmer disk cache, a lower clock rate.
//! So each round runs every workload, and measures A and B directly after each other, with B first
//! in every second round. Ratios are calculated within a round.
//!
//! Both servers are started anew for each workload, number of clients and round. Both keep running,
//! and one is idle while the other is measured. So memory peaks belong to that workload, and no
//! server has data of an earlier one. With `--age`, the servers are started and aged only once.

use clap::{Args, ValueEnum};
use futures::future::try_join_all;

use crate::access::TlsFlags;
use crate::cluster::{Cluster, warn_if_tmpfs};
use crate::comparison::Comparison;
use crate::failure::Failure;
use crate::grpc::Connection;
use crate::history::History;
use crate::outcome::Outcome;
use crate::plan::{Case, Plan};
use crate::report::{print_stderr, summary};
use crate::sides::SideFlags;
use crate::stop::Stop;

const EXAMPLES: &str = "\
Each server's command gets etcd's flags for its name, data directory and URLs. There is no shell.
A server whose command has --cert-file is measured over TLS, which requires --cacert. `tenure secure --hosts 127.0.0.1` generates the files.

Examples:
  tenure-bench compare --a etcd --b tenured --workloads put,range,txn --clients 64,256
  tenure-bench compare --a etcd --b 'tenured --runtime-threads 2' --workloads failover,catch-up --members 3";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Compare {
    #[command(flatten)]
    pub(crate) sides: SideFlags,

    #[command(flatten)]
    tls: TlsFlags,

    /// Enable authentication on these servers and run the load as a user
    #[arg(long, value_enum, value_name = "SIDE")]
    auth: Option<Sides>,

    #[command(flatten)]
    plan: Plan,

    /// First write this amount to each server, then keep it for all rounds and compact while measuring puts
    #[arg(long, value_name = "SIZE", value_parser = tenure_units::parse_bytes)]
    age: Option<u64>,

    /// Amount of history that the compactions of --age keep
    #[arg(long, requires = "age", default_value = "500MiB", value_parser = tenure_units::parse_bytes)]
    history: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sides {
    A,
    B,
    Both,
}

impl Sides {
    /// Returns whether the side with this index is selected: 0 is A, and 1 is B.
    fn includes(self, index: usize) -> bool {
        matches!((self, index), (Self::Both, _) | (Self::A, 0) | (Self::B, 1))
    }
}

/// The servers of one side, and their history if they are aged.
struct Side {
    cluster: Cluster,
    history: Option<History>,
}

impl Compare {
    /// Runs all measurements, ending early if `stop` is set. Returns the results so far, and an
    /// error message if the command should exit with a non-zero code. A case that fails is printed
    /// and does not end the run; the message is that of the last such case.
    pub(crate) async fn run(&self, stop: Stop) -> Result<(Comparison, Option<String>), Failure> {
        if self.age.is_some() && self.plan.put_bytes().is_none() {
            return Err(Failure::setup("--age requires --workloads put"));
        }

        let mut aged_sides = None;
        let mut comparison = self.sides.comparison();
        let mut last_problem = None;
        warn_if_tmpfs(&self.plan.dir());

        for round in 0..self.plan.rounds {
            for case in self.plan.cases() {
                let started = match aged_sides.take() {
                    Some(sides) => Ok(sides),
                    None => self.start(&stop).await,
                };
                let measured = match started {
                    Ok(mut sides) => {
                        let measured = self.measure(case, round, &mut sides, &stop, &mut comparison).await;
                        aged_sides = self.age.is_some().then_some(sides);
                        measured
                    }
                    // The stop has interrupted the start, and is reported below.
                    Err(_) if stop.is_set() => Ok(None),
                    // A server that does not start now will not start later either, so the results
                    // so far are returned.
                    Err(failure) => return Ok((comparison, Some(failure.to_string()))),
                };
                if stop.is_set() {
                    return Ok((comparison, Some("stopped early".to_owned())));
                }

                let problem = match measured {
                    Ok(failed_check) => failed_check,
                    Err(failure) => Some(format!("{}: {failure}", case.label())),
                };
                if let Some(text) = problem {
                    print_stderr(&format!("tenure-bench: {text}"));
                    last_problem = Some(text);
                }
            }
        }
        Ok((comparison, last_problem))
    }

    /// Starts one cluster per side, and enables authentication on those selected by `--auth`.
    async fn start(&self, stop: &Stop) -> Result<Vec<Side>, Failure> {
        let options = self.plan.cluster_options(self.tls.read().map_err(Failure::setup)?, stop);

        let mut clusters = Vec::new();
        for (number, server) in self.sides.servers().enumerate() {
            let mut cluster = Cluster::start(server, &options).await?;
            if self.auth.is_some_and(|sides| sides.includes(number)) {
                cluster.enable_auth().await?;
            }
            clusters.push(cluster);
        }
        try_join_all(clusters.into_iter().map(|cluster| self.age(cluster, stop))).await
    }

    /// Writes the amount of `--age`, if that is set, as fast as the cluster accepts it.
    async fn age(&self, cluster: Cluster, stop: &Stop) -> Result<Side, Failure> {
        let Some(bytes) = self.age else { return Ok(Side { cluster, history: None }) };
        let connection = Connection::open(&cluster.endpoints()[0]).await?;

        let mut history = History::new(self.history);
        while history.written_bytes() < bytes {
            tokio::select! {
                result = history.write(&connection) => result?,
                () = stop.wait() => return Err(Failure::setup("stopped early")),
            }
        }
        Ok(Side { cluster, history: Some(history) })
    }

    /// Measures one case on one side, and compacts meanwhile if that side is aged.
    async fn measure_side(&self, case: Case, side: &mut Side, stop: &Stop) -> Result<Outcome, Failure> {
        let endpoints = side.cluster.endpoints();
        let measurement = self.plan.measure(case, &mut side.cluster, stop);
        let Some((history, put_bytes)) = side.history.as_mut().zip(self.plan.put_bytes()) else {
            return measurement.await;
        };

        // A failed compaction waits for the measurement, whose clients would otherwise keep running.
        let mut measurement = std::pin::pin!(measurement);
        tokio::select! {
            outcome = &mut measurement => outcome,
            Err(failure) = history.keep_compacting(&endpoints[0], put_bytes) => measurement.await.and(Err(failure)),
        }
    }

    /// Measures one case on each side and adds the outcomes to `comparison`. Returns the reason if
    /// a run failed its checks. If `stop` is set, adds nothing and returns `None`.
    async fn measure(
        &self,
        case: Case,
        round: u32,
        sides: &mut [Side],
        stop: &Stop,
        comparison: &mut Comparison,
    ) -> Result<Option<String>, Failure> {
        let mut outcomes = Vec::new();
        let mut problem = None;
        for side in self.sides.order(round) {
            let outcome = self.measure_side(case, &mut sides[side], stop).await?;
            let name = comparison.name(side);
            if !self.plan.quiet {
                print_stderr(&format!(
                    "round {}/{}  {}  {name}: {}",
                    round + 1,
                    self.plan.rounds,
                    case.label(),
                    summary(&outcome.metrics())
                ));
            }

            // An interrupted run is not comparable, so the whole case is left out.
            if stop.is_set() {
                return Ok(None);
            }
            if let Some(text) = outcome.failure_reason() {
                problem = Some(format!("{} on {name}: {text}", case.label()));
            }
            outcomes.push((side, outcome));
        }

        // Every second round measures B first, but the comparison expects A first.
        outcomes.sort_by_key(|(side, _)| *side);
        let outcomes: Vec<_> = outcomes.into_iter().map(|(_, outcome)| outcome).collect();
        comparison.add(case.clients, &outcomes);
        Ok(problem)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::flags::Command;
    use clap::Parser;

    fn compare(extra_args: &[&str]) -> Box<Compare> {
        let base = ["tenure-bench", "compare", "--a", "etcd", "--b", "/x/tenured"];
        match Command::try_parse_from(base.iter().chain(extra_args)).unwrap() {
            Command::Compare(compare) => compare,
            _ => panic!("expected the compare subcommand"),
        }
    }

    #[test]
    fn auth_flag_selects_sides_and_defaults_to_none() {
        assert_eq!(compare(&[]).auth, None);
        let sides = |name: &str| compare(&["--auth", name]).auth.unwrap();
        assert_eq!(
            ["a", "b", "both"].map(|name| [0, 1].map(|side| sides(name).includes(side))),
            [[true, false], [false, true], [true, true]]
        );
    }
}
