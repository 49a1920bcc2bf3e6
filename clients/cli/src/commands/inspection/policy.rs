//! The `policy` subcommands, which show and change the policy of a lock, election or service.
//! Settings without a flag keep their values.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use tenure_client::proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_client::proto::tenure::v1::set_service_policy_response::Outcome;
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, whole_seconds};
use tenure_recipes::registry::{EffectivePolicy, interval_ms, timeout_ms};

use crate::commands::registry::health_check::{self, RequestFlags};
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;
use crate::labels::parse_label;
use crate::output::{self, Field, Format, Output, warn};

const LOCK: &str = "\
Without flags, prints the current policy.

Examples:
  tenure policy lock jobs/nightly
  tenure policy lock licences --capacity 20
  tenure policy lock jobs/nightly --delay 30s";

const ELECTION: &str = "\
Without flags, prints the current policy.

Examples:
  tenure policy election db/main
  tenure policy election db/main --replicas n1,n2,n3
  tenure policy election worker --settle 5s --preemption graceful
  tenure policy election db/main --required-label zone=eu-1";

const SERVICE: &str = "\
Without flags, prints the current policy. `tenure project` sets the keys under which other systems find the instances.

The members connect to each remote instance's own host. Of a URL, they use the port and the path, and
send the host as the server name. --check replaces the previous check's headers and certificates.

Examples:
  tenure policy service web
  tenure policy service web --min-available 2 --down 3
  tenure policy service db --check tcp --check-every 5s
  tenure policy service api --check https:/healthz --check-header @headers.txt";

#[derive(Subcommand)]
pub enum Policy {
    /// Show or change the policy of a lock
    Lock(Lock),
    /// Show or change the policy of an election
    Election(Election),
    /// Show or change the policy of a service
    Service(Service),
}

#[derive(Args)]
#[command(after_help = LOCK)]
pub struct Lock {
    /// Name of the lock
    name: String,
    /// Total number of permits
    #[arg(long, value_name = "N")]
    capacity: Option<u32>,
    /// Time for which the lock stays unavailable after a holder is lost
    #[arg(long, alias = "lock-delay", value_name = "DURATION", value_parser = duration::parse)]
    delay: Option<Duration>,
    /// Maximum length of the queue; 0 means 100,000
    #[arg(long, value_name = "N")]
    queue_max: Option<u32>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[command(after_help = ELECTION)]
pub struct Election {
    /// Name of the election
    name: String,
    /// Count and elect only the candidates with these IDs; the quorum is a majority of them,
    /// unless one was chosen
    #[arg(long, value_name = "ID,...", value_delimiter = ',', value_parser = parse_replica)]
    replicas: Vec<String>,
    /// Change the list in a vacancy, or by several replicas, although a failover can then lose commits
    #[arg(long, requires = "replicas")]
    yes: bool,
    /// Accept any ID again; with --quorum 0
    #[arg(long, conflicts_with = "replicas")]
    no_replicas: bool,
    /// Start a term only when N candidates have reported a final rank, and elect the greatest; with
    /// each commit on W of M replicas, N must exceed M - W; 0 means no quorum
    #[arg(long, value_name = "N")]
    quorum: Option<u32>,
    /// Give the next term an epoch above N, the greatest that a replica has seen before Tenure was
    /// restored or the election retired
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    after_epoch: Option<i64>,
    /// Time for which a vacant election waits for better candidates and their final ranks; 0 means 2s
    /// with live ranks and no quorum, and otherwise none
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    settle: Option<Duration>,
    /// Delay before the next election after a leader is lost
    #[arg(long, visible_alias = "delay", value_name = "DURATION", value_parser = duration::parse)]
    lock_delay: Option<Duration>,
    /// Minimum term length before a higher-priority candidate can preempt the leader
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    min_tenure: Option<Duration>,
    /// Preemption of the leader by a candidate with a higher priority; not with a quorum
    #[arg(long, value_enum, value_name = "WHEN")]
    preemption: Option<PreemptionMode>,
    /// Time limit for a preempted leader to hand over; 0 means 30s
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    preemption_grace: Option<Duration>,
    /// Number of terms to keep in the history; 0 means 1,000
    #[arg(long, value_name = "N")]
    history_terms: Option<u32>,
    /// Elect only candidates with this label, as set by `tenure elect --label`; may be repeated, and
    /// replaces the current required labels
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    required_label: Vec<(String, String)>,
    /// Remove all required labels
    #[arg(long, conflicts_with = "required_label")]
    no_required_labels: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, ValueEnum)]
enum PreemptionMode {
    /// Never preempt the leader
    Never,
    /// Request a handover, and depose the leader after the grace period
    Graceful,
}

#[derive(Args)]
#[command(after_help = SERVICE)]
pub struct Service {
    /// Name of the service
    name: String,
    /// Default TTL of instances; 0 means 15s
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// Consecutive identical reports required to upgrade an instance's health
    #[arg(long, value_name = "N")]
    up: Option<u32>,
    /// Consecutive identical reports required to downgrade an instance's health
    #[arg(long, value_name = "N")]
    down: Option<u32>,
    /// Time after which a lost instance is removed; 0 means ten times the TTL
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    deregister_after: Option<Duration>,
    /// Minimum number of routable instances that must remain after a drain
    #[arg(long, value_name = "N")]
    min_available: Option<u32>,
    /// Mass-loss protection: keep instances if more than this percentage expires within --window,
    /// even beside live ones; 0 keeps them only while none is alive, and a value above 100 never
    #[arg(long, value_name = "PERCENT")]
    max_loss_percent: Option<u32>,
    /// Minimum number of expired instances that triggers mass-loss protection
    #[arg(long, value_name = "N")]
    protect_min: Option<u32>,
    /// Time window for detecting a mass loss; 0 means the TTL
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    window: Option<Duration>,
    /// Maximum duration of mass-loss protection; 0 means 10m
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_protect: Option<Duration>,
    /// Health check that members run for remote instances: a URL, http:/PATH, https:/PATH, tcp, grpc
    /// or grpc:SERVICE
    #[arg(long, value_name = "CHECK", value_parser = |text: &str| tenure_health::parse(text).map(Box::new))]
    check: Option<Box<HealthCheck>>,
    #[command(flatten)]
    request: RequestFlags,
    /// Name of the endpoint to check; empty means the first
    #[arg(long, value_name = "NAME")]
    check_endpoint: Option<String>,
    /// Interval between health checks; 0 means 10s
    #[arg(long, visible_alias = "every", value_name = "DURATION", value_parser = duration::parse)]
    check_every: Option<Duration>,
    /// Timeout of a health check; 0 means 2s
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    check_timeout: Option<Duration>,
    /// Remove the health check; remote instances are then marked as lost
    #[arg(
        long,
        conflicts_with_all = ["check", "check_endpoint", "check_every", "check_timeout"],
        conflicts_with_all = ["check_header", "check_cacert", "check_insecure"]
    )]
    no_check: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Policy {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Policy::Lock(lock) => lock.run().await,
            Policy::Election(election) => election.run().await,
            Policy::Service(service) => service.run().await,
        }
    }
}

impl Lock {
    /// Applies the flags to the lock's policy, stores it if it has changed, and prints it.
    async fn run(self) -> Result<(), Failure> {
        let admin = self.endpoints.client()?.admin();
        let request = |set| LockPolicyRequest { name: self.name.clone(), set };
        // A request without a policy reads the current one.
        let mut policy = admin.lock_policy(request(None)).await?.policy.unwrap_or_default();

        let before = policy;
        set_if_some(&mut policy.capacity, self.capacity);
        set_if_some(&mut policy.delay_s, self.delay.map(whole_seconds));
        set_if_some(&mut policy.queue_max, self.queue_max);
        if policy != before {
            policy = admin.lock_policy(request(Some(policy))).await?.policy.unwrap_or_default();
        }

        let default_queue_max = 100_000;
        let fields = vec![
            Field::new("capacity", "capacity", policy.capacity),
            Field::new("delaySeconds", "lock delay in seconds", policy.delay_s),
            with_default(
                Field::new("queueMax", "maximum queue length", policy.queue_max),
                default_queue_max,
                self.output.format,
            ),
        ];
        output::print(self.output.format, fields)
    }
}

impl Election {
    /// Applies the flags to the election's policy, stores it if it has changed, and prints it.
    async fn run(self) -> Result<(), Failure> {
        let admin = self.endpoints.client()?.admin();
        let request = |set| ElectionPolicyRequest { name: self.name.clone(), set };
        // A request without a policy reads the current one.
        let mut policy = admin.election_policy(request(None)).await?.policy.unwrap_or_default();

        let before = policy.clone();
        let quorum = self.quorum.map(i64::from);
        policy.quorum = quorum.or(policy.quorum);
        policy.quorum_chosen = quorum.is_some();
        let replicas = (self.no_replicas || !self.replicas.is_empty()).then_some(self.replicas);
        if let Some(ids) = replicas.clone() {
            // Without a quorum in the request, the server chooses it.
            policy.quorum = quorum;
            policy.replicas = Some(Replicas { ids });
            policy.replicas_cluster_id = 0;
            policy.confirmed = self.yes;
        }
        set_if_some(&mut policy.after_epoch, self.after_epoch);
        set_if_some(&mut policy.settle_s, self.settle.map(whole_seconds));
        set_if_some(&mut policy.lock_delay_s, self.lock_delay.map(whole_seconds));
        set_if_some(&mut policy.min_tenure_s, self.min_tenure.map(whole_seconds));
        set_if_some(&mut policy.preemption_grace_s, self.preemption_grace.map(whole_seconds));
        set_if_some(&mut policy.history_terms, self.history_terms.map(i64::from));
        let preemption = self.preemption.map(|mode| match mode {
            PreemptionMode::Never => Preemption::Never,
            PreemptionMode::Graceful => Preemption::Graceful,
        });
        set_if_some(&mut policy.preemption, preemption.map(i32::from));
        if self.no_required_labels || !self.required_label.is_empty() {
            policy.required_labels = BTreeMap::from_iter(self.required_label);
        }

        if policy != before {
            policy = admin.election_policy(request(Some(policy))).await?.policy.unwrap_or_default();
        }

        if replicas.is_some_and(|ids| !ids.is_empty()) {
            let state = admin.election(ElectionLeaderRequest { name: self.name, detail: false }).await?;
            let leader = state.term.filter(|_| !state.vacant).and_then(|term| term.leader);
            if let Some(leader) = leader
                .filter(|leader| policy.replicas.is_some() && !replica_ids(&policy).contains(&leader.id))
            {
                warn(&format!("the leader {} is not in the list; it leads until its term ends", leader.id));
            }
        }
        output::print(self.output.format, election_fields(&policy, self.output.format))
    }
}

fn parse_replica(text: &str) -> Result<String, &'static str> {
    Some(text.trim().to_owned()).filter(|id| !id.is_empty()).ok_or("expected IDs separated by commas")
}

fn replica_ids(policy: &ElectionPolicy) -> &[String] {
    policy.replicas.as_ref().map_or(&[], |replicas| &replicas.ids)
}

impl Service {
    /// Applies the flags to the service's policy, stores it if it has changed, and prints it.
    async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let (mut policy, revision) = get_service(&client, &self.name).await?;

        let before = policy.clone();
        set_if_some(&mut policy.ttl_s, self.ttl.map(whole_seconds));
        set_if_some(&mut policy.up, self.up);
        set_if_some(&mut policy.down, self.down);
        set_if_some(&mut policy.deregister_after_s, self.deregister_after.map(whole_seconds));
        set_if_some(&mut policy.min_available, self.min_available);
        set_if_some(&mut policy.max_loss_percent, self.max_loss_percent);
        set_if_some(&mut policy.protect_min, self.protect_min);
        set_if_some(&mut policy.window_s, self.window.map(whole_seconds));
        set_if_some(&mut policy.max_protect_s, self.max_protect.map(whole_seconds));
        self.change_check(&mut policy)?;

        if policy != before {
            set_service(&client, &self.name, policy.clone(), revision).await?;
        }

        let mut fields = service_fields(&policy, self.output.format);
        fields.extend(check_fields(policy.check.as_ref()));
        output::print(self.output.format, fields)
    }

    /// Applies `--no-check` and the `--check*` flags to the policy's health check.
    fn change_check(&self, policy: &mut ServicePolicy) -> Result<(), Failure> {
        let has_check_flags = self.check.is_some()
            || self.check_endpoint.is_some()
            || self.check_every.is_some()
            || self.check_timeout.is_some();

        if self.no_check {
            policy.check = None;
        }
        if !has_check_flags {
            return Ok(());
        }
        if self.check.is_none() && policy.check.is_none() {
            return Err(Failure::failed("the service has no health check; add one with --check"));
        }

        let check = policy.check.get_or_insert_default();
        if let Some(requested) = self.check.clone() {
            let requested = self.request.apply(*requested).map_err(Failure::usage)?;
            // `--check` keeps the settings that have flags of their own.
            let HealthCheck { endpoint, every_s, timeout_ms, .. } = std::mem::take(check);
            *check = HealthCheck { endpoint, every_s, timeout_ms, ..requested };
        }
        set_if_some(&mut check.endpoint, self.check_endpoint.clone());
        health_check::set_times(check, self.check_every, self.check_timeout);
        Ok(())
    }
}

/// Returns the settings of an election. The table shows the default for a setting that is unset.
fn election_fields(policy: &ElectionPolicy, format: Format) -> Vec<Field> {
    let default_grace_s = 30;
    let default_history_terms = 1_000;
    let grace =
        Field::new("preemptionGraceSeconds", "preemption grace in seconds", policy.preemption_grace_s);
    let history_terms = Field::new("historyTerms", "terms kept in history", policy.history_terms);

    let preemption = policy.preemption().as_str_name().to_lowercase();
    let labels: Vec<String> =
        policy.required_labels.iter().map(|(key, value)| format!("{key}={value}")).collect();

    let mut fields = vec![
        Field::new("settleSeconds", "settling period in seconds", policy.settle_s),
        Field::new("lockDelaySeconds", "lock delay in seconds", policy.lock_delay_s),
        Field::new("minTenureSeconds", "minimum term in seconds", policy.min_tenure_s),
        Field::new("preemption", "preemption", preemption),
        with_default(grace, default_grace_s, format),
        with_default(history_terms, default_history_terms, format),
        Field::new("requiredLabels", "required labels", labels.join(",")),
        Field::new("quorum", "quorum", policy.quorum()),
        Field::new("replicas", "replicas", replica_ids(policy).join(",")),
    ];
    if !replica_ids(policy).is_empty() && policy.quorum() > 0 {
        let copies = replica_ids(policy).len() as i64 - policy.quorum() + 1;
        fields.push(Field::new("copiesPerCommit", "replicas that must have each commit", copies));
    }
    fields
}

/// One numeric setting of a service.
struct Setting {
    /// Name in JSON.
    key: &'static str,
    /// Name in the table.
    label: &'static str,
    /// The stored value, which is 0 for the default.
    stored: i64,
    /// The value in force.
    effective: i64,
}

impl Setting {
    fn new(
        key: &'static str,
        label: &'static str,
        stored: impl Into<i64>,
        effective: impl Into<i64>,
    ) -> Setting {
        Setting { key, label, stored: stored.into(), effective: effective.into() }
    }
}

/// Returns the settings of a service. The table shows the values in force. JSON has the values as
/// they were set, with 0 for a default, and those in force under `effective`.
fn service_fields(policy: &ServicePolicy, format: Format) -> Vec<Field> {
    let effective = EffectivePolicy::from_message(policy);
    let settings = [
        Setting::new("ttlSeconds", "TTL in seconds", policy.ttl_s, effective.ttl_s),
        Setting::new("up", "reports to upgrade health", policy.up, effective.up),
        Setting::new("down", "reports to downgrade health", policy.down, effective.down),
        Setting::new(
            "deregisterAfterSeconds",
            "deregistration delay in seconds",
            policy.deregister_after_s,
            effective.deregister_after_s,
        ),
        Setting::new(
            "minAvailable",
            "minimum available instances",
            policy.min_available,
            effective.min_available,
        ),
        Setting::new(
            "maxLossPercent",
            "mass-loss threshold in percent",
            policy.max_loss_percent,
            effective.max_loss_percent,
        ),
        Setting::new(
            "protectMin",
            "mass-loss threshold in instances",
            policy.protect_min,
            effective.protect_min,
        ),
        Setting::new("windowSeconds", "mass-loss window in seconds", policy.window_s, effective.window_s),
        Setting::new(
            "maxProtectSeconds",
            "maximum protection in seconds",
            policy.max_protect_s,
            effective.max_protect_s,
        ),
    ];

    let mut fields = Vec::new();
    let mut effective_values = serde_json::Map::new();
    for setting in settings {
        let field = Field::new(setting.key, setting.label, setting.stored);
        let field = with_default(field, setting.effective, format);
        // Setting this default explicitly is not the same as leaving it unset.
        let prefers_live = format == Format::Table && setting.key == "maxLossPercent" && setting.stored == 0;
        fields.push(if prefers_live {
            field.note("(default: only while no instance is alive)")
        } else {
            field
        });
        effective_values.insert(setting.key.to_owned(), serde_json::Value::from(setting.effective));
    }

    if format == Format::Json {
        fields.push(Field::new("effective", "", effective_values));
    }
    fields
}

/// Replaces an unset value by its default in the table.
fn with_default(field: Field, default: i64, format: Format) -> Field {
    if format == Format::Table && field.value == 0 {
        return Field { value: default.into(), ..field }.note("(default)");
    }
    field
}

/// Returns the settings of the remote health check. Shows only the names of headers, because their
/// values may be secrets.
fn check_fields(check: Option<&HealthCheck>) -> Vec<Field> {
    let summary = check.map(tenure_health::format_probe).unwrap_or_default();
    let mut fields = vec![Field::new("check", "remote health check", summary)];
    let Some(check) = check else { return fields };

    let headers: Vec<&str> = check.headers.keys().map(String::as_str).collect();
    fields.extend([
        Field::new("checkEndpoint", "checked endpoint", check.endpoint.as_str()),
        Field::new("checkEverySeconds", "check interval in seconds", interval_ms(check) / 1_000),
        Field::new("checkTimeoutMs", "check timeout in milliseconds", timeout_ms(check)),
        Field::new("checkHeaders", "check headers", headers.join(",")),
    ]);
    if let Some(tls) = &check.tls {
        let trust = if tls.skip_verify {
            "any"
        } else if tls.ca_pem.is_empty() {
            "system"
        } else {
            "listed"
        };
        fields.push(Field::new("checkTrust", "trusted certificates", trust));
    }
    fields
}

/// Returns a service's policy and its revision. A service without a policy has the default one, at
/// revision 0.
pub async fn get_service(client: &Client, name: &str) -> Result<(ServicePolicy, i64), Failure> {
    // Services are sorted by name, so an exact match comes first.
    let request = ListServicesRequest { prefix: name.to_owned(), limit: 1, ..ListServicesRequest::default() };
    let found = client.admin().list_services(request).await?.services;
    let found = found.into_iter().find(|service| service.name == name);
    Ok(found.map_or_else(Default::default, |service| {
        (service.policy.unwrap_or_default(), service.policy_revision)
    }))
}

/// Replaces a service's policy, unless it has changed since `if_revision`.
pub async fn set_service(
    client: &Client,
    name: &str,
    policy: ServicePolicy,
    if_revision: i64,
) -> Result<(), Failure> {
    let request = SetServicePolicyRequest { service: name.to_owned(), policy: Some(policy), if_revision };
    let response = client.admin().set_service_policy(request).await?;
    match response.outcome() {
        Outcome::Changed => {
            Err(Failure::failed(format!("the policy of {name} was modified concurrently; retry")))
        }
        Outcome::Set | Outcome::Unspecified => Ok(()),
    }
}

fn set_if_some<T>(setting: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *setting = value;
    }
}
