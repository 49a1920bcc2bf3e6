//! The plan of a comparison: the workloads and their sizes, and the code that runs one of them
//! against the servers of one side.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Parser, ValueEnum};
use rustls::ClientConfig;

use crate::catch_up::CatchUp;
use crate::cluster::{Cluster, ClusterOptions};
use crate::data::{DataFlags, KEY_BYTES};
use crate::duration::duration;
use crate::failover::Failover;
use crate::failure::Failure;
use crate::outcome::Outcome;
use crate::progress::Progress;
use crate::run::Limit;
use crate::session::{Load, Session, connections_for};
use crate::stop::Stop;
use crate::workload::Workload;

/// Number of callers for workloads that do not depend on `--clients`.
const FIXED_CLIENTS: usize = 64;
/// Number of callers that write during the `watch` workload.
const PUTTERS: usize = 4;
/// Time limit for a server to become ready, and for a member to catch up.
const READY_TIMEOUT: Duration = Duration::from_mins(1);

/// The workloads of a comparison, their duration and the number of members.
#[derive(Args)]
pub(crate) struct Plan {
    /// Workloads to run
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,range,txn,lease,keepalive,watch")]
    workloads: Vec<Kind>,

    /// Numbers of concurrent clients (watch: watchers; keepalive: renewals in flight)
    #[arg(long, value_delimiter = ',', default_value = "64,256", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: Vec<u32>,

    /// Number of times to run all workloads
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,

    /// Measured time of each run
    #[arg(long, default_value = "5s", value_parser = duration)]
    duration: Duration,

    /// Warm-up time before each run, which is not measured
    #[arg(long, default_value = "1s", value_parser = duration)]
    warmup: Duration,

    /// Number of members in each cluster; CPU time and memory are summed over them
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    members: u8,

    /// Directory for the data [default: the system's temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,

    #[command(flatten)]
    data: DataFlags,

    /// Number of leaders to kill for `failover`
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    failover_rounds: u32,

    /// Number of puts that a follower misses for `catch-up`
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    catch_up_writes: u64,

    /// Do not print progress on standard error
    #[arg(long)]
    pub(crate) quiet: bool,
}

/// Workloads that can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Put,
    Range,
    /// 80 % reads of a key, 20 % puts
    Mixed,
    Txn,
    Lease,
    Keepalive,
    Watch,
    /// Each client uses its own lock
    Lock,
    /// All clients contend for one lock
    LockShared,
    /// Kill the leader, several times
    Failover,
    /// A follower misses many writes
    CatchUp,
}

/// One workload with one number of clients.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    kind: Kind,
    pub(crate) clients: usize,
}

impl Plan {
    /// Returns the settings for starting the servers of one side.
    pub(crate) fn cluster_options(&self, tls: Option<Arc<ClientConfig>>, stop: &Stop) -> ClusterOptions {
        ClusterOptions {
            members: usize::from(self.members),
            dir: self.dir(),
            ready_timeout: READY_TIMEOUT,
            tls,
            stop: stop.clone(),
        }
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Returns the size of a put's key and value, or `None` if a workload does more than put.
    pub(crate) fn put_bytes(&self) -> Option<u64> {
        let only_puts = self.workloads.iter().all(|kind| *kind == Kind::Put);
        only_puts.then_some(KEY_BYTES as u64 + u64::from(self.data.value_size))
    }

    /// Returns every combination of workload and client count. A workload that ignores `--clients`
    /// appears once.
    pub(crate) fn cases(&self) -> Vec<Case> {
        let cases = |kind: &Kind| {
            let sizes = if kind.scales_with_clients() {
                self.clients.iter().map(|clients| *clients as usize).collect()
            } else {
                vec![FIXED_CLIENTS]
            };
            sizes.into_iter().map(|clients| Case { kind: *kind, clients }).collect::<Vec<_>>()
        };
        self.workloads.iter().flat_map(cases).collect()
    }

    /// Runs one case against the cluster of one side.
    pub(crate) async fn measure(
        &self,
        case: Case,
        cluster: &mut Cluster,
        stop: &Stop,
    ) -> Result<Outcome, Failure> {
        let session = self.session(case, cluster, stop).map_err(Failure::setup)?;

        match case.kind {
            Kind::Failover => {
                Failover { rounds: self.failover_rounds, timeout: READY_TIMEOUT }
                    .measure(cluster, &session)
                    .await
            }
            Kind::CatchUp => {
                CatchUp { writes: self.catch_up_writes, timeout: READY_TIMEOUT }
                    .measure(cluster, &session)
                    .await
            }
            _ => self.workload(case, session.load.connections)?.run(&session).await,
        }
    }

    /// Builds the load settings of one case for a running cluster.
    fn session(&self, case: Case, cluster: &Cluster, stop: &Stop) -> Result<Session, String> {
        // For `watch`, the client count is the number of watchers; the number of writers is fixed.
        let clients = if case.kind == Kind::Watch { PUTTERS } else { case.clients };

        let endpoints = cluster.endpoints();

        Ok(Session {
            load: Load {
                clients,
                connections: connections_for(case.clients, endpoints.len()),
                limit: Limit { total: None, duration: self.duration, warmup: self.warmup, rate: None },
            },
            endpoints,
            keys: self.data.key_space()?,
            value_size: self.data.value_size as usize,
            server_pids: cluster.process_ids(),
            progress: if self.quiet { Progress::Hidden } else { Progress::Shown },
            stop: stop.clone(),
        })
    }

    /// Returns the workload of a case that only sends requests, by parsing its subcommand.
    fn workload(&self, case: Case, connections: usize) -> Result<Workload, Failure> {
        let command = match case.kind {
            Kind::Mixed => "range --puts 20".to_owned(),
            // The clients are split into streams, each with a window of renewals in flight.
            Kind::Keepalive => format!("keepalive --window {}", case.clients.div_ceil(connections)),
            Kind::Watch => format!("watch --watchers {}", case.clients),
            Kind::LockShared => "lock --names 1".to_owned(),
            kind => kind.name(),
        };
        let words = std::iter::once("tenure-bench").chain(command.split(' '));
        Workload::try_parse_from(words).map_err(|error| Failure::setup(error.to_string()))
    }
}

impl Kind {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns whether the workload runs once for each value of `--clients`.
    fn scales_with_clients(self) -> bool {
        self != Self::Failover
    }
}

impl Case {
    pub(crate) fn label(self) -> String {
        format!("{} {}", self.kind.name(), self.clients)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        plan: Plan,
    }

    #[test]
    fn only_scalable_workloads_repeat_per_client_count() {
        let flags = ["plan", "--workloads", "put,range,failover", "--clients", "8,16"];
        let plan = Flags::try_parse_from(flags).unwrap().plan;
        let labels: Vec<_> = plan.cases().into_iter().map(Case::label).collect();
        assert_eq!(labels, ["put 8", "put 16", "range 8", "range 16", "failover 64"]);
    }

    #[test]
    fn every_case_has_a_valid_subcommand_at_the_largest_size() {
        let plan = Flags::try_parse_from(["plan"]).unwrap().plan;
        for &kind in Kind::value_variants() {
            let stops_servers = matches!(kind, Kind::Failover | Kind::CatchUp);
            let workload = plan.workload(Case { kind, clients: 100_000 }, connections_for(100_000, 1));
            assert_eq!(workload.is_ok(), !stops_servers, "{kind:?}: {workload:?}");
        }
    }
}
