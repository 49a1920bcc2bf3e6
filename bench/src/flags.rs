//! The command line: the commands, and the flags that all workloads share.

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};

use crate::access::{Access, TlsFlags};
use crate::bystander::Bystander;
use crate::compare::Compare;
use crate::data::DataFlags;
use crate::duration::duration;
use crate::grpc::Endpoint;
use crate::progress::Progress;
use crate::run::Limit;
use crate::session::{Load, Session, connections_for};
use crate::stop::Stop;
use crate::workload::Workload;

/// Default measured time without `--total`, and the time limit with `--total`.
const DURATION_DEFAULT: Duration = Duration::from_secs(10);
const DURATION_WITH_TOTAL: Duration = Duration::from_mins(10);

const EXAMPLES: &str = "\
Examples:
  tenure-bench put --endpoints 127.0.0.1:2379 --clients 256 --duration 10s
  tenure-bench put --clients 64 --rate 5000 --server-pid $(pidof etcd)
  tenure-bench range --keys 10000 --span 100 --json
  tenure-bench txn --total 100000
  tenure-bench watch --watchers 1000 --streams 10 --clients 4 --rate 500
  tenure-bench registry --instances 100000 --ttl 15 --server-pid $(pidof tenured)
  tenure-bench lock --names 1 --clients 16
  tenure-bench lock --names 1 --readers --clients 2000
  tenure-bench bystander --a etcd --b tenured --jobs pages,delete-prefix
  tenure-bench compare --help";

/// Generates load on an etcd v3 endpoint and reports throughput, latency, and server CPU and memory.
#[derive(Parser)]
#[command(name = "tenure-bench", version, after_help = EXAMPLES)]
pub(crate) enum Command {
    /// One workload on a server that already runs. [`definition`] adds the common flags.
    #[command(flatten)]
    Workload(Workload),
    /// Start two servers and run workloads on both in turn
    Compare(Box<Compare>),
    /// Start one or two servers and measure how heavy jobs affect other clients
    Bystander(Box<Bystander>),
}

/// Returns the commands with all their flags.
pub(crate) fn definition() -> clap::Command {
    Command::command().mut_subcommands(|command| {
        // Adding flags would replace the description by theirs.
        let about = command.get_about().cloned().unwrap_or_default();
        if Workload::has_subcommand(command.get_name()) {
            CommonFlags::augment_args(command).about(about)
        } else {
            command
        }
    })
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CommonFlags {
    /// Addresses of the server; connections are spread over them
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<Endpoint>,

    #[command(flatten)]
    tls: TlsFlags,

    /// Number of concurrent clients
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,

    /// Number of HTTP/2 connections [default: one per 16 clients, the same number per endpoint]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: Option<u32>,

    /// Stop after this many requests
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    total: Option<u64>,

    /// Time after which the run ends [default: 10s; 10m with --total]
    #[arg(long, value_parser = duration)]
    duration: Option<Duration>,

    /// Warm-up time, which is not measured
    #[arg(long, default_value = "0s", value_parser = duration)]
    warmup: Duration,

    /// Requests per second across all clients; latency is measured from the scheduled time
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,

    #[command(flatten)]
    pub(crate) data: DataFlags,

    /// PID of the server, to measure its CPU time and memory; if repeated, the values are summed
    #[arg(long, value_delimiter = ',')]
    server_pid: Vec<u32>,

    /// Print one JSON object instead of a table
    #[arg(long)]
    pub(crate) json: bool,

    /// Hide the progress bar
    #[arg(long)]
    quiet: bool,
}

impl CommonFlags {
    /// Builds the workload's session. Fails if a TLS file is invalid.
    pub(crate) fn session(&self, stop: Stop) -> Result<Session, String> {
        let clients = self.clients as usize;
        let default_duration = if self.total.is_some() { DURATION_WITH_TOTAL } else { DURATION_DEFAULT };
        let access = Arc::new(Access::new(self.tls.read()?, None));
        let connections = match self.connections {
            Some(count) => count as usize,
            None => connections_for(clients, self.endpoints.len()),
        };

        Ok(Session {
            endpoints: self.endpoints.iter().map(|endpoint| endpoint.with_access(&access)).collect(),
            load: Load {
                clients,
                connections,
                limit: Limit {
                    total: self.total,
                    duration: self.duration.unwrap_or(default_duration),
                    warmup: self.warmup,
                    rate: self.rate,
                },
            },
            keys: self.data.key_space()?,
            value_size: self.data.value_size as usize,
            server_pids: self.server_pid.clone(),
            progress: if self.quiet { Progress::Hidden } else { Progress::Shown },
            stop,
        })
    }
}

fn parse_rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if rate > 0.0 && rate <= 1e9 => Ok(rate),
        _ => Err("rate must be a number greater than 0 and at most 1e9".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use clap::FromArgMatches;

    #[test]
    fn flag_definitions_are_consistent() {
        definition().debug_assert();
    }

    #[test]
    fn workloads_keep_their_descriptions() {
        assert!(definition().render_help().to_string().contains("Grant leases and revoke them"));
    }

    #[test]
    fn rate_must_be_positive_and_finite() {
        assert_eq!(parse_rate("0.5"), Ok(0.5));
        for text in ["0", "-1", "NaN", "inf", "x"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_workload_parses_with_its_defaults() {
        for name in ["put", "range", "txn", "lease", "keepalive", "watch", "registry", "lock"] {
            let matches = definition().try_get_matches_from(["tenure-bench", name]).unwrap();
            assert!(matches!(Command::from_arg_matches(&matches), Ok(Command::Workload(_))));
            let common = CommonFlags::from_arg_matches(matches.subcommand().unwrap().1).unwrap();
            assert_eq!((common.clients, common.data.value_size), (64, 256));
        }

        assert!(definition().try_get_matches_from(["tenure-bench", "put", "--clients", "0"]).is_err());
        assert!(definition().try_get_matches_from(["tenure-bench", "put", "--endpoints", "x"]).is_err());
    }
}
