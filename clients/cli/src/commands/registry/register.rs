//! The subcommand `register`, which keeps instances registered while a command or `tenure` itself
//! runs, or hands them over to the members' health checks.

pub mod address;
mod description;
mod file;
mod instances;
mod keeper;
mod remote;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use futures::future::abortable;

use self::description::{Description, Name, Planned};
use self::instances::Instances;
use self::keeper::{Keeper, Reloads};
use crate::child::descendants::Children;
use crate::child::options::StopOptions;
use crate::child::{Job, Lost, Running};
use crate::commands::locks::lock::release_or_warn;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::{escape, print_line, warn};
use crate::signals::{self, Signals};

/// Time to wait for the deregistration before the command is stopped regardless.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that the command has to stop after its instance was removed or taken over.
const REPLACED_GRACE: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
The instance is registered when the command starts. On SIGTERM it is deregistered first, and the
command receives the signal after --shutdown-delay; a later signal kills the command. Allow for that
delay in a stop timeout, such as Docker's 10 s. If the registry is unreachable, the command keeps
running and is registered again later. If another process takes over the ID, the command receives
SIGTERM.

At the start, an outage, a missing permission or an ID in use is retried for one TTL. With --no-wait,
the command starts at once, and the registration is retried until it succeeds.

Without a command, keeps a service that already runs registered until tenure is stopped.

With --check, the instance receives traffic after the first passing check, until three consecutive
checks fail. For HTTP, status 2xx passes and 429 is a warning. A script passes with exit code 0;
with nagios:SCRIPT, 1 is a warning.

With --remote, registers an external instance, such as a managed database, until `tenure
deregister`, and exits. The members run the health check, which is the same for all remote instances
of a service. Repeating the command changes nothing.

With --file, registers every instance in a YAML or JSON list. The keys are `service` and the names of
the flags from --id to --remote. SIGHUP reloads the file; an invalid file changes nothing. In a
directory, all files that end in .yaml, .yml or .json form one list.

Exit codes: that of the command; 75 the ID is in use by a live process; 76 the ID was taken over or
deregistered, or the endpoints lead to a wrong cluster; 77 the cluster is unreachable, has no leader
or rejected the request; 124 --timeout expired; 126 the command is not executable; 127 it was not
found. With 75, 77, 126 and 127 the command was not run.

Examples:
  tenure register web --port 8080 --kill-mode mixed -- ./server --listen 8080
  tenure register web --port 8080 --check http:/healthz --every 5s -- ./server
  tenure register web --port http=8080 --port metrics=9100 --tag canary \\
      --version 2.1 -- ./server
  tenure register cache --port 6379 --check tcp
  tenure register db --host 10.0.0.9 --port 5432 --remote --check tcp
  tenure register --file services.yaml
  tenure register --file /etc/tenure/services.d --dry-run";

/// The flags that apply only to a command, which a remote instance cannot have.
const OF_COMMAND: [&str; 5] = ["shutdown_delay", "kill_mode", "stop_timeout", "timeout", "keep_background"];

#[derive(Args)]
#[command(after_help = EXAMPLES)]
#[command(group = ArgGroup::new("of_command").args(OF_COMMAND).multiple(true).conflicts_with("remote"))]
pub struct Register {
    #[command(flatten)]
    description: Description,
    /// YAML or JSON file with a list of instances, or a directory of such files; SIGHUP reloads it
    #[arg(long, value_name = "FILE", conflicts_with_all = description::argument_ids())]
    file: Option<PathBuf>,
    /// Do not reload the file: without a command, SIGHUP then ends the registration
    #[arg(long, requires = "file", conflicts_with = "port")]
    no_reload: bool,
    /// Validate and list the instances, without contacting the cluster or running anything
    #[arg(long)]
    dry_run: bool,
    /// Replace a live instance with the same ID
    #[arg(long)]
    takeover: bool,
    /// Start CMD without waiting for the cluster, and retry the registration until it succeeds
    #[arg(long)]
    no_wait: bool,
    /// Delay between deregistering and signalling CMD, in which callers notice [default: as the cluster
    /// says: 2s, or longer while DNS or a projection can cache the address]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "command")]
    shutdown_delay: Option<Duration>,
    #[command(flatten)]
    stop: StopOptions,
    #[command(flatten)]
    endpoints: Endpoints,
    /// Command to run while registered
    #[arg(last = true, value_name = "CMD", conflicts_with = "remote")]
    command: Vec<OsString>,
}

impl Register {
    /// Registers the instances, and keeps the local ones registered until the command exits or,
    /// without a command, until a signal arrives. Returns the command's exit code, or 0 without a
    /// command. Fails if all local instances are lost. Remote instances stay registered.
    pub async fn run(self) -> Result<u8, Failure> {
        let planned = self.plan().map_err(Failure::usage)?;
        if self.dry_run {
            for plan in &planned {
                print_line(&escape(&format!("would register {}", plan.name())))?;
            }
            return Ok(0);
        }

        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let first = planned.iter().find(|plan| !plan.registration.remote).map(Planned::name);
        let instances = Instances::new(client.clone());
        let mut keeper = Keeper::new(client, &instances, planned, self.takeover);

        let Some(first) = first else {
            if self.no_wait {
                keeper.register_eventually().await;
            } else {
                keeper.register().await?;
            }
            return Ok(0);
        };

        let result = self.keep_registered(keeper, &instances, first).await;
        let leave = async {
            let failure = match result {
                Ok(0) => crate::child::daemon_failure().map(str::to_owned),
                Ok(code) => Some(format!("the command exited with code {code}")),
                Err(_) => None,
            };
            if let Some(note) = failure {
                let _ = tokio::time::timeout(WITHDRAW_TIMEOUT, instances.report_failure(&note)).await;
            }
            if matches!(result, Ok(0)) && crate::child::has_ended_unaided() {
                instances.finish(|_| true);
            }
            instances.withdraw(|_| true).await
        };
        release_or_warn(leave, "the instance will be marked as lost after its TTL").await;
        result
    }

    /// Returns the instances from the file or the flags.
    fn plan(&self) -> Result<Vec<Planned>, String> {
        let Some(path) = &self.file else {
            let plan = self.description.plan()?;
            // No retry could register an instance that exceeds the server's limits.
            if self.no_wait || self.dry_run {
                plan.check_limits()?;
            }
            return Ok(vec![plan]);
        };

        let planned = file::read(path)?;
        if planned.is_empty() {
            return Err(format!("{}: the list of instances is empty", path.display()));
        }
        if planned.iter().all(|plan| plan.registration.remote) && !self.command.is_empty() {
            return Err("the file lists only remote instances, which have no command".to_owned());
        }
        Ok(planned)
    }

    /// Registers the instances and waits for the end. The caller must withdraw them.
    async fn keep_registered(
        self,
        mut keeper: Keeper<'_>,
        instances: &Instances,
        first: Name,
    ) -> Result<u8, Failure> {
        // Listen from now on, so that no signal is lost between registering and waiting.
        let (mut signals, reloads) = self.listen().map_err(Failure::before_command)?;
        // Reaps the scripts of checks and their orphans. While a command runs, `Running` does that.
        let mut children = Children::adopt().map_err(Failure::before_command)?;

        if !self.no_wait {
            tokio::select! {
                biased;
                result = children.reap_during(keeper.register_patiently()) => result.map_err(Failure::before_command)?,
                signal = signals.next_unmerged() => {
                    let signal = signals::name(signal);
                    return Err(Failure::not_acquired(format!("received {signal} before the registration")));
                }
            }
        }

        let keeping = keeper.run(reloads);
        if !self.command.is_empty() {
            return self.run_command(keeping, instances, first).await;
        }

        warn("no command was given; the registration lasts until tenure is stopped");
        tokio::select! {
            _ = signals.next_unmerged() => Ok(0),
            reason = children.reap_during(keeping) => Err(Failure::lost(reason)),
        }
    }

    fn listen(&self) -> Result<(Signals, Option<Reloads>), Failure> {
        let reloaded = self.file.clone().filter(|_| !self.no_reload);
        let Some(path) = reloaded else { return Ok((Signals::listen()?, None)) };
        let (signals, hangups) = Signals::with_reloads()?;
        Ok((signals, Some(Reloads { path, hangups })))
    }

    /// Runs the command, and stops it if `keeping` reports a loss. A termination signal takes the
    /// instances out of rotation first.
    async fn run_command(
        self,
        keeping: impl Future<Output = String>,
        instances: &Instances,
        first: Name,
    ) -> Result<u8, Failure> {
        // With several instances, the command's environment names only the first.
        let mut environment = vec![("TENURE_SERVICE", first.service), ("TENURE_INSTANCE", first.id)];
        environment.extend(self.endpoints.environment());
        let job = Job { command: self.command, environment, held: None, options: self.stop };

        // Once the instances are leaving, nothing may register them again or report them as lost.
        let (keeping, keeper) = abortable(keeping);
        let loss = async {
            let Ok(reason) = keeping.await else { return std::future::pending().await };
            Lost { reason, grace: REPLACED_GRACE }
        };

        // Deregister instead of draining: unlike a drain, that cannot hit a successor with this ID.
        let leave = async {
            keeper.abort();
            let needed_delay = instances.shutdown_delay();
            let withdrawal = tokio::time::timeout(WITHDRAW_TIMEOUT, instances.withdraw(|_| true)).await;
            let delay = self.shutdown_delay.unwrap_or_else(needed_delay);
            match withdrawal {
                Ok(Ok(())) => {
                    warn(&format!("deregistered; stopping the command in {}s", delay.as_secs_f64()))
                }
                Ok(Err(error)) => warn(&format!("cannot deregister before stopping the command: {error}")),
                Err(_) => warn("cannot deregister before stopping the command: no response"),
            }
            tokio::time::sleep(delay).await;
        };

        let mut running = Running::start(job).await?;
        let no_stop_request = std::future::pending();
        running.wait_delaying_stop(loss, no_stop_request, leave).await
    }
}
