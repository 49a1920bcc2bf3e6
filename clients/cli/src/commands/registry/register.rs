//! The subcommand `register`, which keeps instances registered while a command or `tenure` itself
//! runs, or hands them over to the members' health checks.

mod address;
mod description;
mod file;
mod remote;

use std::cell::Cell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use tenure_client::{Client, Error, Registered};

use self::description::{Description, Planned};
use crate::child::options::StopOptions;
use crate::child::{Job, Lost, Running};
use crate::commands::locks::lock::release_or_warn;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::output::warn;
use crate::signals::{self, Signals};

/// Time to wait for the deregistration before the command is stopped regardless.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that the command has to stop after its instance was removed or taken over.
const REPLACED_GRACE: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
The instance is registered when the command starts. On SIGTERM it is deregistered first, and the
command receives the signal after --shutdown-delay; a later signal kills the command. If the
registry is unreachable, the command keeps running and is registered again later. If another process
takes over the ID, the command receives SIGTERM.

Without a command, keeps a service that already runs registered until tenure is stopped.

With --check, the instance receives traffic after the first passing check, until three consecutive
checks fail. For HTTP, status 2xx passes and 429 is a warning. For a script, exit code 0 passes and
1 is a warning.

With --remote, registers an external instance, such as a managed database, until `tenure
deregister`, and exits. The members run the health check, which is the same for all remote instances
of a service. Repeating the command changes nothing.

With --file, registers every instance in a YAML or JSON list. The keys are `service` and the names of
the flags from --id to --remote.

Exit codes: that of the command; 75 the ID is in use by a live process; 76 the ID was taken over or
deregistered; 77 the cluster is unreachable, has no leader or rejected the request; 124 --timeout
expired; 126 the command is not executable; 127 it was not found. With 75, 77, 126 and 127 the
command was not run.

Examples:
  tenure register web --port 8080 --kill-mode mixed -- ./server --listen 8080
  tenure register web --port 8080 --check http:/healthz --every 5s -- ./server
  tenure register web --port http=8080 --port metrics=9100 --tag canary --version 2.1 -- ./server
  tenure register cache --port 6379 --check tcp
  tenure register db --host 10.0.0.9 --port 5432 --remote --check tcp
  tenure register --file services.yaml";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Register {
    #[command(flatten)]
    description: Description,
    /// YAML or JSON file with a list of instances to register
    #[arg(long, value_name = "FILE", conflicts_with_all = description::argument_ids())]
    file: Option<PathBuf>,
    /// Replace a live instance with the same ID
    #[arg(long)]
    takeover: bool,
    /// Delay between deregistering and signalling CMD, so that clients can stop sending requests
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration::parse, requires = "command")]
    shutdown_delay: Duration,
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
        let planned = match &self.file {
            Some(path) => file::read(path).map_err(Failure::usage)?,
            None => vec![self.description.plan().map_err(Failure::usage)?],
        };
        let (remote, local): (Vec<_>, Vec<_>) =
            planned.into_iter().partition(|plan| plan.registration.remote);
        if local.is_empty() && !self.command.is_empty() {
            return Err(Failure::usage("the file lists only remote instances, which have no command"));
        }

        let client = self.endpoints.client().map_err(Failure::before_command)?;
        if local.is_empty() {
            return remote::register(&client, remote, self.takeover).await.map(|()| 0);
        }
        remote::register(&client, remote, self.takeover).await.map_err(Failure::before_command)?;

        // Listen from now on, so that no signal is lost between registering and waiting.
        let mut signals = Signals::listen().map_err(Failure::before_command)?;
        let mut instances = Instances::default();
        let registered = tokio::select! {
            biased;
            result = instances.register(&client, local, self.takeover) => result,
            signal = signals.next() => {
                Err(Failure::not_acquired(format!("received {} before the registration", signals::name(signal))))
            }
        };

        let result = match registered {
            Err(failure) => Err(failure),
            Ok(()) if self.command.is_empty() => {
                warn("no command was given; the registration lasts until tenure is stopped");
                tokio::select! {
                    _ = signals.next() => Ok(0),
                    lost = instances.wait_for_loss() => Err(Failure::lost(lost.reason)),
                }
            }
            Ok(()) => self.run_command(&instances).await,
        };

        release_or_warn(instances.withdraw(), "the instance will be marked as lost after its TTL").await;
        result
    }

    /// Runs the command. A termination signal takes the instances out of rotation first.
    async fn run_command(self, instances: &Instances) -> Result<u8, Failure> {
        // With several instances, the command's environment names only the first.
        let mut environment = Vec::new();
        if let Some(first) = instances.all.first() {
            environment.push(("TENURE_SERVICE", first.service.clone()));
            environment.push(("TENURE_INSTANCE", first.id.clone()));
        }
        environment.extend(self.endpoints.environment());
        let job = Job { command: self.command, environment, held: None, options: self.stop };

        // Deregister instead of draining: unlike a drain, that cannot hit a successor with this ID.
        let leave = async {
            match tokio::time::timeout(WITHDRAW_TIMEOUT, instances.withdraw()).await {
                Ok(Ok(())) => warn(&format!(
                    "deregistered; stopping the command in {}s",
                    self.shutdown_delay.as_secs_f64()
                )),
                Ok(Err(error)) => warn(&format!("cannot deregister before stopping the command: {error}")),
                Err(_) => warn("cannot deregister before stopping the command: no response"),
            }
            tokio::time::sleep(self.shutdown_delay).await;
        };

        let running = Running::start(job).await?;
        let no_stop_request = std::future::pending();
        running.wait_delaying_stop(instances.wait_for_loss(), no_stop_request, leave).await
    }
}

/// The instances whose heartbeats this process sends.
#[derive(Default)]
struct Instances {
    all: Vec<LocalInstance>,
    /// The heartbeats have been stopped on purpose.
    leaving: Cell<bool>,
    /// The registry has confirmed the removal of all instances.
    withdrawn: Cell<bool>,
}

struct LocalInstance {
    service: String,
    id: String,
    registered: Registered,
}

impl Instances {
    /// Registers the instances in order. After a failure, the caller must withdraw the earlier ones.
    async fn register(
        &mut self,
        client: &Client,
        planned: Vec<Planned>,
        takeover: bool,
    ) -> Result<(), Failure> {
        let needs_host = planned.iter().any(Planned::needs_host);
        let default_host = if needs_host { address::detect(client).await } else { String::new() };

        for plan in planned {
            let service = plan.registration.service.clone();
            let id = plan.registration.id.clone();
            let instance = plan.into_instance(client, &default_host);
            let instance = if takeover { instance.takeover() } else { instance };

            let registered = instance.register().await.map_err(|error| match error.reason() {
                tenure_client::ALREADY_REGISTERED => Failure::not_acquired(format!(
                    "instance {id} of {service} is already registered by another process; \
                     if this is a restart, pass --takeover or wait for the TTL"
                )),
                _ => Failure::from(error).before_command(),
            })?;
            warn(&format!("registered as {id} of {service}"));
            self.all.push(LocalInstance { service, id, registered });
        }
        Ok(())
    }

    /// Deregisters all instances, unless that has succeeded before.
    async fn withdraw(&self) -> Result<(), Error> {
        self.leaving.set(true);
        if !self.withdrawn.get() {
            let results = join_all(self.all.iter().map(|instance| instance.registered.withdraw())).await;
            results.into_iter().collect::<Result<(), Error>>()?;
            self.withdrawn.set(true);
        }
        Ok(())
    }

    /// Waits until others have deregistered or taken over every instance.
    async fn wait_for_loss(&self) -> Lost {
        let wait = async |LocalInstance { service, id, registered }: &LocalInstance| {
            registered.replaced().await;
            // Stopping the heartbeats on purpose also ends the wait above, but is not a loss.
            if self.leaving.get() {
                std::future::pending::<()>().await;
            }

            let reason = if registered.was_removed() {
                "the instance was deregistered"
            } else {
                "another process was registered under this ID"
            };
            if self.all.len() > 1 {
                warn(&format!("{id} of {service}: {reason}"));
            }
            reason
        };

        let reasons = join_all(self.all.iter().map(wait)).await;
        let reason = match reasons[..] {
            [reason] => reason,
            _ => "all instances were deregistered or taken over",
        };
        Lost { reason: reason.to_owned(), grace: REPLACED_GRACE }
    }
}
