//! `tenure-bench`: a load generator for any etcd v3 endpoint, and an interleaved comparison of two
//! servers.
//!
//! ```text
//! main          runs the selected command, sets the exit code
//! flags         command line                         compare      alternates between two servers, workload by workload
//! workload/     one file for each workload           comparison   medians, ratios and their table
//! session       settings and data of a workload      plan         workloads and sizes of a comparison
//! run           tickets, warm-up, deadline
//! usage         elapsed time and CPU time            failover     kills the leader, measures the time without a response
//! tally         latency and error counts             probe        observes members with calls at a fixed rate
//! outcome       results of one workload              catch_up     a follower misses many writes and returns
//! bystander/    heavy jobs and other clients         cluster      the servers of one side
//! sides         flags for servers A and B            status       leader, and end of the log
//!                                                    command      a server's command line
//! history       writes and compacts history          child        child processes, and their guaranteed end
//! report table  output formats                       access       TLS and the login
//!                                                    users        authentication of the servers of a comparison
//!                                                    grpc failure data process progress stop: interfaces to the outside
//! ```
//!
//! Exit codes: 0 measured; 1 errors, no operations, or a broken guarantee; 2 could not be run.

mod access;
mod bystander;
mod catch_up;
mod child;
mod cluster;
mod command;
mod compare;
mod comparison;
mod data;
mod duration;
mod failover;
mod failure;
mod flags;
mod grpc;
mod history;
mod outcome;
mod paths;
mod plan;
mod probe;
mod process;
mod progress;
mod report;
mod run;
mod session;
mod sides;
mod status;
mod stop;
mod table;
mod tally;
mod usage;
mod users;
mod workload;

use std::process::ExitCode;

use clap::{ArgMatches, FromArgMatches};

use crate::comparison::Comparison;
use crate::failure::Failure;
use crate::flags::{Command, CommonFlags};
use crate::stop::Stop;
use crate::workload::Workload;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EXIT_FAILED: u8 = 1;
const EXIT_NOT_RUN: u8 = 2;

// One thread avoids the cost of handing requests between threads.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    child::kill_all_on_panic();

    let (code, message) = match run_command(&flags::definition().get_matches()).await {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(problem)) => (EXIT_FAILED, problem),
        Err(failure) => (EXIT_NOT_RUN, failure.to_string()),
    };
    report::print_stderr(&format!("tenure-bench: {message}"));
    ExitCode::from(code)
}

/// Runs the selected command. Returns the reason if the run failed its checks, and an error if it
/// could not be run.
async fn run_command(matches: &ArgMatches) -> Result<Option<String>, Failure> {
    let stop =
        Stop::on_signals().map_err(|error| Failure::setup(format!("cannot listen for signals: {error}")))?;

    match Command::from_arg_matches(matches).unwrap_or_else(|error| error.exit()) {
        Command::Workload(workload) => {
            let (_, flags) = matches.subcommand().expect("a workload is a subcommand");
            let common = CommonFlags::from_arg_matches(flags).unwrap_or_else(|error| error.exit());
            run_workload(&common, &workload, stop).await
        }
        Command::Compare(command) => command.run(stop).await.map(|result| command.sides.print(result)),
        Command::Bystander(command) => command.run(stop).await.map(|result| command.sides.print(result)),
    }
}

/// Runs one workload and prints its report. Returns the reason if the run failed its checks.
async fn run_workload(
    common: &CommonFlags,
    workload: &Workload,
    stop: Stop,
) -> Result<Option<String>, Failure> {
    let session = common.session(stop).map_err(Failure::setup)?;

    let outcome = workload.run(&session).await?;
    if common.json {
        report::print(&report::json(&outcome));
    } else {
        report::print(&Comparison::of_single_run(&outcome).text());
        report::print_errors(&outcome);
    }
    Ok(outcome.failure_reason())
}
