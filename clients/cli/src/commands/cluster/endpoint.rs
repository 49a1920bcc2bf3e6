//! The `endpoint` subcommands, which query the state of individual members.

mod liveness;

use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tenure_client::{Client, Error};
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::StatusRequest;
use tonic::metadata::MetadataMap;

use super::member;
use crate::commands::diagnosis::doctor;
use crate::connection::{Endpoints, MemberStatus, describe_waiting, fetch_statuses};
use crate::failure::{Failure, Obstacle};
use crate::output::table::{Column, Table};
use crate::output::{self, Output, warn};

const HEALTH: &str = "\
A member is healthy if it can serve a linearizable read and no alarm is active. A learner cannot
serve such reads and only needs to know the leader.

With --live, a member only has to respond and have a working disk, as on its page /livez. That needs
no quorum and no login, so it suits a supervisor that restarts members. An endpoint may then also be
the member's --health-socket, as unix://PATH.

Exits with 1 if a member is unhealthy, and with 3 if one is unreachable.

Examples:
  tenure endpoint health
  tenure endpoint health --cluster -o json";

const STATUS: &str = "\
VERSION is the etcd version that the member is compatible with, TENURE its own version, and LEVEL the
cluster's feature level. The last two are `-` for a member of etcd.

Examples:
  tenure endpoint status --cluster
  tenure endpoint status -o json";

/// Time limit for a member's health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Subcommand)]
pub enum Endpoint {
    /// Show the status of each member; exits with 3 if one is unreachable
    #[command(after_help = STATUS)]
    Status(EndpointArgs),
    /// Check whether each member can serve requests
    #[command(after_help = HEALTH)]
    Health {
        /// Check only that each member is alive, even without a quorum
        #[arg(long)]
        live: bool,
        #[command(flatten)]
        members: EndpointArgs,
    },
}

/// The members to query.
#[derive(Args)]
pub struct EndpointArgs {
    /// Query all cluster members, not only those in --endpoints
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Endpoint {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Endpoint::Status(args) => args.print_status().await,
            Endpoint::Health { live: true, members } => members.check_liveness().await,
            Endpoint::Health { live: false, members } => members.check_health().await,
        }
    }
}

impl EndpointArgs {
    /// Returns a client for `--endpoints`, or for all members if `--cluster` is set.
    async fn client(&self) -> Result<Client, Failure> {
        let members = if self.cluster { member::list(&self.endpoints).await? } else { Vec::new() };
        let urls: Vec<String> = members.into_iter().flat_map(|member| member.client_urls).collect();

        // Members that have no cluster yet may know no client URLs.
        if urls.is_empty() { self.endpoints.client() } else { self.endpoints.client_for(&urls.join(",")) }
    }

    /// Fetches the status of each member, and warns if they do not form one cluster.
    async fn statuses(&self) -> Result<Vec<MemberStatus>, Failure> {
        let statuses = fetch_statuses(&self.client().await?).await;

        // With --cluster, the endpoints that the member list lacks are compared as well.
        let listed: Vec<String> =
            statuses.iter().map(|member| self.endpoints.url_of(&member.address)).collect();
        let unlisted =
            self.endpoints.addresses().filter(|address| !listed.contains(&self.endpoints.url_of(address)));
        let responding =
            statuses.iter().filter(|member| matches!(member.status, Ok(_) | Err(Error::Refused { .. })));
        let addresses: Vec<String> =
            responding.map(|member| member.address.clone()).chain(unlisted.map(str::to_owned)).collect();

        if addresses.len() > 1 {
            for problem in doctor::find_splits(&self.endpoints, &addresses).await {
                warn(&format!(
                    "{problem}, so clients that use these endpoints can hold the same lock twice; run `tenure \
                     doctor`"
                ));
            }
        }
        Ok(statuses)
    }

    /// Prints the status of each member. Fails if any member is unreachable.
    async fn print_status(&self) -> Result<(), Failure> {
        let statuses = self.statuses().await?;

        let requests = statuses.iter().map(|member| self.status_metadata(member));
        let metadata = futures::future::join_all(requests).await;

        let header = &[
            "ENDPOINT", "ID", "ROLE", "VERSION", "REVISION", "SIZE", "TERM", "APPLIED", "TENURE", "LEVEL",
            "ERRORS",
        ];
        let describe =
            |(member, metadata): (_, Option<_>)| describe_status(member, &metadata.unwrap_or_default());
        let (rows, json) = statuses.iter().zip(metadata).map(describe).unzip();
        output::print_all(self.output.format, header, rows, Value::Array(json))?;
        require_statuses(&statuses)
    }

    /// Fetches the metadata of a member's status, in which Tenure reports what etcd's message has no
    /// field for. Returns `None` if the member does not respond.
    async fn status_metadata(&self, member: &MemberStatus) -> Option<MetadataMap> {
        if member.status.is_err() {
            return None;
        }

        let call = async {
            let channel = self.endpoints.connect_to(&member.address).await.ok()?;
            MaintenanceClient::new(channel).status(StatusRequest {}).await.ok()
        };
        let response = tokio::time::timeout(HEALTH_TIMEOUT, call).await.ok().flatten()?;
        let (metadata, ..) = response.into_parts();
        Some(metadata)
    }

    /// Checks all members concurrently and prints the results. Fails if any member is unreachable
    /// or unhealthy.
    async fn check_health(&self) -> Result<(), Failure> {
        let statuses = self.statuses().await?;
        // Each member gets its own client, so that a check cannot fail over to another member.
        let client_for =
            |member: &MemberStatus| self.endpoints.client_with_timeout(&member.address, HEALTH_TIMEOUT);
        let clients: Vec<Client> = statuses.iter().map(client_for).collect::<Result<_, _>>()?;

        let probes =
            statuses.iter().zip(clients).map(|(member, member_client)| Health::check(member, member_client));
        let checks = futures::future::join_all(probes).await;

        CHECKS.list(&checks).print(self.output.format)?;

        require_statuses(&statuses)?;
        require_health(&checks)
    }

    /// Checks that all members are alive, and prints the results.
    async fn check_liveness(&self) -> Result<(), Failure> {
        let client = if self.cluster { Some(self.client().await?) } else { None };
        let addresses =
            client.as_ref().map_or_else(|| self.endpoints.addresses().collect(), Client::endpoints);
        if addresses.is_empty() {
            return Err(Failure::failed("--endpoints is empty; expected host:port"));
        }

        let check = async |address: &str| {
            let started = Instant::now();
            let result =
                tokio::time::timeout(HEALTH_TIMEOUT, liveness::check(&self.endpoints, address)).await;
            let result = result.unwrap_or_else(|_| Err(Failure::unreachable("timed out")));
            let is_unreachable = result.as_ref().is_err_and(Failure::is_unreachable);

            let error = result.err().map(|failure| failure.message());
            let elapsed_ms = started.elapsed().as_secs_f64() * 1e3;
            (
                Health { address: address.to_owned(), elapsed_ms, error },
                is_unreachable.then(|| address.to_owned()),
            )
        };
        let results = futures::future::join_all(addresses.into_iter().map(check)).await;
        let (checks, unreachable): (Vec<_>, Vec<_>) = results.into_iter().unzip();
        CHECKS.list(&checks).print(self.output.format)?;

        let unreachable: Vec<String> = unreachable.into_iter().flatten().collect();
        if !unreachable.is_empty() {
            return Err(Failure::unreachable(format!("no response from {}", unreachable.join(", "))));
        }
        require_health(&checks)
    }
}

fn require_health(checks: &[Health]) -> Result<(), Failure> {
    let failed = checks.iter().filter(|check| check.error.is_some());
    let unhealthy: Vec<&str> = failed.map(|check| &*check.address).collect();
    if !unhealthy.is_empty() {
        return Err(Failure::failed(format!("not healthy: {}", unhealthy.join(", "))));
    }
    Ok(())
}

/// Returns an error if any member did not return its status. A waiting member refuses the login.
fn require_statuses(statuses: &[MemberStatus]) -> Result<(), Failure> {
    let mut unreachable: Vec<&str> = Vec::new();
    let mut refusals = Vec::new();
    let mut problems = Vec::new();
    for member in statuses {
        let Err(error) = &member.status else { continue };
        match member.waiting_reason() {
            Some(reason) => problems.push(describe_waiting(&member.address, reason)),
            None if member.lacks_leader_for_login() => {
                problems.push(format!("{} has {}", member.address, Obstacle::NoLeader));
            }
            None if matches!(error, Error::Refused { .. }) => {
                refusals.push(format!("{}: {error}", member.address))
            }
            None => unreachable.push(&member.address),
        }
    }

    if !unreachable.is_empty() {
        problems.push(format!("no response from {}", unreachable.join(", ")));
    }
    let problems = [refusals, problems].concat();
    if problems.is_empty() { Ok(()) } else { Err(Failure::unreachable(problems.join("; "))) }
}

/// Returns a client for all members of the cluster, at the client URLs that they advertise.
pub async fn cluster_client(client: &Client, endpoints: &Endpoints) -> Result<Client, Failure> {
    let members = client.members().list().await?;
    let urls: Vec<String> = members.into_iter().flat_map(|member| member.client_urls).collect();
    endpoints.client_for(&urls.join(","))
}

/// Returns a value from the metadata of a response, or `None` if it is missing or malformed.
pub fn metadata_value<T: FromStr>(metadata: &MetadataMap, key: &str) -> Option<T> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}

/// Returns a member's table row and its JSON.
fn describe_status(member: &MemberStatus, metadata: &MetadataMap) -> (Vec<String>, Value) {
    let Ok(status) = &member.status else {
        let waiting = member.waiting_reason();
        let role = match waiting {
            Some(_) => "waiting",
            None if member.lacks_leader_for_login() => "no leader",
            None if matches!(member.status, Err(Error::Refused { .. })) => "refused",
            None => "unreachable",
        };
        let row = vec![member.address.clone(), role.into()];
        return (row, json!({ "endpoint": member.address, "answers": false, "waiting": waiting }));
    };

    let member_id = status.header.as_ref().map_or(0, |header| header.member_id);
    let role = match status.leader {
        0 => "no leader",
        leader if leader == member_id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    };
    let revision = status.header.as_ref().map_or(0, |header| header.revision);
    let size = u64::try_from(status.db_size).unwrap_or_default();
    let text = |key| metadata_value::<String>(metadata, key);
    let number = |key| metadata_value::<u32>(metadata, key);

    let row = vec![
        member.address.clone(),
        format!("{member_id:x}"),
        role.into(),
        status.version.clone(),
        revision.to_string(),
        output::format_bytes(size),
        status.raft_term.to_string(),
        status.raft_applied_index.to_string(),
        text("tenure-version").unwrap_or_else(|| "-".into()),
        text("tenure-feature-level").unwrap_or_else(|| "-".into()),
        describe_errors(&status.errors.join("; ")),
    ];

    let json = json!({
        "endpoint": member.address,
        "answers": true,
        "member": format!("{member_id:x}"),
        "role": role,
        "version": status.version,
        "revision": revision,
        "dbSize": size,
        "raftTerm": status.raft_term,
        "raftApplied": status.raft_applied_index,
        "errors": status.errors,
        "waiting": member.waiting_reason(),
        "tenureVersion": text("tenure-version"),
        "featureLevel": number("tenure-feature-level"),
        "featureLevelLimit": number("tenure-feature-level-limit"),
        "featureLevelSupported": number("tenure-feature-level-supported"),
        "leaderPriority": number("tenure-leader-priority"),
    });
    (row, json)
}

/// Rewrites the alarms in a list of errors for a table. Members report them as etcd does, in the
/// form `memberID:26 alarm:NOSPACE`, but all subcommands show and take member IDs in hexadecimal.
fn describe_errors(errors: &str) -> String {
    let describe_alarm = |error: &str| {
        let (member_id, alarm) = error.trim().strip_prefix("memberID:")?.split_once(" alarm:")?;
        Some(format!("alarm {alarm} on member {:x}", member_id.parse::<u64>().ok()?))
    };
    let described = errors.split("; ").map(|error| describe_alarm(error).unwrap_or_else(|| error.to_owned()));
    described.collect::<Vec<_>>().join("; ")
}

const CHECKS: Table<Health> = Table(&[
    Column::both("ENDPOINT", "endpoint", |check| json!(check.address)),
    Column::both("HEALTHY", "health", |check| json!(check.error.is_none())),
    Column::text("TOOK", |check| json!(format!("{:.1} ms", check.elapsed_ms))),
    Column::text("ERROR", |check| json!(check.error.as_deref().map(describe_errors).unwrap_or_default())),
    Column::json("tookMs", |check| json!(check.elapsed_ms)),
    Column::json("error", |check| json!(check.error)),
]);

/// The result of one member's health check.
struct Health {
    address: String,
    elapsed_ms: f64,
    /// The reason why the member is not healthy.
    error: Option<String>,
}

impl Health {
    /// Checks that a member reports no errors and can serve a linearizable read.
    async fn check(member: &MemberStatus, member_client: Client) -> Health {
        let started = Instant::now();
        let error = match &member.status {
            Err(error) => Some(error.to_string()),
            Ok(status) if !status.errors.is_empty() => Some(status.errors.join("; ")),
            // A learner cannot serve linearizable reads.
            Ok(status) if status.is_learner => {
                (status.leader == 0).then(|| "the learner has no known leader".to_owned())
            }
            Ok(_) => match member_client.kv().get("health").count_only().await {
                // As in etcdctl, a permission error shows that the member serves requests.
                Err(error) if error.etcd_error() == Some(EtcdError::PermissionDenied) => None,
                result => result.err().map(|error| error.to_string()),
            },
        };

        Health { address: member.address.clone(), elapsed_ms: started.elapsed().as_secs_f64() * 1e3, error }
    }
}
