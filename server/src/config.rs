//! The configuration: reads the operator's settings and validates them before anything starts.
//!
//! ```text
//!  command line ──go_syntax──┐
//!  TENURE_*, ETCD_* ─────────┼─sources──(normalize, foreign: warnings and errors)───flags (types)──check──> Config
//!  YAML ──────encoding─file──┘                                                                     └─────> Report
//! ```
//!
//! Names, defaults and rules are etcd's, because operators reuse their unit files. Each text is
//! parsed once (`flags`), and all values are validated together once (`check`), so users of a
//! [`Config`] need no further checks. Every stage continues after an error, so that all errors
//! are reported together.
//!
//! The flags that apply only at a member's first start (`--initial-*`) are validated by
//! [`Config::bootstrap`]. A member that has data must start whatever these flags say.
//!
//! This module accesses no network, and reads files only through a function that its caller passes
//! in; only `container` and `volumes` look at directories. It may import `ids` and `logging`, and no
//! higher module.

mod auth;
mod bootstrap;
mod check;
mod checks;
mod container;
mod dns;
mod environment;
mod file;
mod flags;
mod foreign;
mod go_syntax;
mod http;
mod jobs;
mod normalize;
mod report;
mod root_password;
mod sources;
mod tls;
mod urls;
mod version;
mod volumes;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tenure_data::urls::Url;
use tenure_state::raise::Skip;

pub use checks::CheckNetworks;
pub use dns::{Dns, Names};
pub use http::{Console, Hosts, Http, Origins};
pub use jobs::JobMetrics;
pub use report::Report;
pub use root_password::{PASSWORD_BYTES_MAX, RootPassword, password_in_file};
pub use tls::{Identity, KeyPair, Protocol, Tls, Trust};
pub use urls::{ListenAddress, ListenUrl};
pub use version::{BUILD_NOTICE, ETCD_COMPATIBILITY_VERSION};

use crate::process::logging;
use bootstrap::InitialFlags;
use flags::Flags;
use sources::{Action, RawSetting, Sources};

/// Action that a command line requests.
#[derive(Debug)]
pub enum Invocation {
    /// Run the server. The warnings are to be logged once logging is set up.
    Run { config: Box<Config>, warnings: Vec<String> },
    /// Print this text to standard output and exit with 0.
    Print(String),
    /// Print this report and exit with its exit code.
    Check(Report),
}

/// A function that reads a whole file.
pub type Files<'a> = &'a dyn Fn(&Path) -> std::io::Result<Vec<u8>>;

/// Reads the configuration from `arguments` and `environment` without accessing the file system.
/// Fails if a configuration file is requested.
pub fn read(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Invocation, Error> {
    read_with_files(arguments, environment, &|_| Err(std::io::ErrorKind::Unsupported.into()))
}

/// Reads the configuration from `arguments` (without the program name) and `environment`. If a
/// configuration file is requested, loads it with `files`.
pub fn read_with_files(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    files: Files<'_>,
) -> Result<Invocation, Error> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let environment: Vec<(OsString, OsString)> = environment.into_iter().collect();
    let json_requested = sources::requests_json(&arguments, &environment);
    let with_format = |error| Error { json_requested, ..error };

    match sources::gather(arguments, environment, files).map_err(with_format)? {
        Action::Help => Ok(Invocation::Print(Flags::help())),
        Action::Version => Ok(Invocation::Print(version::text())),
        Action::Manual => Ok(Invocation::Print(Flags::manual())),
        Action::Run(sources) => match validate(sources) {
            Validation { config: Ok(config), warnings, .. } => Ok(Invocation::Run { config, warnings }),
            Validation { config: Err(errors), settings, .. } => {
                let json_requested =
                    settings.get("log-format").is_some_and(|setting| setting.value == "json");
                Err(Error { json_requested, ..Error::first_of(errors) })
            }
        },
        Action::Check(sources) => {
            let Validation { config, settings, warnings } = validate(sources);
            let config = config.as_deref().map_err(Vec::as_slice);
            Ok(Invocation::Check(Report::new(&settings, config, &warnings)))
        }
    }
}

struct Validation {
    /// The configuration, or all errors; the list of errors is never empty.
    config: Result<Box<Config>, Vec<Error>>,
    settings: BTreeMap<String, RawSetting>,
    warnings: Vec<String>,
}

/// Parses and checks the settings, and collects all errors and warnings.
fn validate(sources: Sources) -> Validation {
    let Sources { settings, root_password, mut warnings, mut errors } = sources;

    // Parse each value separately, so that all invalid values are reported.
    let mut valid = Vec::new();
    let mut invalid_flags = Vec::new();
    for (name, setting) in &settings {
        let pair = (name.as_str(), setting.value.as_str());
        match Flags::read(std::iter::once(pair)) {
            Ok(_) => valid.push(pair),
            Err(invalid) => {
                errors.push(setting.invalid_value_error(&invalid.reason));
                invalid_flags.push(name);
            }
        }
    }

    let checked = match Flags::read(valid.into_iter()) {
        Ok(flags) => check::build_config(flags, &mut warnings),
        Err(invalid) => Err(vec![Error::usage(format!("--{}: {}", invalid.name, invalid.reason))]),
    };

    let config = match checked {
        Ok(mut config) if errors.is_empty() => {
            config.auth.root_password = root_password;
            Ok(Box::new(config))
        }
        Ok(_) => Err(errors),
        Err(check_errors) => {
            // Flags that failed to parse were replaced by their defaults for the check. Drop the
            // errors that such a default may have caused, because they would be misleading.
            let is_independent =
                |error: &Error| !error.flags.iter().any(|flag| invalid_flags.contains(&flag));
            errors.extend(check_errors.into_iter().filter(is_independent));
            Err(errors)
        }
    };
    Validation { config, settings, warnings }
}

/// The validated configuration of a member.
#[derive(Debug, Clone)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// Directory of the Raft log; `None` places it within `data_dir`.
    pub wal_dir: Option<PathBuf>,
    pub listen: Listen,
    pub http: Http,
    pub dns: Dns,
    pub check_networks: CheckNetworks,
    /// URLs that clients use to reach this member.
    pub advertise_client_urls: Vec<Url>,
    pub raft: Raft,
    pub membership: Membership,
    pub limits: Limits,
    pub keepalive: Keepalive,
    pub compaction: Compaction,
    pub auth: Auth,
    /// Interval at which an idle watch that requested progress notifications receives one.
    pub watch_progress_notify_interval: Duration,
    /// Interval at which members compare their data; zero disables the comparison.
    pub corrupt_check_time: Duration,
    /// Time above which applying a batch of entries is logged as a warning.
    pub warning_apply_duration: Duration,
    /// Time above which serving a request is logged as a warning.
    pub warning_unary_request_duration: Duration,
    pub job_metrics: JobMetrics,
    pub temporary_names: Vec<String>,
    /// The memory that this member may use. `None`: that of its machine or container.
    pub memory_bytes: Option<u64>,
    /// Size of the cache for the newest values of keys; 0 disables it. `None`: follows the memory.
    pub value_cache_bytes: Option<u64>,
    /// Keep all memory from being swapped out.
    pub memory_locked: bool,
    /// Number of threads that serve requests, 1 to 256. `None`: follows the number of cores.
    pub runtime_threads: Option<usize>,
    pub log: logging::Settings,
    /// Make this member the only one of its cluster.
    pub force_new_cluster: bool,
    pub recovery: Recovery,
    initial: InitialFlags,
}

/// Settings for the first start after a restore, and for `--force-new-cluster`.
#[derive(Debug, Clone)]
pub struct Recovery {
    /// Also applies to a client's request to raise the revision.
    pub revision_skip: Skip,
    /// Time to wait for former holders. `None`: follows the sessions in the data.
    pub wait: Option<Duration>,
}

/// Addresses that this member listens on. Every list is sorted.
#[derive(Debug, Clone)]
pub struct Listen {
    /// Never empty.
    pub client: Vec<ListenUrl>,
    /// `None` if there is no certificate for clients.
    pub client_tls: Option<Tls>,
    /// Never empty.
    pub peer: Vec<ListenUrl>,
    /// TLS for both directions between members; `None` if there is no certificate for it.
    pub peer_tls: Option<Tls>,
    /// Addresses that serve only metrics and health; may be empty.
    pub metrics: Vec<ListenUrl>,
    /// A Unix socket that serves the same. The member also starts without it.
    pub health_socket: Option<PathBuf>,
    /// Let other processes listen on the same ports (`SO_REUSEPORT`).
    pub reuse_port: bool,
}

#[derive(Debug, Clone)]
pub struct Raft {
    /// At least 1 ms.
    pub heartbeat_interval: Duration,
    /// At least five heartbeats, at most [`Raft::ELECTION_TIMEOUT_MAX`].
    pub election_timeout: Duration,
    pub pre_vote: bool,
    /// Number of entries applied between two snapshots; at least 1.
    pub snapshot_count: u64,
    /// Number of entries kept in the log behind a snapshot.
    pub snapshot_catchup_entries: u64,
    /// Maximum size of these entries.
    pub snapshot_catchup_bytes: u64,
    /// Size of one file of the Raft log; at least twice the largest request.
    pub log_segment_bytes: u64,
}

impl Raft {
    pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
}

#[derive(Debug, Clone)]
pub struct Membership {
    pub strict_reconfig_check: bool,
    pub learners_max: usize,
    /// At most the highest level of this version.
    pub feature_level_max: u32,
    pub leader_priority: u32,
    /// Empty if it is unknown.
    pub node_name: String,
}

#[derive(Debug, Clone)]
pub struct Limits {
    /// Size of the data at which writes are refused; `None` disables the limit.
    pub quota_bytes: Option<u64>,
    /// At least 1.
    pub txn_ops_max: usize,
    /// 1 to [`Limits::REQUEST_BYTES_LIMIT`].
    pub request_bytes_max: usize,
    /// Memory for all requests in flight. `None`: follows the available memory.
    pub request_budget_bytes: Option<u64>,
    /// Memory for one response, and for all in flight. `None`: follows the available memory.
    pub response_bytes_max: Option<u64>,
    pub response_budget_bytes: Option<u64>,
    /// Maximum number per client connection; at least 1.
    pub concurrent_streams_max: u32,
}

impl Limits {
    pub const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
    /// Upper bound of `request_bytes_max`. A request passes through the Raft log in one piece, and
    /// every member holds it in memory more than once.
    pub const REQUEST_BYTES_LIMIT: u64 = 1 << 30;
    /// Upper bound of `response_bytes_max`. gRPC clients accept no larger message.
    pub const RESPONSE_BYTES_LIMIT: u64 = 2 << 30;

    /// Returns the smallest request budget in which the largest request fits, in every encoding and
    /// beside HTTP/2's buffers.
    pub fn request_budget_min(request_bytes_max: u64) -> u64 {
        4 * request_bytes_max + (10 << 20)
    }
}

/// HTTP/2 pings between server and client.
#[derive(Debug, Clone)]
pub struct Keepalive {
    /// Minimum interval between a client's pings. It is not enforced.
    pub min_time: Duration,
    /// Interval at which the server pings a silent client; `None` disables this.
    pub interval: Option<Duration>,
    /// Time to wait for the response to a ping; `None` waits without limit.
    pub timeout: Option<Duration>,
}

#[derive(Debug, Clone)]
pub struct Compaction {
    pub auto: AutoCompaction,
    /// Compacts the oldest history instead of raising NOSPACE.
    pub when_full: bool,
    /// Records the event history, which outlasts compactions.
    pub keeps_events: bool,
    /// Number of keys examined in one step; at least 1.
    pub batch_limit: u32,
    /// Pause between two steps.
    pub sleep_interval: Duration,
}

/// Policy by which the server compacts its history automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    /// Drop revisions older than this; never zero.
    Periodic(Duration),
    /// Keep this many of the newest revisions; at least 1.
    Revision(i64),
}

#[derive(Debug, Clone)]
pub struct Auth {
    pub tokens: TokenKind,
    /// Cost of hashing a password, 4 to 31.
    pub bcrypt_cost: u32,
    pub initial: Option<InitialAuth>,
    pub root_password: Option<RootPassword>,
    /// File with a new password for the user `root`.
    pub recover_root: Option<PathBuf>,
    /// Listing the members and renewing a plain lease need no valid login.
    pub is_legacy: bool,
    pub audit_log: Option<PathBuf>,
    pub audited: AuditedCalls,
}

/// Authentication of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum InitialAuth {
    /// Enable authentication, with a user `root` that has a client certificate and no password.
    RootCertificate,
}

/// Calls to audit in addition to denied requests, authentication and administrative changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum AuditedCalls {
    None,
    Writes,
    All,
}

/// The type of authentication token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenKind {
    /// A token that the members sign with a key of their own. Its lifetime counts from its last
    /// use.
    Simple {
        lifetime: Duration,
    },
    Jwt(JwtSettings),
    /// No tokens: users authenticate by certificate.
    None,
}

/// Settings of JSON Web Tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    /// The algorithm's name, such as `RS256`.
    pub method: String,
    pub private_key: Option<PathBuf>,
    pub public_key: Option<PathBuf>,
    pub lifetime: Duration,
}

/// First action of a member without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ClusterState {
    /// Bootstrap the cluster together with the other initial members.
    New,
    /// Join a cluster that lists this member already.
    Existing,
    /// Never bootstrap, and wait without a time limit for a cluster that lists this member.
    Wait,
}

/// The error that keeps the server from starting. Its message is one line, which names the setting
/// that the operator has to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}; see 'tenured --help'")]
pub struct Error {
    message: String,
    exit_code: u8,
    json_requested: bool,
    /// The flags whose default values can cause this error.
    flags: Vec<String>,
}

impl Error {
    /// Returns the exit code. As in etcd, it is 2 for a parse error and 1 for a validation error.
    pub fn exit_code(&self) -> u8 {
        self.exit_code
    }

    /// Returns whether to print this error as JSON, because `--log-format=json` was set explicitly.
    pub fn is_json_requested(&self) -> bool {
        self.json_requested
    }

    /// Returns the first error, with the number of remaining errors appended to its message.
    fn first_of(errors: Vec<Error>) -> Error {
        let more = errors.len().saturating_sub(1);
        let mut first =
            errors.into_iter().next().unwrap_or_else(|| Error::usage("invalid configuration".to_owned()));
        if more > 0 {
            first.message +=
                &format!("; {more} more: run 'tenured config check' with the same flags to list all errors");
        }
        first
    }

    /// Returns the error for a setting that cannot be parsed.
    fn usage(message: String) -> Error {
        Error { message, exit_code: 2, json_requested: false, flags: Vec::new() }
    }

    /// Returns the error for a setting that parses but cannot be used.
    fn check(message: String) -> Error {
        Error { message, exit_code: 1, json_requested: false, flags: Vec::new() }
    }

    fn depending_on(self, flags: &[&str]) -> Error {
        Error { flags: flags.iter().map(ToString::to_string).collect(), ..self }
    }
}
