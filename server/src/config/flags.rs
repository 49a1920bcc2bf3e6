//! The flags that have an effect, under etcd's names where etcd has them: their types, defaults and
//! help texts. `check` decides which combinations are valid. `foreign` lists the flags that only
//! etcd has.

use std::num::ParseIntError;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, Parser};
use tenure_data::urls::Url;
use tenure_state::level;
use tenure_units::{parse_boolean, parse_bytes, parse_duration, parse_milliseconds, parse_signed_bytes};

use super::checks::{CheckNetworks, parse_networks};
use super::dns::{
    Addresses, Domain, Names, Prefixes, parse_addresses, parse_datacenter, parse_domain, parse_names,
    parse_namespace, parse_prefixes,
};
use super::go_syntax::Kind;
use super::http::{Hosts, Origins, parse_hosts, parse_origins};
use super::urls::{
    ListenUrl, UrlList, parse_advertised_urls, parse_listen_client_urls, parse_listen_peer_urls,
    parse_peer_urls,
};
use crate::process::logging::Format;

const USAGE: &str = "\
tenured [flags]
       tenured --config-file FILE
       tenured config check [FILE] [flags]
       tenured container [ARGUMENTS]   the same, with the defaults of the container image
       tenured --version
       tenured -h | --help";

const EXAMPLES: &str = "\
Flags are written --name=value, --name value or -name value; booleans --flag or --flag=false.
Durations are written 300ms, 5s or 1h30m; sizes 512MB (decimal) or 2GiB (binary).
Every flag is also read from the environment: --data-dir from TENURE_DATA_DIR, or else from ETCD_DATA_DIR.
A YAML file (--config-file) uses the flag names as keys. As in etcd, a bare number for a duration means
nanoseconds there, and other flags and variables are ignored. 'tenured config check' prints the settings.
etcd flags that do not apply to Tenure are accepted with a warning.

Examples:
  One member, for local testing:
    tenured
  One member that accepts remote clients:
    tenured --name a --data-dir /var/lib/tenure/data \\
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379
  The first of three members (start the others with their own names and addresses):
    tenured --name a --data-dir /var/lib/tenure/data \\
      --listen-client-urls http://10.0.0.1:2379 --advertise-client-urls http://10.0.0.1:2379 \\
      --listen-peer-urls http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380 \\
      --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380
";

/// Tenure's server: leases, locks, elections and a registry, for every etcd v3 client.
#[derive(Debug, Parser)]
#[command(name = "tenured", disable_help_flag = true, disable_version_flag = true, no_binary_name = true)]
#[command(after_help = EXAMPLES, next_line_help = true, term_width = 110, override_usage = USAGE)]
pub(super) struct Flags {
    #[command(flatten)]
    pub member: MemberFlags,
    #[command(flatten)]
    pub clustering: ClusteringFlags,
    #[command(flatten)]
    pub limits: LimitFlags,
    #[command(flatten)]
    pub http: HttpFlags,
    #[command(flatten)]
    pub dns: DnsFlags,
    #[command(flatten)]
    pub checks: CheckFlags,
    #[command(flatten)]
    pub history: HistoryFlags,
    #[command(flatten)]
    pub tls: TlsFlags,
    #[command(flatten)]
    pub security: SecurityFlags,
    #[command(flatten)]
    pub observability: ObservabilityFlags,
    #[command(flatten)]
    pub unsafe_flags: UnsafeFlags,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Member")]
pub(super) struct MemberFlags {
    /// YAML file to read all settings from. Other flags and environment variables are then ignored,
    /// except --recover-root and --max-feature-level.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub config_file: Option<String>,
    /// This member's name, unique in the cluster.
    #[arg(long, default_value = "default", value_name = "NAME", value_parser = parse_string)]
    pub name: String,
    /// Directory for this member's data [default: ${name}.etcd]
    #[arg(long, value_name = "DIRECTORY", value_parser = parse_string)]
    pub data_dir: Option<String>,
    /// Directory for the Raft log, if it is on a separate disk [default: within the data directory]
    #[arg(long, value_name = "DIRECTORY", value_parser = parse_string)]
    pub wal_dir: Option<String>,
    /// URLs to listen on for other members; 0.0.0.0 accepts IPv4 and IPv6 [default:
    /// http://localhost:2380]
    #[arg(long, value_name = "URLS", value_parser = parse_listen_peer_urls)]
    pub listen_peer_urls: Option<UrlList<ListenUrl>>,
    /// URLs to listen on for clients; 0.0.0.0 accepts IPv4 and IPv6; unix:///run/tenure.sock is a
    /// Unix socket [default: http://localhost:2379]
    #[arg(long, value_name = "URLS", value_parser = parse_listen_client_urls)]
    pub listen_client_urls: Option<UrlList<ListenUrl>>,
    /// Additional URLs to listen on for clients. Unlike in etcd, they serve gRPC as well as HTTP.
    #[arg(long, value_name = "URLS", value_parser = parse_listen_client_urls)]
    pub listen_client_http_urls: Option<UrlList<ListenUrl>>,
    /// Set SO_REUSEPORT on listeners, so that other processes can bind the same ports.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub socket_reuse_port: bool,
    /// Time between heartbeats of the leader, in milliseconds.
    #[arg(long, default_value = "100", value_name = "MS", value_parser = parse_milliseconds)]
    pub heartbeat_interval: Duration,
    /// Time a member waits for a leader before it starts an election, in milliseconds. Must be at
    /// least five times --heartbeat-interval.
    #[arg(long, default_value = "1000", value_name = "MS", value_parser = parse_milliseconds)]
    pub election_timeout: Duration,
    /// Number of applied log entries between snapshots (0: the default). A snapshot only syncs the
    /// store, so that the log can be truncated, by at least 1,024 entries at a time.
    #[arg(long, default_value = "100000", value_name = "COUNT")]
    pub snapshot_count: u64,
    /// Number of log entries to retain after a snapshot, so that slow followers can catch up from
    /// the log.
    #[arg(long, default_value = "5000", value_name = "COUNT")]
    pub snapshot_catchup_entries: u64,
    /// Maximum size of the log entries that are retained after a snapshot (0: no limit). Not in etcd.
    #[arg(long, default_value = "64MiB", value_name = "SIZE", value_parser = parse_bytes)]
    pub snapshot_catchup_bytes: u64,
    /// Maximum size of one file of the Raft log; at least twice --max-request-bytes. Not in etcd.
    #[arg(long, default_value = "64MiB", value_name = "SIZE", value_parser = parse_bytes)]
    pub log_segment_bytes: u64,
    /// Memory that this member may use, at least 64MiB. The limits of its data, watchers and caches
    /// follow from it. Defaults to that of the machine or container. Not in etcd.
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    pub memory_bytes: Option<u64>,
    /// Size of the cache for the latest values of keys (0: disabled). Other caches use up to 65 MiB
    /// in addition, and shrink if this flag is below 128MiB. Defaults to a sixteenth of the memory, at
    /// most 128MiB. Not in etcd.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub value_cache_bytes: Option<u64>,
    /// Lock all memory to prevent swapping (mlockall). Startup fails if that is not permitted.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub memory_mlock: bool,
    /// Number of threads that serve clients, in addition to the Raft thread. If set to 1, the Raft
    /// thread serves clients itself. Defaults to the number of cores (at most 8), or to 1 on
    /// machines with fewer than 4 cores. Not in etcd.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub runtime_threads: Option<u16>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Clustering (initial-* apply only until the data directory exists)")]
pub(super) struct ClusteringFlags {
    /// Peer URLs to advertise to the other members [default: http://localhost:2380]
    #[arg(long, value_name = "URLS", value_parser = parse_peer_urls)]
    pub initial_advertise_peer_urls: Option<UrlList<Url>>,
    /// Initial cluster members, as name=url pairs [default: ${name}=${initial-advertise-peer-urls}]
    #[arg(long, value_name = "NAME=URL,...", value_parser = parse_string)]
    pub initial_cluster: Option<String>,
    /// `new` to bootstrap a cluster, `existing` to join one that already lists this member, `wait` to
    /// wait for one, as from `tenure init` or a restore.
    #[arg(long, default_value = "new", value_name = "STATE")]
    pub initial_cluster_state: super::ClusterState,
    /// Token that distinguishes clusters that were bootstrapped with the same URLs.
    #[arg(long, default_value = "etcd-cluster", value_name = "TOKEN", value_parser = parse_string)]
    pub initial_cluster_token: String,
    /// Time for which an empty member that lists only itself can be called by former peers before it
    /// creates a cluster. Not in etcd [default: two election timeouts; 0s with the default peer URL]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub initial_peer_wait: Option<Duration>,
    /// URLs to advertise to clients [default: http://localhost:2379]
    #[arg(long, value_name = "URLS", value_parser = parse_advertised_urls)]
    pub advertise_client_urls: Option<UrlList<Url>>,
    /// Reject membership changes that would cause a loss of quorum.
    #[arg(long, default_value = "true", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub strict_reconfig_check: bool,
    /// Enable Raft pre-vote, so that a rejoining member does not disrupt the leader.
    #[arg(long, default_value = "true", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub pre_vote: bool,
    /// Maximum number of learners (non-voting members).
    #[arg(long, default_value = "1", value_name = "COUNT")]
    pub max_learners: u16,
    /// Highest feature level that this member lets the cluster reach. Set it to the current level
    /// before an upgrade, so that the upgrade can be rolled back. Not in etcd [default: the highest
    /// level of this version]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(..=i64::from(level::LATEST)))]
    pub max_feature_level: Option<u32>,
    /// Leadership priority of this member. The leader transfers leadership to a voter with a higher
    /// priority once that voter has stayed in sync for ten election timeouts. Not in etcd.
    #[arg(long, default_value = "0", value_name = "NUMBER")]
    pub leader_priority: u32,
    /// Name of the machine or Kubernetes node on which this member runs. Voters with the same name are
    /// reported as a problem. Not in etcd.
    #[arg(long, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Revision after a recovery or a migration, and before each leader's first grant: `clock` (below
    /// 10^14) or `microseconds` (16 digits). A number skips that many, and none for a grant, for clients
    /// that keep revisions in 32 bits. Not in etcd.
    #[arg(long, default_value = "clock", value_name = "RULE")]
    pub revision_skip: tenure_state::raise::Skip,
    /// Time that a recovered cluster waits before it serves, so that former holders have stopped. Not
    /// in etcd [default: the longest TTL of a holder in the recovered data, at least 60s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub recovery_wait: Option<Duration>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Limits")]
pub(super) struct LimitFlags {
    /// Storage quota; writes are rejected when it is reached (0: 2 GiB; negative: no limit).
    #[arg(long, default_value = "0", value_name = "SIZE", value_parser = parse_signed_bytes)]
    pub quota_backend_bytes: i64,
    /// Maximum number of operations in a transaction.
    #[arg(long, default_value = "128", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_txn_ops: u32,
    /// Maximum size of a request.
    #[arg(long, default_value = "1572864", value_name = "SIZE", value_parser = parse_bytes)]
    pub max_request_bytes: u64,
    /// Memory budget for all in-flight requests; larger requests are refused while it is exhausted.
    /// Defaults to an eighth of the machine's or container's memory, at most 256MiB. Not in etcd.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub request_budget_bytes: Option<u64>,
    /// Maximum memory for one response; larger reads must use paging. Defaults to a quarter of the
    /// machine's or container's memory, at most 2GiB. Not in etcd.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub max_response_bytes: Option<u64>,
    /// Memory budget for all in-flight responses; reads wait when it is exhausted. Responses larger
    /// than the budget are served one at a time. Defaults to an eighth of the machine's or
    /// container's memory, at most 256MiB. Not in etcd.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub response_budget_bytes: Option<u64>,
    /// Maximum number of concurrent streams per client connection.
    #[arg(long, default_value = "4294967295", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_concurrent_streams: u32,
    /// Minimum interval between client pings. Accepted for etcd compatibility, but not enforced.
    #[arg(long, default_value = "5s", value_name = "DURATION", value_parser = parse_duration)]
    pub grpc_keepalive_min_time: Duration,
    /// Interval at which the server pings an idle client (0: never).
    #[arg(long, default_value = "2h", value_name = "DURATION", value_parser = parse_duration)]
    pub grpc_keepalive_interval: Duration,
    /// Time to wait for a ping response before closing the connection (0: no limit).
    #[arg(long, default_value = "20s", value_name = "DURATION", value_parser = parse_duration)]
    pub grpc_keepalive_timeout: Duration,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "HTTP")]
pub(super) struct HttpFlags {
    /// Serve the JSON gateway under /v3/ and /v1/, and the web console. Does not affect /version,
    /// /health, /livez and /readyz.
    #[arg(long, default_value = "true", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub enable_grpc_gateway: bool,
    /// Serve etcd's v2 API under /v2/, for clients such as Patroni with an `etcd:` section.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub enable_v2: bool,
    /// Mode of the web console at /ui/: off, read (read-only) or full [default: full if
    /// authentication is enabled, otherwise read]. Not in etcd.
    #[arg(long, value_name = "MODE")]
    pub console: Option<super::Console>,
    /// Comma-separated origins allowed for CORS, as scheme://host:port (`*`: all) [default: none].
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ORIGINS", value_parser = parse_origins)]
    pub cors: Origins,
    /// Host names accepted in plain HTTP requests, separated by commas (`*`: any). IP addresses,
    /// localhost and the names in --advertise-client-urls are always accepted [default: other names
    /// are refused for web pages, /ui/, /v1/keys/ and /v2/].
    #[arg(long, default_value = "", hide_default_value = true, value_name = "HOSTS", value_parser = parse_hosts)]
    pub host_whitelist: Hosts,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "DNS (not in etcd)")]
pub(super) struct DnsFlags {
    /// Addresses to serve DNS queries for services and leaders on; the default port is 8600
    /// [default: none]
    #[arg(long, value_name = "ADDRESSES", value_parser = parse_addresses)]
    pub listen_dns: Option<Addresses>,
    /// DNS domain to serve, such as `tenure` in web.service.tenure.
    #[arg(long, default_value = "tenure", value_name = "DOMAIN", value_parser = parse_domain)]
    pub dns_domain: Domain,
    /// Datacenter label accepted in DNS names, such as `dc1` in web.service.dc1.tenure.
    #[arg(long, default_value = "dc1", value_name = "NAME", value_parser = parse_datacenter)]
    pub dns_datacenter: String,
    /// Patroni's namespace, such as /service; serves primary.SCOPE.service.tenure and
    /// replica.SCOPE.service.tenure from its keys [default: none]
    #[arg(long, value_name = "NAMESPACE", value_parser = parse_namespace)]
    pub dns_patroni: Option<String>,
    /// Name prefixes of the services, elections and Patroni scopes to expose (`*`: all) [default:
    /// all, or none if authentication is enabled]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES", value_parser = parse_names)]
    pub dns_names: Names,
    /// Time without a leader after which all DNS queries get SERVFAIL; 0 always answers, and at once
    /// [default: after 5s, names of leaders get SERVFAIL, and others are answered half a second late]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub dns_max_stale: Option<Duration>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Health checks (not in etcd)")]
pub(super) struct CheckFlags {
    /// Networks in which this member may health-check remote instances, such as 10.0.0.0/8
    /// [default: all except loopback, link-local and multicast]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NETWORKS", value_parser = parse_networks)]
    pub check_networks: CheckNetworks,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "History")]
pub(super) struct HistoryFlags {
    /// Unit of --auto-compaction-retention: `periodic` (time) or `revision`.
    #[arg(long, default_value = "periodic", value_name = "MODE", value_parser = parse_string)]
    pub auto_compaction_mode: String,
    /// History to keep: 10m or 1h (a bare number is hours), or a number of revisions (0: all).
    #[arg(long, default_value = "0", value_name = "AMOUNT", value_parser = parse_string)]
    pub auto_compaction_retention: String,
    /// Compact the oldest history, even within the retention, before it fills the quota (not in etcd).
    #[arg(long, default_value = "true", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub compact_when_full: bool,
    /// Record grants, terms, job runs and changes of instances for `tenure history` (not in etcd).
    #[arg(long, default_value = "true", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub event_history: bool,
    /// Maximum number of revisions deleted in one compaction batch.
    #[arg(long, default_value = "1000", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub compaction_batch_limit: u32,
    /// Pause between compaction batches.
    #[arg(long, default_value = "10ms", value_name = "DURATION", value_parser = parse_duration)]
    pub compaction_sleep_interval: Duration,
    /// Interval between progress notifications for idle watches that request them.
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = parse_duration)]
    pub watch_progress_notify_interval: Duration,
    /// Interval at which the leader compares the members' data; a difference raises the CORRUPT
    /// alarm (0: never).
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = parse_duration)]
    pub corrupt_check_time: Duration,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS (changed files apply without a restart)")]
pub(super) struct TlsFlags {
    /// Server certificate chain for client connections, in PEM.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub cert_file: Option<String>,
    /// Unencrypted private key for --cert-file, in PEM.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub key_file: Option<String>,
    /// Trusted CA certificates in PEM. Clients must then present a certificate signed by one of
    /// them.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub trusted_ca_file: Option<String>,
    /// Identify each client by the common name of its certificate (mTLS); needs --trusted-ca-file.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub client_cert_auth: bool,
    /// Certificate revocation list (CRL) for clients, in PEM, DER or base64.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub client_crl_file: Option<String>,
    /// Accept only clients whose certificate has one of these common names.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES", value_parser = parse_string)]
    pub client_cert_allowed_cn: String,
    /// Accept only clients whose certificate is valid for one of these names.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES", value_parser = parse_string)]
    pub client_cert_allowed_hostname: String,
    /// Generate a self-signed certificate for client connections if none is set. Traffic is
    /// encrypted, but clients cannot verify the server.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub auto_tls: bool,
    /// Certificate for incoming and outgoing peer connections.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub peer_cert_file: Option<String>,
    /// Private key for --peer-cert-file.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub peer_key_file: Option<String>,
    /// Trusted CA certificates for peers. Peers must then present a certificate signed by one of
    /// them.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub peer_trusted_ca_file: Option<String>,
    /// Require client certificates on incoming peer connections (mTLS).
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub peer_client_cert_auth: bool,
    /// Separate certificate for outgoing peer connections.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub peer_client_cert_file: Option<String>,
    /// Private key for --peer-client-cert-file.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub peer_client_key_file: Option<String>,
    /// Certificate revocation list (CRL) for peers.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub peer_crl_file: Option<String>,
    /// Accept only members whose certificate has one of these common names.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES", value_parser = parse_string)]
    pub peer_cert_allowed_cn: String,
    /// Accept only members whose certificate is valid for one of these names.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES", value_parser = parse_string)]
    pub peer_cert_allowed_hostname: String,
    /// Generate a self-signed certificate for peer connections if none is set. Peer certificates
    /// are then not verified.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub peer_auto_tls: bool,
    /// Do not verify a peer's address against the subject alternative names (SANs) of its
    /// certificate.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub peer_skip_client_san_verification: bool,
    /// Validity of self-signed certificates in years.
    #[arg(long, default_value = "1", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub self_signed_cert_validity: u32,
    /// Comma-separated TLS 1.2 cipher suites, named as in Go [default: all secure suites]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAMES", value_parser = parse_string)]
    pub cipher_suites: String,
    /// Minimum TLS version: TLS1.2 or TLS1.3.
    #[arg(long, default_value = "TLS1.2", value_name = "VERSION", value_parser = parse_string)]
    pub tls_min_version: String,
    /// Maximum TLS version [default: TLS1.3]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "VERSION", value_parser = parse_string)]
    pub tls_max_version: String,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Authentication")]
pub(super) struct SecurityFlags {
    /// Authentication token type: `simple` (signed by the cluster),
    /// `jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=TIME`, or empty to disable tokens.
    #[arg(long, default_value = "simple", value_name = "KIND", value_parser = parse_string)]
    pub auth_token: String,
    /// Lifetime of a simple token after its last use, in seconds. The default is long because some
    /// clients never refresh their token.
    #[arg(long, default_value_t = super::auth::TOKEN_TTL_DEFAULT_S, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    pub auth_token_ttl: u32,
    /// `root-certificate`: enable authentication if the data has never had a root user. The client
    /// certificate with the common name root is the administrator. For a password, set
    /// TENURE_ROOT_PASSWORD or TENURE_ROOT_PASSWORD_FILE instead. Not in etcd.
    #[arg(long, value_name = "KIND")]
    pub initial_auth: Option<super::InitialAuth>,
    /// File with a new password for root, to recover from a lost password. The file is deleted once
    /// the password is set. Not in etcd.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub recover_root: Option<String>,
    /// Serve two requests without a valid login, as etcd did up to 3.6.8, because Patroni before
    /// 4.1.1 needs that with a password. Anyone who can connect can then list the members and their
    /// URLs, and keep alive a lease whose ID they know, except Tenure's sessions. Not in etcd.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub legacy_etcd_auth: bool,
    /// Audit log file. Records denied requests, authentication attempts, and administrative changes
    /// to users, members and locks. SIGHUP reopens it. Not in etcd.
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub audit_log: Option<String>,
    /// Additional requests to record in the audit log: none, writes or all.
    #[arg(long, default_value = "none", value_name = "CALLS")]
    pub audit_log_calls: super::AuditedCalls,
    /// bcrypt cost factor for hashing passwords.
    #[arg(long, default_value = "10", value_name = "COST", value_parser = clap::value_parser!(u32).range(4..=31))]
    pub bcrypt_cost: u32,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Logging and monitoring")]
pub(super) struct ObservabilityFlags {
    /// Additional URLs that serve only the metrics and health endpoints.
    #[arg(long, value_name = "URLS", value_parser = parse_listen_client_urls)]
    pub listen_metrics_urls: Option<UrlList<ListenUrl>>,
    /// Unix socket that serves the same without TLS, for the image's health check. If it cannot be
    /// created, the member only logs a warning (not in etcd).
    #[arg(long, value_name = "FILE", value_parser = parse_string)]
    pub health_socket: Option<String>,
    /// Comma-separated prefixes of services and elections that may stop without a warning, such as those
    /// of preview environments. Not in etcd.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PREFIXES", value_parser = parse_prefixes)]
    pub temporary_names: Prefixes,
    #[command(flatten)]
    pub job_metrics: super::JobMetrics,
    /// Log level: debug, info, warn or error. panic and fatal are treated as error.
    #[arg(long, default_value = "info", value_name = "LEVEL", value_parser = parse_string)]
    pub log_level: String,
    /// Log format: `json` with etcd's field names, or `console` for human-readable output.
    #[arg(long, default_value = "json", value_name = "FORMAT")]
    pub log_format: Format,
    /// Outputs for log lines: default (stderr), stderr, stdout or paths of files, separated by
    /// commas.
    #[arg(long, default_value = "default", value_name = "OUTPUTS", value_parser = parse_string)]
    pub log_outputs: String,
    /// Accepted for etcd compatibility; only `zap` is supported.
    #[arg(long, default_value = "zap", value_name = "LOGGER", value_parser = parse_string)]
    pub logger: String,
    /// Log a warning, at most once per second, if applying a batch of entries takes longer than
    /// this.
    #[arg(long, default_value = "100ms", value_name = "DURATION", value_parser = parse_duration)]
    pub warning_apply_duration: Duration,
    /// Log a warning, at most once per second, if a unary request takes longer than this. Blocking
    /// calls, such as lock acquisition, are exempt.
    #[arg(long, default_value = "300ms", value_name = "DURATION", value_parser = parse_duration)]
    pub warning_unary_request_duration: Duration,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Unsafe (these can break consensus guarantees)")]
pub(super) struct UnsafeFlags {
    /// Force a single-member cluster from this member's data after a permanent loss of quorum.
    /// Takes effect once; to repeat it, first start without the flag.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub force_new_cluster: bool,
    /// Accepted for etcd compatibility, but has no effect: writes are always fsynced.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub unsafe_no_fsync: bool,
}

/// A value that clap refused, and the reason.
pub(super) struct InvalidValue {
    /// The flag's name without dashes.
    pub name: String,
    pub reason: String,
}

impl Flags {
    /// Parses flags that `go_syntax::split` has split into names and values.
    pub fn read<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Flags, InvalidValue> {
        Flags::try_parse_from(pairs.map(|(name, value)| format!("--{name}={value}")))
            .map_err(|error| convert_clap_error(&error))
    }

    pub fn help() -> String {
        Flags::command().render_help().to_string()
    }

    /// Renders the man page in roff format.
    pub fn manual() -> String {
        let command = Flags::command().version(env!("CARGO_PKG_VERSION"));
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page).expect("writing to a Vec cannot fail");
        String::from_utf8_lossy_owned(page)
    }
}

/// Returns every flag's name and default, in the order of the help text.
pub(super) fn defaults() -> Vec<(String, String)> {
    let default = |argument: &clap::Arg| {
        let texts = argument.get_default_values().iter();
        texts.map(|text| text.to_string_lossy().into_owned()).collect::<Vec<_>>().join(",")
    };

    let command = Flags::command();
    command.get_arguments().map(|arg| (arg.get_long().unwrap_or_default().to_owned(), default(arg))).collect()
}

/// Returns the names of the flags of TLS and authentication.
pub(super) fn protections() -> Vec<String> {
    use clap::Args;

    let command = SecurityFlags::augment_args(TlsFlags::augment_args(clap::Command::new("")));
    command.get_arguments().filter_map(clap::Arg::get_long).map(str::to_owned).collect()
}

/// Value names of flags that take a list.
const LISTS: &[&str] =
    &["ADDRESSES", "URLS", "NAME=URL,...", "ORIGINS", "HOSTS", "NAMES", "NETWORKS", "OUTPUTS"];

/// Value names of flags that take a whole number, for some with a unit.
const NUMBERS: &[&str] = &["RULE", "AMOUNT", "COST", "COUNT", "MS", "NUMBER", "SECONDS", "SIZE"];

/// Returns every flag's name and kind.
pub(super) fn names() -> Vec<(String, Kind)> {
    let command = Flags::command();
    let kind = |argument: &clap::Arg| match argument.get_value_names() {
        Some([name]) if name == "BOOL" => Kind::Boolean,
        Some([name]) if name == "DURATION" => Kind::Duration,
        Some([name]) if LISTS.contains(&name.as_str()) => Kind::List,
        Some([name]) if NUMBERS.contains(&name.as_str()) => Kind::Number,
        _ => Kind::Value,
    };

    command.get_arguments().map(|arg| (arg.get_long().unwrap_or_default().to_owned(), kind(arg))).collect()
}

/// Returns the flag that was probably meant by `unknown`.
pub(super) fn suggest_flag(unknown: &str) -> Option<String> {
    let error = Flags::try_parse_from([format!("--{unknown}")]).err()?;
    match error.get(ContextKind::SuggestedArg)? {
        ContextValue::String(flag) => Some(flag.clone()),
        _ => None,
    }
}

fn parse_string(text: &str) -> Result<String, !> {
    Ok(text.to_owned())
}

/// Extracts the flag's name and a one-line reason from a clap error.
fn convert_clap_error(error: &clap::Error) -> InvalidValue {
    // clap names the argument together with its value, as in `--name <NAME>` or `--name=<NAME>`.
    let argument = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    let flag = argument.split([' ', '=']).next().unwrap_or_default();

    let name = flag.trim_start_matches('-').to_owned();
    InvalidValue { name, reason: clap_error_reason(error).replace('\n', " ") }
}

/// Returns the most specific reason for a clap error: the valid choices, the error of the value's
/// parser, or the kind of error.
fn clap_error_reason(error: &clap::Error) -> String {
    if let Some(ContextValue::Strings(choices)) = error.get(ContextKind::ValidValue)
        && !choices.is_empty()
    {
        return format!("expected {}", choices.join(" or "));
    }

    match std::error::Error::source(error) {
        Some(cause) if cause.is::<ParseIntError>() => {
            "expected a whole number within the allowed range".to_owned()
        }
        Some(cause) => cause.to_string(),
        None => error.kind().to_string(),
    }
}

/// Parses a size of memory. A number that is too small for a member most likely lacks its unit.
fn parse_memory(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text).map_err(|error| error.to_string())?;
    Some(bytes).filter(|bytes| *bytes >= 64 << 20).ok_or_else(|| "must be at least 64MiB".to_owned())
}
