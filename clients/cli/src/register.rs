//! The subcommand `register`, which registers a service instance while a command runs.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use tenure_client::{Client, Registered};
use tenure_proto::tenure::v1::register_response::Outcome;
use tenure_proto::tenure::v1::{Endpoint, RegisterRequest, Registration};

use crate::check::Checks;
use crate::endpoints::Endpoints;
use crate::failure::Failure;
use crate::lock::release_or_warn;
use crate::output::print_line;
use crate::running::{Job, Lost, Running, warn};
use crate::{duration, signals, whoami};

const EXAMPLES: &str = "\
The instance is registered when the command starts and deregistered when it exits. If the registry
is unreachable, the command keeps running and is registered again later. If another process takes
over the ID, the command receives SIGTERM.

With --check, the instance receives traffic after the first passing check, until three consecutive
checks fail. For HTTP, status 2xx passes and 429 is a warning. For a script, exit code 0 passes and
1 is a warning.

With --remote, registers an external instance, such as a managed database, until `tenure
deregister`. The members run the health check that is set by `tenure policy service`.

Exit codes: that of the command; 75 the ID is in use by a live process; 76 the ID was taken over
while the command ran; 77 the cluster is unreachable, has no leader or rejected the request; 126 the
command is not executable; 127 it was not found. With 75, 77, 126 and 127 the command was not run.

Examples:
  tenure register web --port 8080 -- ./server --listen 8080
  tenure register web --port 8080 --check http:/healthz --every 5s -- ./server
  tenure register db --host 10.0.0.9 --port 5432 --remote
  tenure register web --id web-7 --host 10.0.0.7 --port 8080 --label canary=true --zone a -- ./server";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Register {
    /// Name of the service
    service: String,
    /// Instance ID, unique within the service [default: HOST:PORT]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Host to advertise [default: hostname]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Port to advertise
    #[arg(long, value_name = "PORT")]
    port: u16,
    /// Label for filtering lookups; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Zone of the instance, for filtering lookups
    #[arg(long, value_name = "ZONE", default_value = "", hide_default_value = true)]
    zone: String,
    /// Relative load-balancing weight
    #[arg(long, value_name = "N", default_value_t = 100)]
    weight: u16,
    /// Time without a heartbeat after which the instance is marked as lost
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration::parse_ttl)]
    ttl: Duration,
    #[command(flatten)]
    checks: Checks,
    /// Replace a live instance with the same ID
    #[arg(long)]
    takeover: bool,
    /// Register an external instance that the members health-check, without running a command
    #[arg(long, requires = "host", conflicts_with_all = ["command", "check", "takeover", "keep_background"])]
    remote: bool,
    /// Do not stop the background processes of CMD, such as daemons, when it exits
    #[arg(long)]
    keep_background: bool,
    #[command(flatten)]
    endpoints: Endpoints,
    /// Command to run while registered
    #[arg(last = true, required_unless_present = "remote", value_name = "CMD")]
    command: Vec<OsString>,
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Register {
    /// Registers the instance for as long as the command runs, and returns the command's exit code.
    pub async fn run(self) -> Result<u8, Failure> {
        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let host = self.host.clone().unwrap_or_else(whoami::hostname);
        let id = self.id.clone().unwrap_or_else(|| format!("{host}:{}", self.port));
        if self.remote {
            return self.register_remote(&client, host, id).await;
        }

        let mut instance = client.registry().instance(&self.service, &id).endpoint("", &host, self.port);
        instance = instance.zone(&self.zone).weight(self.weight).ttl(self.ttl);
        for (key, value) in &self.label {
            instance = instance.label(key, value);
        }
        // Without --host, check loopback, as the command might listen only there.
        let check_host = self.host.as_deref().unwrap_or("127.0.0.1");
        instance = self.checks.apply(instance, check_host, self.port);
        if self.takeover {
            instance = instance.takeover();
        }

        let registered =
            signals::unless_signalled(instance.register()).await.map_err(Failure::before_command)?;
        let registered = registered.map_err(|signal| {
            let name = signals::name(signal);
            Failure::not_acquired(format!("received {name} before {id} of {} was registered", self.service))
        })?;
        let registered = registered.map_err(|error| match error.reason() {
            tenure_client::ALREADY_REGISTERED => Failure::not_acquired(error),
            _ => Failure::from(error).before_command(),
        })?;
        warn(&format!("registered as {id} of {}", self.service));

        let variables = [("TENURE_SERVICE", self.service.clone()), ("TENURE_INSTANCE", id)];
        let environment = variables.into_iter().chain(self.endpoints.environment()).collect();
        let job =
            Job { command: self.command, environment, held: None, keep_background: self.keep_background };
        let result = match Running::start(job) {
            Ok(running) => running.wait(wait_for_takeover(&registered), std::future::pending()).await,
            Err(failure) => Err(failure),
        };

        release_or_warn(registered.deregister(), "the instance will be marked as lost after its TTL").await;
        result
    }

    /// Registers an external instance that the servers health-check. Runs no command.
    async fn register_remote(self, client: &Client, host: String, id: String) -> Result<u8, Failure> {
        let name = format!("{id} of {}", self.service);
        let registration = Registration {
            service: self.service,
            id,
            incarnation: duration::now_unix_ms(),
            endpoints: vec![Endpoint { host, port: self.port.into(), ..Endpoint::default() }],
            labels: self.label.into_iter().collect(),
            zone: self.zone,
            weight: Some(self.weight.into()),
            ttl_s: i64::try_from(self.ttl.as_secs()).unwrap_or(i64::MAX),
            remote: true,
            ..Registration::default()
        };

        // Replace any earlier registration with this ID, because it describes the same instance.
        let request = RegisterRequest {
            registration: Some(registration),
            takeover: true,
            ..RegisterRequest::default()
        };
        match client.admin().register(request).await?.outcome() {
            Outcome::Registered => {
                print_line(&format!("registered {name}; `tenure show` displays its health"))?;
                Ok(0)
            }
            _ => Err(Failure::failed(format!("{name} was registered or removed concurrently; retry"))),
        }
    }
}

/// Waits until another process takes over the instance's ID.
async fn wait_for_takeover(registered: &Registered) -> Lost {
    registered.replaced().await;
    let reason = "another process was registered under this ID".to_owned();
    Lost { reason, grace: Duration::from_secs(10) }
}
