//! The verb `register`, which runs a command and lists it in the registry meanwhile.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use tenure_client::{Client, Registered};
use tenure_proto::tenure::v1::register_response::Outcome;
use tenure_proto::tenure::v1::{Endpoint, RegisterRequest, Registration};

use crate::check::Checks;
use crate::endpoints::Endpoints;
use crate::failure::Failure;
use crate::lock::give_back;
use crate::output::say;
use crate::running::{Lost, Running, Work, warn};
use crate::{signals, span, whoami};

const EXAMPLES: &str = "\
The command is registered once it is started, and deregistered once it has ended. If the registry cannot be reached meanwhile it
goes on, and is registered again. If another process takes its id it gets SIGTERM.

With --check, it is sent work once a check has passed, and no more after three have failed in a row. For http a status of 2xx passes and
429 is a warning; a script passes with exit code 0, and 1 is a warning.

With --remote, an instance elsewhere that can run nothing, such as a managed database, is registered until `tenure deregister`. The members
check its health as `tenure policy service` says.

Exit codes: the command's own; 75 a live process has the id; 76 its id was taken while the command ran; 77 no member answered, there was
no leader, or the cluster refused; 126, 127 the command cannot be run, or is not there. With 75, 77, 126 and 127 it was not run.

Examples:
  tenure register web --port 8080 -- ./server --listen 8080
  tenure register web --port 8080 --check http:/healthz --every 5s -- ./server
  tenure register db --host 10.0.0.9 --port 5432 --remote
  tenure register web --id web-7 --host 10.0.0.7 --port 8080 --label canary=true --zone a -- ./server";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Register {
    /// The service that the command is an instance of
    service: String,
    /// Unique within the service [default: this host's name and the port]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// The host where it listens [default: this host's name]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// The port where it listens
    #[arg(long, value_name = "PORT")]
    port: u16,
    /// A label by which lookups can select it; may be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// The zone that it runs in, by which lookups can select it
    #[arg(long, value_name = "ZONE", default_value = "", hide_default_value = true)]
    zone: String,
    /// Its share of the work relative to others
    #[arg(long, value_name = "N", default_value_t = 100)]
    weight: u16,
    /// After how long it counts as lost when it is not heard of
    #[arg(long, value_name = "SPAN", default_value = "15s", value_parser = span::ttl)]
    ttl: Duration,
    #[command(flatten)]
    checks: Checks,
    /// Replace one of the same id that still counts as alive
    #[arg(long)]
    takeover: bool,
    /// Register an instance elsewhere, which the members check, and run no command
    #[arg(long, requires = "host", conflicts_with_all = ["command", "check", "takeover", "keep_background"])]
    remote: bool,
    /// Leave running what CMD started in the background, such as a daemon; it is stopped otherwise
    #[arg(long)]
    keep_background: bool,
    #[command(flatten)]
    endpoints: Endpoints,
    /// Command to run while registered
    #[arg(last = true, required_unless_present = "remote", value_name = "CMD")]
    command: Vec<OsString>,
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Register {
    pub async fn run(self) -> Result<u8, Failure> {
        let client = self.endpoints.client().map_err(Failure::before_command)?;
        let host = self.host.clone().unwrap_or_else(whoami::host);
        let id = self.id.clone().unwrap_or_else(|| format!("{host}:{}", self.port));
        if self.remote {
            return self.register_remote(&client, host, id).await;
        }
        let mut instance = client.registry().instance(&self.service, &id).endpoint("", &host, self.port);
        instance = instance.zone(&self.zone).weight(self.weight).ttl(self.ttl);
        for (key, value) in &self.label {
            instance = instance.label(key, value);
        }
        // Without --host, the command may listen on this machine's own address only.
        let near = self.host.as_deref().unwrap_or("127.0.0.1");
        instance = self.checks.apply(instance, near, self.port);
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
        let own = [("TENURE_SERVICE", self.service.clone()), ("TENURE_INSTANCE", id)];
        let environment = own.into_iter().chain(self.endpoints.environment()).collect();
        let work =
            Work { command: self.command, environment, held: None, keep_background: self.keep_background };
        let ended = match Running::start(work) {
            Ok(running) => running.end(replaced(&registered), std::future::pending()).await,
            Err(failure) => Err(failure),
        };
        give_back(registered.deregister(), "it counts as lost when its time is over").await;
        ended
    }
}

impl Register {
    async fn register_remote(self, client: &Client, host: String, id: String) -> Result<u8, Failure> {
        let name = format!("{id} of {}", self.service);
        let registration = Registration {
            service: self.service,
            id,
            incarnation: span::now_unix_ms(),
            endpoints: vec![Endpoint { host, port: self.port.into(), ..Endpoint::default() }],
            labels: self.label.into_iter().collect(),
            zone: self.zone,
            weight: Some(self.weight.into()),
            ttl_s: i64::try_from(self.ttl.as_secs()).unwrap_or(i64::MAX),
            remote: true,
            ..Registration::default()
        };
        // An earlier registration under this id describes the same instance.
        let request = RegisterRequest {
            registration: Some(registration),
            takeover: true,
            ..RegisterRequest::default()
        };
        match client.operate().register(request).await?.outcome() {
            Outcome::Registered => {
                say(&format!("registered {name}; `tenure show` says what the members find"))?;
                Ok(0)
            }
            _ => Err(Failure::failed(format!(
                "{name} was registered or removed by somebody else just now; try again"
            ))),
        }
    }
}

async fn replaced(registered: &Registered) -> Lost {
    registered.replaced().await;
    let why = "another process was registered under this id".to_owned();
    Lost { why, grace: Duration::from_secs(10) }
}
