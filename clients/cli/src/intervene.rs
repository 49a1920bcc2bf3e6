//! Operator interventions: `break`, `transfer`, `drain`, `undrain`, `maintenance`, `deregister` and
//! `kill`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use tenure_client::proto::tenure::v1::set_instance_request::Change;
use tenure_client::proto::tenure::v1::set_instance_response::Outcome;
use tenure_client::proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, whole_seconds};

use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{instances, print_line, warn};
use crate::{duration, labels, show};

const BREAK: &str = "\
Revokes only the grant with this fencing token, so a newer holder is never revoked by accident.
`tenure show NAME` prints the token. The holder is notified, and its guarded writes fail. The next
holder waits for the revoked holder to stop, for at most one session TTL. There is no such wait if
the revoked holder uses an older client. If the holder is known to be dead, pass --skip-delay,
which also works in a second call.

Examples:
  tenure break jobs/nightly --token 812 --reason 'the host is dead'";

const TRANSFER: &str = "\
Requests a handover from the leader. The old term ends and the new one starts in the same revision.
A leader that misses the deadline keeps its leadership, unless --force is set: it is then deposed,
and the successor waits for the deposed leader to stop, for at most one session TTL.

Examples:
  tenure transfer db/main --to n2
  tenure transfer db/main --to n2 --deadline 60s --force";

const DEREGISTER: &str = "\
Removes an instance immediately, and discards its drain, maintenance and weight. If it runs under `tenure register`, its command receives SIGTERM.

Examples:
  tenure deregister db 10.0.0.9:5432";

const MAINTENANCE: &str = "\
An instance in maintenance receives no traffic, also after a restart, until the maintenance is ended.

Examples:
  tenure maintenance web web-7 on
  tenure maintenance web web-7 off";

const DRAIN: &str = "\
The instance stays drained after the deadline and after a restart, until `tenure undrain`.

Examples:
  tenure drain web web-7 --deadline 2m --reason 'new kernel'
  tenure undrain web web-7";

#[derive(Args)]
#[command(after_help = BREAK)]
pub struct Break {
    /// Name of the lock
    name: String,
    /// Fencing token of the grant to revoke
    #[arg(long, value_name = "TOKEN")]
    token: i64,
    /// Reason to report to the holder and to observers
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Session ID in hexadecimal, to select among shared holders with the same token
    #[arg(long, value_name = "SESSION", value_parser = crate::arguments::parse_id, requires = "owner")]
    session: Option<i64>,
    /// Owner ID, to select among shared holders with the same token
    #[arg(long, value_name = "ID", requires = "session")]
    owner: Option<String>,
    /// Grant the lock immediately, without waiting for the holder to stop or for the lock delay
    #[arg(long)]
    skip_delay: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Break {
    /// Revokes the grant with the given fencing token. Fails if that grant has already ended.
    pub async fn run(self) -> Result<(), Failure> {
        let request = BreakLockRequest {
            name: self.name.clone(),
            token: self.token,
            reason: self.reason,
            by: labels::operator(),
            skip_delay: self.skip_delay,
            session_id: self.session.unwrap_or_default(),
            owner_id: self.owner.unwrap_or_default(),
        };
        let response = self.endpoints.client()?.admin().break_lock(request).await?;

        announce_wait(response.max_wait_s);
        if response.broken {
            print_line("broken")
        } else {
            let text = format!("lock {} is no longer held with token {}", self.name, self.token);
            Err(Failure::failed(text))
        }
    }
}

/// Prints how long the next holder may have to wait for the revoked holder to stop.
fn announce_wait(max_wait_s: i64) {
    if max_wait_s > 0 {
        let wait = duration::format_seconds(max_wait_s);
        warn(&format!(
            "successors wait up to {wait} for the holder to stop, and then until any lock delay expires"
        ));
    }
}

/// Prints how long the successor may have to wait for the former leader to confirm that it has
/// stopped: the TTL of the leader's session. Prints nothing if the session cannot be read.
async fn announce_confirmation_wait(client: &Client, session: i64) {
    if let Ok(response) = client.admin().session(GetSessionRequest { session }).await {
        announce_wait(response.session.map_or(0, |session| session.ttl));
    }
}

#[derive(Args)]
#[command(after_help = TRANSFER)]
pub struct Transfer {
    /// Name of the election
    name: String,
    /// ID of the candidate that should become the leader
    #[arg(long, value_name = "ID")]
    to: String,
    /// Time limit for the handover
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse)]
    deadline: Duration,
    /// Depose the leader if it misses the deadline
    #[arg(long)]
    force: bool,
    /// Start the successor at the deadline, without waiting for the deposed leader to stop or for
    /// the lock delay
    #[arg(long, requires = "force")]
    skip_delay: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Transfer {
    /// Requests a leadership transfer and prints its progress until it completes or is aborted.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;

        // The transfer ID must be unique, so it combines the host name, the process ID and the
        // current leader's fencing token.
        let ElectionTerm { token, leader, .. } =
            show::inspect_election(&client, &self.name).await?.term.unwrap_or_default();
        let request = TransferRequest {
            name: self.name.clone(),
            transfer_id: format!("{}:{}:{token}", labels::hostname(), std::process::id()),
            to_candidate_id: self.to.clone(),
            deadline_s: whole_seconds(self.deadline).max(1),
            force: self.force,
            skip_delay: self.skip_delay,
            requested_by: labels::operator(),
            ..TransferRequest::default()
        };

        let mut events = client.admin().transfer(request);
        loop {
            let event = events.next().await?;
            match event.phase() {
                Phase::Requested => print_line("requested a handover from the leader")?,
                Phase::Vacant => {
                    print_line("the leader's term has ended; waiting for the successor")?;
                    // Only a leader with an acquisition ID confirms that it has stopped.
                    if let Some(leader) = &leader
                        && leader.acquisition_id != 0
                        && !self.skip_delay
                    {
                        announce_confirmation_wait(&client, leader.session_id).await;
                    }
                }
                Phase::Committed => return print_line(&format!("{} leads, epoch {}", self.to, event.epoch)),
                Phase::Forced => {
                    return print_line(&format!(
                        "{} leads, epoch {}, after the old leader was deposed or lost",
                        self.to, event.epoch
                    ));
                }
                Phase::Aborted => return Err(Failure::failed(abort_message(event.reason(), &self.to))),
                Phase::Progress | Phase::Unspecified => {}
            }
        }
    }
}

fn abort_message(reason: Reason, to: &str) -> String {
    match reason {
        Reason::Deadline => {
            "the leader did not hand over before the deadline; use --force to depose it".to_owned()
        }
        Reason::TargetGone => format!("{to} is not an eligible candidate"),
        Reason::Superseded => "another candidate was elected during the transfer".to_owned(),
        Reason::Busy => "another transfer is in progress".to_owned(),
        Reason::NoLeader => "the election has no leader".to_owned(),
        Reason::None => "the transfer was aborted".to_owned(),
    }
}

#[derive(Args)]
#[command(after_help = DEREGISTER)]
pub struct Deregister {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Deregister {
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;

        // An unknown ID is not an error, so that scripts can repeat the subcommand.
        if !instances::may_exist(&client, &self.service, &self.id).await? {
            return print_line(&format!("nothing was removed: {}", not_found(&self.service, &self.id)));
        }

        let text = format!("deregistered instance {} of service {}", self.id, self.service);
        // Incarnation 0 matches any incarnation, and also discards the ID's saved overrides.
        let request = DeregisterRequest { service: self.service, id: self.id, incarnation: 0 };
        client.admin().deregister(request).await?;
        print_line(&text)
    }
}

#[derive(Args)]
#[command(after_help = DRAIN)]
pub struct Drain {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    /// Grace period for in-flight requests
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse)]
    deadline: Duration,
    /// Reason to display with the instance
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Drain even if fewer instances would remain than the service's policy requires
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Undrain {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[command(after_help = MAINTENANCE)]
pub struct Maintenance {
    /// Name of the service
    service: String,
    /// ID of the instance
    id: String,
    /// Start or end the maintenance
    #[arg(value_enum, default_value_t = Switch::On)]
    state: Switch,
    /// Start the maintenance even if fewer instances would remain than the service's policy requires
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Switch {
    On,
    Off,
}

impl Maintenance {
    pub async fn run(self) -> Result<(), Failure> {
        let change = Change::Maintenance(self.state == Switch::On);
        update_instance(&self.endpoints, self.service, self.id, change, self.force).await
    }
}

impl Drain {
    pub async fn run(self) -> Result<(), Failure> {
        let drain = tenure_client::proto::tenure::v1::Drain {
            deadline_s: whole_seconds(self.deadline).max(1),
            reason: self.reason,
            persistent: true,
            ..Default::default()
        };
        update_instance(&self.endpoints, self.service, self.id, Change::Drain(drain), self.force).await
    }
}

impl Undrain {
    pub async fn run(self) -> Result<(), Failure> {
        let force = false;
        update_instance(&self.endpoints, self.service, self.id, Change::Undrain(true), force).await
    }
}

/// Applies `change` to an instance. `force` overrides the service's minimum of available instances.
async fn update_instance(
    endpoints: &Endpoints,
    service: String,
    id: String,
    change: Change,
    force: bool,
) -> Result<(), Failure> {
    let instance = format!("{id} of {service}");
    let not_found = not_found(&service, &id);
    let is_drain = matches!(change, Change::Drain(_));
    let resumes_traffic = matches!(change, Change::Undrain(_) | Change::Maintenance(false));
    let request = SetInstanceRequest { service, id, change: Some(change), force, if_revision: 0 };
    let response = endpoints.client()?.admin().set_instance(request).await?;

    match response.outcome() {
        Outcome::Set | Outcome::Unspecified => {
            let updated = response.instance.unwrap_or_default();
            let has_persistent_drain = updated.drain.as_ref().is_some_and(|drain| drain.persistent);
            if is_drain && !has_persistent_drain {
                warn(
                    "a member runs an earlier version, so the drain ends when the instance restarts; \
                     upgrade all members",
                );
            }
            if resumes_traffic && !updated.routable {
                warn(&format!("{instance} still receives no traffic; `tenure why SERVICE` gives the reason"));
            }
            print_line("done")
        }
        Outcome::NotRegistered => Err(Failure::failed(not_found)),
        Outcome::MinAvailable => {
            let remaining = response.routable;
            Err(Failure::failed(format!(
                "only {remaining} routable instances would remain; use --force to proceed anyway"
            )))
        }
        Outcome::Changed => {
            Err(Failure::failed(format!("instance {instance} was modified concurrently; retry")))
        }
    }
}

fn not_found(service: &str, id: &str) -> String {
    format!("instance {id} of {service} not found; `tenure show {service}` lists the instances")
}

#[derive(Args)]
pub struct Kill {
    /// Session ID in hexadecimal, as shown by `tenure ls sessions`
    #[arg(value_parser = crate::arguments::parse_id)]
    session: i64,
    /// Reason to report to observers of the session's grants
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Start successors immediately, without waiting for the owner to stop or for lock delays
    #[arg(long)]
    skip_delay: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Kill {
    pub async fn run(self) -> Result<(), Failure> {
        let session = self.session;
        let reason = self.reason;
        let request =
            KillSessionRequest { session, reason, by: labels::operator(), skip_delay: self.skip_delay };
        let response = self.endpoints.client()?.admin().kill_session(request).await?;

        announce_wait(response.max_wait_s);
        if response.killed {
            print_line("killed")
        } else {
            Err(Failure::failed(format!("session {session:x} not found")))
        }
    }
}
