//! Turns flags into a [`Config`]: sets defaults that depend on other flags, and refuses
//! combinations that cannot work. The rules are etcd's, and so are the error texts where etcd has
//! them.

use std::path::PathBuf;
use std::time::Duration;

use tenure_data::urls::{Scheme, Url};
use tenure_state::level;
use tracing::level_filters::LevelFilter;

use super::bootstrap::InitialFlags;
use super::flags::{
    ClusteringFlags, Flags, HistoryFlags, LimitFlags, MemberFlags, ObservabilityFlags, TlsFlags, UnsafeFlags,
};
use super::urls::{ListenUrl, UrlList};
use super::{
    AutoCompaction, Compaction, Config, Dns, Error, Http, Keepalive, Limits, Listen, Membership, Raft,
};
use crate::process::logging::{self, Output};

const SNAPSHOT_COUNT_DEFAULT: u64 = 100_000;
const WATCH_PROGRESS_DEFAULT: Duration = Duration::from_mins(10);
const LOG_SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Returns the configuration that the flags describe, or all errors. Adds a warning for each
/// setting that is allowed but questionable.
pub(super) fn build_config(flags: Flags, warnings: &mut Vec<String>) -> Result<Config, Vec<Error>> {
    let Flags { member, clustering, limits, http, dns, history, observability, .. } = flags;
    let mut errors = ErrorCollector(Vec::new());
    errors.require(!member.name.is_empty(), "--name is empty; each member needs a unique name");
    warn_ineffective_flags(&limits, &flags.unsafe_flags, warnings);

    let listen =
        errors.record(parse_listen_flags(&member, &clustering, &observability, &flags.tls, warnings));
    let advertise_client_urls = urls_or_default(clustering.advertise_client_urls.clone(), default_url(2379));
    let initial = collect_initial_flags(&clustering);
    // Assume TLS if the listeners are invalid, to avoid a misleading warning.
    let has_tls = listen.as_ref().is_none_or(|listen| listen.client_tls.is_some());
    warn_unreachable_urls(&advertise_client_urls, &initial.advertise_peer_urls, has_tls, warnings);

    let request_limits = errors.record(parse_limit_flags(&limits, warnings));
    let raft = errors.record(parse_raft_flags(&member, &clustering, limits.max_request_bytes));
    let compaction = errors.record(parse_compaction_flags(&history));
    let membership = collect_membership_flags(&clustering, &mut errors);
    let auth = errors.record(super::auth::parse_auth_flags(&flags.security, warnings));
    errors.record(check_logger(&observability));
    let log = errors.record(parse_log_flags(&observability));

    if !errors.0.is_empty() {
        return Err(errors.0);
    }
    // A part is missing only if it has recorded an error.
    let (Some(listen), Some(request_limits), Some(raft), Some(compaction), Some(auth), Some(log)) =
        (listen, request_limits, raft, compaction, auth, log)
    else {
        return Err(errors.0);
    };

    Ok(Config {
        data_dir: data_dir_or_default(&member),
        wal_dir: member.wal_dir.as_deref().filter(|directory| !directory.is_empty()).map(PathBuf::from),
        raft,
        membership,
        compaction,
        auth,
        watch_progress_notify_interval: progress_interval_or_default(history.watch_progress_notify_interval),
        corrupt_check_time: history.corrupt_check_time,
        warning_apply_duration: observability.warning_apply_duration,
        warning_unary_request_duration: observability.warning_unary_request_duration,
        job_metrics: observability.job_metrics,
        temporary_names: observability.temporary_names.0,
        log,
        memory_bytes: member.memory_bytes,
        value_cache_bytes: member.value_cache_bytes,
        memory_locked: member.memory_mlock,
        runtime_threads: member.runtime_threads.map(usize::from),
        name: member.name,
        limits: request_limits,
        listen,
        http: Http {
            gateway: http.enable_grpc_gateway,
            v2: http.enable_v2,
            origins: http.cors,
            hosts: http.host_whitelist,
            console: http.console,
            advertised_hosts: advertise_client_urls.iter().map(|url| url.host().to_lowercase()).collect(),
        },
        dns: Dns {
            listen: dns.listen_dns.map_or_else(Vec::new, |addresses| addresses.0),
            domain: dns.dns_domain.0,
            datacenter: dns.dns_datacenter,
            names: dns.dns_names,
            patroni: dns.dns_patroni,
            max_stale: dns.dns_max_stale,
        },
        check_networks: flags.checks.check_networks,
        advertise_client_urls,
        keepalive: parse_keepalive_flags(&limits),
        force_new_cluster: flags.unsafe_flags.force_new_cluster,
        recovery: super::Recovery { revision_skip: clustering.revision_skip, wait: clustering.recovery_wait },
        initial,
    })
}

/// Returns the interval of progress notifications, where zero means the default as in etcd.
fn progress_interval_or_default(interval: Duration) -> Duration {
    if interval.is_zero() { WATCH_PROGRESS_DEFAULT } else { interval }
}

/// Returns the data directory, which defaults to `NAME.etcd` as in etcd.
fn data_dir_or_default(member: &MemberFlags) -> PathBuf {
    match member.data_dir.as_deref() {
        None | Some("") => PathBuf::from(format!("{}.etcd", member.name)),
        Some(directory) => PathBuf::from(directory),
    }
}

/// Collects errors, so that the operator sees all of them at once.
struct ErrorCollector(Vec<Error>);

impl ErrorCollector {
    /// Records `message` as an error unless `condition` holds.
    fn require(&mut self, condition: bool, message: &str) {
        if !condition {
            self.0.push(Error::check(message.to_owned()));
        }
    }

    /// Returns the value, or stores the error and returns `None`.
    fn record<T>(&mut self, outcome: Result<T, Error>) -> Option<T> {
        outcome.map_err(|error| self.0.push(error)).ok()
    }
}

/// Returns the settings for this member's role in its cluster.
fn collect_membership_flags(clustering: &ClusteringFlags, errors: &mut ErrorCollector) -> Membership {
    let feature_level_max = clustering.max_feature_level.unwrap_or(level::LATEST);
    errors.require(
        feature_level_max >= level::OLDEST,
        &format!(
            "--max-feature-level must be at least {}, got {feature_level_max}; remove it from all members and let \
             the former version raise the level before you upgrade",
            level::OLDEST
        ),
    );

    Membership {
        strict_reconfig_check: clustering.strict_reconfig_check,
        learners_max: usize::from(clustering.max_learners),
        feature_level_max,
        leader_priority: clustering.leader_priority,
        node_name: clustering.node_name.clone().unwrap_or_default(),
    }
}

/// Warns about flags that are understood but have no effect yet.
fn warn_ineffective_flags(limits: &LimitFlags, unsafe_flags: &UnsafeFlags, warnings: &mut Vec<String>) {
    let ineffective = [
        (
            // Five seconds is the flag's default.
            limits.grpc_keepalive_min_time != Duration::from_secs(5),
            "grpc-keepalive-min-time",
            "clients are never disconnected for sending pings",
        ),
        (
            unsafe_flags.unsafe_no_fsync,
            "unsafe-no-fsync",
            "a write is always on disk before it is acknowledged",
        ),
    ];

    for (is_set, flag, reason) in ineffective {
        if is_set {
            warnings.push(format!("--{flag} has no effect: {reason}"));
        }
    }
}

/// Validates the listen URLs and their TLS settings, and fills in the default URLs.
fn parse_listen_flags(
    member: &MemberFlags,
    clustering: &ClusteringFlags,
    observability: &ObservabilityFlags,
    tls: &TlsFlags,
    warnings: &mut Vec<String>,
) -> Result<Listen, Error> {
    if member.listen_client_urls.is_some() && clustering.advertise_client_urls.is_none() {
        let text = "--advertise-client-urls is required when --listen-client-urls is set explicitly";
        return Err(Error::check(text.to_owned()).depending_on(&["advertise-client-urls"]));
    }

    let mut client = urls_or_default(member.listen_client_urls.clone(), default_listener(2379));
    if let Some(UrlList(more)) = &member.listen_client_http_urls {
        warnings.push("--listen-client-http-urls: all client addresses serve both gRPC and HTTP".to_owned());
        client.extend(more.iter().cloned());
        client.sort();
        client.dedup();
    }

    let peer = urls_or_default(member.listen_peer_urls.clone(), default_listener(2380));
    let metrics = observability.listen_metrics_urls.as_ref().map(|list| list.0.clone()).unwrap_or_default();
    let advertised_peer = clustering.initial_advertise_peer_urls.as_ref().map_or(&[][..], |list| &list.0);
    let urls = super::tls::Urls { client: &client, metrics: &metrics, peer: &peer, advertised_peer };
    let (client_tls, peer_tls) = super::tls::parse_tls_flags(tls, &urls, warnings)?;

    let health_socket =
        observability.health_socket.as_deref().filter(|path| !path.is_empty()).map(PathBuf::from);
    Ok(Listen {
        client,
        client_tls,
        peer,
        peer_tls,
        metrics,
        health_socket,
        reuse_port: member.socket_reuse_port,
    })
}

fn collect_initial_flags(clustering: &ClusteringFlags) -> InitialFlags {
    InitialFlags {
        advertise_peer_urls: urls_or_default(
            clustering.initial_advertise_peer_urls.clone(),
            default_url(2380),
        ),
        cluster: clustering.initial_cluster.clone(),
        state: clustering.initial_cluster_state,
        token: clustering.initial_cluster_token.clone(),
        peer_wait: clustering.initial_peer_wait,
    }
}

/// Warns about advertised URLs that other machines probably cannot connect to.
fn warn_unreachable_urls(client: &[Url], peer: &[Url], has_tls: bool, warnings: &mut Vec<String>) {
    for (flag, urls) in [("--advertise-client-urls", client), ("--initial-advertise-peer-urls", peer)] {
        if let Some(url) = urls.iter().find(|url| url.is_unspecified()) {
            warnings.push(format!(
                "{flag} contains the wildcard address {url}; use a reachable address of this machine"
            ));
        }
    }

    if let Some(url) = client.iter().find(|url| url.scheme() == Scheme::Https && !has_tls) {
        warnings.push(format!(
            "--advertise-client-urls contains {url}, but TLS is disabled without --cert-file; a proxy \
             must terminate TLS"
        ));
    }
}

/// Validates the Raft timing and the log segment size.
fn parse_raft_flags(
    member: &MemberFlags,
    clustering: &ClusteringFlags,
    request_bytes_max: u64,
) -> Result<Raft, Error> {
    check_raft_timing(member.heartbeat_interval, member.election_timeout)
        .map_err(|text| Error::check(text).depending_on(&["heartbeat-interval", "election-timeout"]))?;

    // An oversized request limit is reported by `parse_limit_flags`.
    let segment_bytes_min = 2 * request_bytes_max.min(Limits::REQUEST_BYTES_LIMIT / 2);
    if !(segment_bytes_min..=LOG_SEGMENT_BYTES_MAX).contains(&member.log_segment_bytes) {
        return Err(Error::check(format!(
            "--log-segment-bytes[{}] must be from {segment_bytes_min} (twice --max-request-bytes) to {}",
            member.log_segment_bytes, LOG_SEGMENT_BYTES_MAX
        ))
        .depending_on(&["log-segment-bytes", "max-request-bytes"]));
    }

    Ok(Raft {
        heartbeat_interval: member.heartbeat_interval,
        election_timeout: member.election_timeout,
        pre_vote: clustering.pre_vote,
        snapshot_count: match member.snapshot_count {
            0 => SNAPSHOT_COUNT_DEFAULT,
            count => count,
        },
        snapshot_catchup_entries: member.snapshot_catchup_entries,
        snapshot_catchup_bytes: match member.snapshot_catchup_bytes {
            0 => u64::MAX,
            bytes => bytes,
        },
        log_segment_bytes: member.log_segment_bytes,
    })
}

/// Validates the heartbeat interval and the election timeout. The error texts are etcd's.
fn check_raft_timing(heartbeat: Duration, election: Duration) -> Result<(), String> {
    let heartbeat_ms = heartbeat.as_millis();
    let election_ms = election.as_millis();

    if heartbeat_ms == 0 {
        return Err(format!("--heartbeat-interval must be >0 (set to {heartbeat_ms}ms)"));
    }
    if election_ms == 0 {
        return Err(format!("--election-timeout must be >0 (set to {election_ms}ms)"));
    }

    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        ));
    }
    if election > Raft::ELECTION_TIMEOUT_MAX {
        return Err(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than {}ms",
            Raft::ELECTION_TIMEOUT_MAX.as_millis()
        ));
    }
    Ok(())
}

/// Validates the size limits of requests and responses, and resolves the storage quota.
fn parse_limit_flags(flags: &LimitFlags, warnings: &mut Vec<String>) -> Result<Limits, Error> {
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    /// A smaller quota has room for no lock.
    const QUOTA_WARNING_BYTES: u64 = 1_024;

    if !(1..=Limits::REQUEST_BYTES_LIMIT).contains(&flags.max_request_bytes) {
        return Err(Error::check(format!(
            "--max-request-bytes[{}] must be from 1 to {}",
            flags.max_request_bytes,
            Limits::REQUEST_BYTES_LIMIT
        )));
    }

    for (flag, bytes, max) in [
        ("max-response-bytes", flags.max_response_bytes, Limits::RESPONSE_BYTES_LIMIT),
        ("response-budget-bytes", flags.response_budget_bytes, 1024 * GIB),
    ] {
        if let Some(bytes) = bytes
            && !(MIB..=max).contains(&bytes)
        {
            return Err(Error::check(format!("--{flag}[{bytes}] must be from 1MiB to {}GiB", max / GIB)));
        }
    }

    if flags.max_response_bytes.is_some_and(|bytes| bytes < flags.max_request_bytes) {
        warnings.push(
            "--max-response-bytes is below --max-request-bytes, so the largest values cannot be read"
                .to_owned(),
        );
    }

    let quota = flags.quota_backend_bytes;
    if quota > 0 && quota.unsigned_abs() < QUOTA_WARNING_BYTES {
        warnings.push(format!("--quota-backend-bytes is only {quota} bytes; add a unit, as in {quota}GiB"));
    }

    let budget_min = Limits::request_budget_min(flags.max_request_bytes);
    if let Some(bytes) = flags.request_budget_bytes.filter(|bytes| *bytes < budget_min) {
        return Err(Error::check(format!(
            "--request-budget-bytes[{bytes}] must be at least {budget_min}: four times --max-request-bytes, plus 10MiB"
        )).depending_on(&["max-request-bytes"]));
    }

    Ok(Limits {
        request_budget_bytes: flags.request_budget_bytes,
        response_bytes_max: flags.max_response_bytes,
        response_budget_bytes: flags.response_budget_bytes,
        quota_bytes: match flags.quota_backend_bytes {
            0 => Some(Limits::QUOTA_BYTES_DEFAULT),
            // A negative quota disables the limit.
            value => u64::try_from(value).ok(),
        },
        txn_ops_max: flags.max_txn_ops as usize,
        request_bytes_max: flags.max_request_bytes as usize,
        concurrent_streams_max: flags.max_concurrent_streams,
    })
}

/// Builds the keepalive settings. An interval or timeout of zero disables that setting.
fn parse_keepalive_flags(flags: &LimitFlags) -> Keepalive {
    let unless_zero = |duration: Duration| (!duration.is_zero()).then_some(duration);
    Keepalive {
        min_time: flags.grpc_keepalive_min_time,
        interval: unless_zero(flags.grpc_keepalive_interval),
        timeout: unless_zero(flags.grpc_keepalive_timeout),
    }
}

/// Builds the compaction settings. The mode determines how the retention is parsed.
fn parse_compaction_flags(flags: &HistoryFlags) -> Result<Compaction, Error> {
    let retention = &flags.auto_compaction_retention;
    let auto = match flags.auto_compaction_mode.as_str() {
        "periodic" => parse_periodic_retention(retention),
        "revision" => parse_revision_retention(retention),
        "" => {
            return Err(Error::check(
                "undefined auto-compaction-mode; expected periodic or revision".to_owned(),
            ));
        }
        other => {
            let text = format!("unknown auto-compaction-mode {other:?}; expected periodic or revision");
            return Err(Error::check(text));
        }
    };

    let auto = auto.map_err(|reason| {
        Error::check(format!("error parsing --auto-compaction-retention {retention:?}: {reason}"))
    })?;

    Ok(Compaction {
        auto,
        when_full: flags.compact_when_full,
        keeps_events: flags.event_history,
        batch_limit: flags.compaction_batch_limit,
        sleep_interval: flags.compaction_sleep_interval,
    })
}

/// Parses a retention time. A bare number is a number of hours.
fn parse_periodic_retention(retention: &str) -> Result<AutoCompaction, String> {
    let retained = match retention.parse::<u32>() {
        Ok(hours) => Duration::from_secs(u64::from(hours) * 3600),
        Err(_) => tenure_units::parse_duration(retention)?,
    };
    Ok(if retained.is_zero() { AutoCompaction::Off } else { AutoCompaction::Periodic(retained) })
}

fn parse_revision_retention(retention: &str) -> Result<AutoCompaction, String> {
    match retention.parse::<i64>() {
        Ok(0) => Ok(AutoCompaction::Off),
        Ok(retained) if retained > 0 => Ok(AutoCompaction::Revision(retained)),
        Ok(_) | Err(_) => Err("revision mode expects a number of revisions, for example 1000".to_owned()),
    }
}

/// Validates `--logger`, which exists only for compatibility with etcd.
fn check_logger(flags: &ObservabilityFlags) -> Result<(), Error> {
    match flags.logger.as_str() {
        "zap" => Ok(()),
        "capnslog" => Err(Error::check("--logger=capnslog is removed in v3.5; omit --logger".to_owned())),
        other => Err(Error::check(format!("unknown logger option {other:?}; omit --logger"))),
    }
}

/// Parses the log level and the log outputs. Duplicate outputs are ignored.
fn parse_log_flags(flags: &ObservabilityFlags) -> Result<logging::Settings, Error> {
    let level = match flags.log_level.to_ascii_lowercase().as_str() {
        "debug" => LevelFilter::DEBUG,
        "" | "info" => LevelFilter::INFO,
        "warn" => LevelFilter::WARN,
        // The server logs nothing above the level of errors, and errors must not be hidden.
        "error" | "dpanic" | "panic" | "fatal" => LevelFilter::ERROR,
        other => {
            let text = format!(
                "unrecognized level: {other:?}; --log-level must be debug, info, warn, error, panic or fatal"
            );
            return Err(Error::check(text));
        }
    };

    let mut outputs: Vec<Output> = Vec::new();
    for output in flags.log_outputs.split(',').map(str::trim) {
        let output = match output.to_ascii_lowercase().as_str() {
            // The systemd journal collects the standard error of a unit.
            "" | "default" | "stderr" | "systemd/journal" => Output::Stderr,
            "stdout" => Output::Stdout,
            _ => Output::File(PathBuf::from(output)),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }

    Ok(logging::Settings { level, format: flags.log_format, outputs })
}

fn urls_or_default<U>(value: Option<UrlList<U>>, default: U) -> Vec<U> {
    value.map_or_else(|| vec![default], |list| list.0)
}

fn default_url(port: u16) -> Url {
    Url::parse_peer(&format!("http://localhost:{port}")).expect("the default URL is valid")
}

fn default_listener(port: u16) -> ListenUrl {
    ListenUrl::parse(&format!("http://localhost:{port}")).expect("the default URL is valid")
}
