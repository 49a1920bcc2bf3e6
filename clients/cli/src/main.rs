//! The `tenure` command line. This file parses the arguments, runs the subcommand and returns the
//! exit code. Subcommands use the same API as any other client of the cluster.
//!
//! ```text
//! commands     the subcommands, grouped as in `tenure --help`
//! child        starts, supervises and stops the command of `lock`, `sem`, `elect` and `register`
//! forwarder    passes TCP connections to the leader of an election
//! connection   endpoints, certificates and credentials; why no member responds
//! arguments    parsing, help, tips and docs/reference/cli.md
//! output       text, JSON, warnings and progress bars
//! pages        listings that take several requests
//! failure      errors and exit codes
//! duration     durations as people write them
//! labels       how processes describe themselves to other clients
//! signals      signals from a terminal or a service manager
//! ```

mod arguments;
mod child;
mod commands;
mod connection;
mod duration;
mod failure;
mod forwarder;
mod labels;
mod moment;
mod output;
mod pages;
mod signals;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use crate::arguments::help;
use crate::child::{exec, supervisor};
use crate::commands::backup::{migrate, snapshot};
use crate::commands::chart_setup;
use crate::commands::cluster::{alarm, compact, defrag, endpoint, init, local_cluster, member, move_leader};
use crate::commands::diagnosis::{doctor, log};
use crate::commands::elections::{elect, forward, transfer};
use crate::commands::inspection::{history, ls, policy, retire, show, ui, watch, why};
use crate::commands::keys::{del, get, lease, put, render, txn, undo};
use crate::commands::locks::{break_lock, job, kill, lock, queue, sem};
use crate::commands::registry::{deregister, drain, end_protection, maintenance, project, register, undrain};
use crate::commands::security::{auth, grant, role, secure, user, whoami};
use crate::failure::Failure;

const AFTER_HELP: &str = "\
Exit codes:
  0    success
  1    the operation failed; see standard error
  2    invalid arguments; nothing was run
  3    no member is reachable
  4    the backup or snapshot is corrupt or has an unknown format
  lock, sem, elect and register return the command's exit code, 128+N after signal N, or:
  75   held by another client, or interrupted by a signal; the command was not run
  76   the grant or registration was lost; the command was stopped
  77   cluster unreachable, no leader, or request rejected (e.g. quota); the command was not run
  124  the command ran for longer than --timeout, and was stopped
  126  the command is not executable
  127  the command was not found

Examples:
  tenure cluster
  tenure put config/colour blue
  tenure lock db/schema -- ./migrate.sh
  tenure job serve nightly --cron '0 2 * * *' -- ./nightly.sh
  tenure why jobs/nightly
  tenure elect db/main --value 10.0.0.1:5432 --kill-mode mixed -- ./serve.sh
  tenure register web --port 8080 --kill-mode mixed -- ./server
  tenure snapshot save backup.db --endpoints 10.0.0.1:2379,10.0.0.2:2379
  tenure migrate --from 10.0.0.9:2379
  source <(tenure completion bash)";

/// Command-line client for Tenure: keys, locks, elections, services and cluster administration
#[derive(Parser)]
#[command(name = "tenure", version, after_help = AFTER_HELP)]
struct Tenure {
    #[command(flatten)]
    _global: arguments::GlobalArgs,
    #[command(subcommand)]
    subcommand: PublicCommand,
}

#[derive(Subcommand)]
enum PublicCommand {
    /// Run a command while holding a lock
    Lock(lock::LockCommand),
    /// Run a command while holding permits of a semaphore
    Sem(sem::Sem),
    /// Serve, trigger, pause or resume a scheduled job
    #[command(subcommand)]
    Job(job::JobCommand),
    /// Campaign in an election and run a command as the leader
    Elect(elect::Elect),
    /// Pass TCP connections to the leader of an election
    Forward(forward::Forward),
    /// Register a service instance, and optionally run its command
    Register(register::Register),
    /// List locks, jobs, elections, services or sessions
    #[command(alias = "list")]
    Ls(ls::Ls),
    /// Show the details of a lock, election or service
    Show(show::Show),
    /// Explain the current state of a lock, election or service
    Why(why::Why),
    /// Delete a service, host, election or job that is gone for good
    Retire(retire::Retire),
    /// List the waiters of a lock
    Queue(queue::Queue),
    /// List past grants, terms, job runs and changes of instances
    History(history::History),
    /// Revoke a lock from its holder, or depose a leader
    Break(break_lock::Break),
    /// Transfer the leadership of an election to another candidate
    Transfer(transfer::Transfer),
    /// Stop routing new traffic to an instance or a host
    Drain(drain::Drain),
    /// Resume routing traffic to an instance or a host
    Undrain(undrain::Undrain),
    /// Start or end the maintenance of an instance
    Maintenance(maintenance::Maintenance),
    /// Remove an instance from the registry
    Deregister(deregister::Deregister),
    /// End a service's mass-loss protection
    EndProtection(end_protection::EndProtection),
    /// Show or change the policy of a lock, election or service
    #[command(subcommand)]
    Policy(policy::Policy),
    /// Publish a service to gRPC's etcd resolver or to CoreDNS
    Project(project::Project),
    /// Open the web console
    Ui(ui::Ui),
    /// Terminate a session and revoke all its grants
    Kill(kill::Kill),
    /// Watch keys, locks, an election or a service for changes
    Watch(watch::Watch),
    /// Render files from templates and keep them up to date
    Render(render::Render),
    /// Read a key or a range of keys
    Get(get::Get),
    /// Write a key
    #[command(alias = "set")]
    Put(put::Put),
    /// Delete a key or all keys with a prefix
    #[command(aliases = ["delete", "rm"])]
    Del(del::Del),
    /// Revert an accidental put or deletion
    Undo(undo::Undo),
    /// Run a conditional transaction
    Txn(txn::Txn),
    /// Grant, renew, show and revoke leases
    #[command(subcommand)]
    Lease(lease::Lease),
    /// List, add, remove, replace and promote cluster members
    #[command(subcommand)]
    Member(member::Member),
    /// Show the status or health of individual members
    #[command(subcommand)]
    Endpoint(endpoint::Endpoint),
    /// Check the cluster and suggest a remedy for each problem
    Doctor(doctor::Doctor),
    /// Inspect the Raft log in a member's data directory
    #[command(subcommand)]
    Log(log::Log),
    /// Discard the key history before a revision
    Compact(compact::Compact),
    /// List or clear alarms
    #[command(subcommand)]
    Alarm(alarm::Alarm),
    /// Reclaim unused disk space
    Defrag(defrag::Defrag),
    /// Transfer the Raft leadership to another member
    MoveLeader(move_leader::MoveLeader),
    /// Save, verify or restore a backup
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Copy data from an etcd cluster or snapshot into Tenure
    Migrate(migrate::Migrate),
    /// Enable or disable authentication, or show its status
    #[command(subcommand)]
    Auth(auth::Auth),
    /// Manage users
    #[command(subcommand)]
    User(user::User),
    /// Manage RBAC roles and their permissions
    #[command(subcommand)]
    Role(role::Role),
    /// Grant a user access to locks, elections, services or keys
    Grant(grant::Grant),
    /// Show the current user and its permissions
    Whoami(whoami::Whoami),
    /// Generate a cluster's certificates and configuration for mTLS
    Secure(secure::Secure),
    /// Prepare the data directory from which a new cluster is created
    Init(init::Init),
    /// Run a local test cluster until Ctrl-C
    Cluster(local_cluster::Cluster),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: Shell,
    },
}

/// Subcommands for `tenure` itself and for packaging. They have a separate parser, because clap
/// includes hidden subcommands in suggestions and completion scripts.
#[derive(Parser)]
#[command(name = "tenure")]
enum InternalCommand {
    /// Write the manual pages
    Manual {
        /// Output directory
        directory: PathBuf,
    },
    /// Apply the users and the members of the Helm chart
    ChartSetup(Box<chart_setup::ChartSetup>),
    /// Copy this binary for another container of the Helm chart
    ChartCopy {
        /// Output file
        path: PathBuf,
    },
    /// Execute a command that is killed when its parent exits
    #[command(name = exec::SUBCOMMAND)]
    Exec(exec::Exec),
    /// Supervise a command and its descendants
    #[command(name = supervisor::SUBCOMMAND)]
    Supervise(supervisor::Supervise),
}

/// Returns the definitions of all public subcommands and flags.
fn command() -> Command {
    let command = arguments::reflow_help(Tenure::command()).mut_subcommands(help::shorten);
    help::group_subcommands(arguments::pin_usage(command, "tenure"))
}

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        tenure_nss::use_builtin_sources();
    }

    // With this provider, tonic also presents certificates of X.509 version 1. No other is installed.
    let _ = tenure_tls::crypto_provider().install_default();

    let args: Vec<OsString> = std::env::args_os().collect();
    let is_internal = args.get(1).and_then(|arg| arg.to_str()).is_some_and(InternalCommand::has_subcommand);

    let result = if is_internal {
        run_internal(InternalCommand::parse_from(args))
    } else {
        let matches = arguments::parse(command(), args);
        let parsed = Tenure::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        block_on(async { connection::add_hint(run(parsed.subcommand).await).await })
    };

    match result {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            output::warn(&failure.message());
            failure.exit_code()
        }
    }
}

fn run_internal(subcommand: InternalCommand) -> Result<u8, Failure> {
    match subcommand {
        InternalCommand::Manual { directory } => {
            clap_mangen::generate_to(command(), &directory).map_err(|error| {
                Failure::failed(format!("cannot write manual pages to {}: {error}", directory.display()))
            })?;
            Ok(0)
        }
        InternalCommand::ChartSetup(setup) => block_on(setup.run()),
        InternalCommand::ChartCopy { path } => chart_setup::copy_binary(&path),
        // Needs no runtime, because it replaces this process.
        InternalCommand::Exec(exec) => Err(exec.run()),
        InternalCommand::Supervise(supervise) => block_on(supervise.run()),
    }
}

/// Runs a subcommand and returns the exit code. `lock`, `sem`, `elect` and `register` return the
/// exit code of their child process.
async fn run(subcommand: PublicCommand) -> Result<u8, Failure> {
    let result = match subcommand {
        PublicCommand::Lock(lock) => return lock.run().await,
        PublicCommand::Sem(sem) => return sem.run().await,
        PublicCommand::Job(job) => return job.run().await,
        PublicCommand::Elect(elect) => return elect.run().await,
        PublicCommand::Register(register) => return register.run().await,
        PublicCommand::Ls(ls) => ls.run().await,
        PublicCommand::Show(show) => show.run().await,
        PublicCommand::Why(why) => why.run().await,
        PublicCommand::Retire(retire) => retire.run().await,
        PublicCommand::Queue(queue) => queue.run().await,
        PublicCommand::History(history) => history.run().await,
        PublicCommand::Break(break_lock) => break_lock.run().await,
        PublicCommand::Transfer(transfer) => transfer.run().await,
        PublicCommand::Drain(drain) => drain.run().await,
        PublicCommand::EndProtection(end_protection) => end_protection.run().await,
        PublicCommand::Undrain(undrain) => undrain.run().await,
        PublicCommand::Maintenance(maintenance) => maintenance.run().await,
        PublicCommand::Deregister(deregister) => deregister.run().await,
        PublicCommand::Policy(policy) => policy.run().await,
        PublicCommand::Project(project) => project.run().await,
        PublicCommand::Ui(ui) => ui.run().await,
        PublicCommand::Render(render) => render.run().await,
        PublicCommand::Kill(kill) => kill.run().await,
        PublicCommand::Watch(watch) => watch.run().await,
        PublicCommand::Get(get) => get.run().await,
        PublicCommand::Put(put) => put.run().await,
        PublicCommand::Del(del) => del.run().await,
        PublicCommand::Undo(undo) => undo.run().await,
        PublicCommand::Txn(txn) => txn.run().await,
        PublicCommand::Forward(forward) => forward.run().await,
        PublicCommand::Lease(lease) => lease.run().await,
        PublicCommand::Member(member) => member.run().await,
        PublicCommand::Endpoint(endpoint) => endpoint.run().await,
        PublicCommand::Doctor(doctor) => doctor.run().await,
        PublicCommand::Log(log) => log.run(),
        PublicCommand::Compact(compact) => compact.run().await,
        PublicCommand::Alarm(alarm) => alarm.run().await,
        PublicCommand::Defrag(defrag) => defrag.run().await,
        PublicCommand::MoveLeader(move_leader) => move_leader.run().await,
        PublicCommand::Snapshot(snapshot) => snapshot.run().await,
        PublicCommand::Migrate(migrate) => migrate.run().await,
        PublicCommand::Auth(auth) => auth.run().await,
        PublicCommand::User(user) => user.run().await,
        PublicCommand::Role(role) => role.run().await,
        PublicCommand::Grant(grant) => grant.run().await,
        PublicCommand::Whoami(whoami) => whoami.run().await,
        PublicCommand::Secure(secure) => secure.run().await,
        PublicCommand::Init(init) => init.run(),
        PublicCommand::Cluster(cluster) => cluster.run().await,
        PublicCommand::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), "tenure", &mut script);
            output::print_line(String::from_utf8_lossy(&script).trim_end())
        }
    };

    result.map(|()| 0)
}

/// Runs a subcommand on a single-threaded runtime and returns its exit code.
fn block_on(subcommand: impl Future<Output = Result<u8, Failure>>) -> Result<u8, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))?;

    let result = runtime.block_on(async {
        tokio::select! {
            result = subcommand => result,
            code = signals::wait_as_pid_one() => Ok(code),
        }
    });

    // A blocked read of standard input must not delay the exit.
    runtime.shutdown_background();
    result
}
