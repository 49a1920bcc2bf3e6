//! Flags that etcd has or had, and that have no effect in Tenure. They are accepted, because
//! operators reuse their unit files and manifests, but always with a warning. A flag is refused if
//! ignoring it would remove something that the operator relies on, such as the cluster to join. A
//! value that requests nothing, such as `false`, is neither reported nor refused.

use super::go_syntax::Kind;

/// Handling of a foreign flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handling {
    /// The flag is ignored with a warning that ends with this text.
    Ignored(&'static str),
    /// The server does not start, for this reason.
    Refused(&'static str),
    /// The flag is an old name of this one.
    Renamed(&'static str),
    /// The value is a list of etcd's feature gates.
    FeatureGates,
}

use Handling::{FeatureGates, Ignored, Refused, Renamed};
use Kind::{Boolean, Duration, List, Number, Value};

const NO_GATEWAY_CLIENT: Handling =
    Ignored("the gateway does not connect to the client port, so it needs no certificate");
const NO_DISCOVERY: Handling = Refused("discovery is not available; list the members in --initial-cluster");
const ONLY_WITH_DISCOVERY: Handling = Ignored("discovery is not supported");
const NO_BBOLT: Handling = Ignored("the storage engine is not bbolt and has no such setting");
const NO_V2: Handling = Ignored("only --enable-v2 controls the v2 API");
const NO_PROXY: Handling = Refused("the v2 proxy is not supported; connect clients directly to the members");
const ONLY_WITH_PROXY: Handling = Ignored("the v2 proxy is not supported");
const NO_TRACING: Handling = Ignored("distributed tracing is not supported");
const NO_CORRUPTION_CHECK: Handling =
    Ignored("corruption checks run only at the interval of --corrupt-check-time");
const CHECKPOINTS: Handling = Ignored("remaining lease TTLs are always replicated");
const OBSOLETE: Handling = Ignored("the flag is obsolete, and etcd also ignores it");
const OLD_FILES: Handling = Ignored("obsolete files are removed automatically");

/// Flag, kind of its value, and handling.
const FOREIGN: &[(&str, Kind, Handling)] = &[
    // Current etcd flags: member.
    ("max-wals", Value, OLD_FILES),
    ("backend-bbolt-freelist-type", Value, NO_BBOLT),
    ("backend-batch-interval", Value, NO_BBOLT),
    ("backend-batch-limit", Value, NO_BBOLT),
    ("bootstrap-defrag-threshold-megabytes", Value, NO_BBOLT),
    (
        "initial-election-tick-advance",
        Boolean,
        Ignored("the first election always starts as early as possible"),
    ),
    ("socket-reuse-address", Boolean, Ignored("listeners always reuse addresses in TIME_WAIT")),
    ("raft-read-timeout", Value, Ignored("peer requests use the election timeout")),
    ("raft-write-timeout", Value, Ignored("peer requests use the election timeout")),
    ("feature-gates", Value, FeatureGates),
    ("downgrade-check-time", Value, Ignored("etcd's downgrade protocol is not supported")),
    // Clustering.
    ("discovery", Value, NO_DISCOVERY),
    ("discovery-token", Value, NO_DISCOVERY),
    ("discovery-endpoints", List, NO_DISCOVERY),
    ("discovery-srv", Value, NO_DISCOVERY),
    ("discovery-srv-name", Value, ONLY_WITH_DISCOVERY),
    ("discovery-dial-timeout", Value, ONLY_WITH_DISCOVERY),
    ("discovery-request-timeout", Value, ONLY_WITH_DISCOVERY),
    ("discovery-keepalive-time", Value, ONLY_WITH_DISCOVERY),
    ("discovery-keepalive-timeout", Value, ONLY_WITH_DISCOVERY),
    ("discovery-insecure-transport", Boolean, ONLY_WITH_DISCOVERY),
    ("discovery-insecure-skip-tls-verify", Boolean, ONLY_WITH_DISCOVERY),
    ("discovery-cert", Value, ONLY_WITH_DISCOVERY),
    ("discovery-key", Value, ONLY_WITH_DISCOVERY),
    ("discovery-cacert", Value, ONLY_WITH_DISCOVERY),
    ("discovery-user", Value, ONLY_WITH_DISCOVERY),
    ("discovery-password", Value, ONLY_WITH_DISCOVERY),
    ("discovery-fallback", Value, ONLY_WITH_DISCOVERY),
    ("discovery-proxy", Value, ONLY_WITH_DISCOVERY),
    // Security.
    ("ca-file", Value, Renamed("trusted-ca-file")),
    ("client-cert-file", Value, NO_GATEWAY_CLIENT),
    ("client-key-file", Value, NO_GATEWAY_CLIENT),
    ("client-skip-client-san-verification", Boolean, Ignored("the addresses of clients are never checked")),
    ("peer-ca-file", Value, Renamed("peer-trusted-ca-file")),
    // Monitoring, logging, tracing.
    ("enable-pprof", Boolean, Ignored("there is no pprof endpoint")),
    ("metrics", Value, Ignored("all metrics, including histograms, are always exported")),
    ("enable-log-rotation", Boolean, Ignored("log files are not rotated; use logrotate or the journal")),
    ("log-rotation-config-json", Value, Ignored("log files are not rotated; use logrotate or the journal")),
    ("disable-log-sampling", Boolean, Ignored("log lines are never sampled")),
    ("enable-distributed-tracing", Boolean, NO_TRACING),
    ("distributed-tracing-address", Value, NO_TRACING),
    ("distributed-tracing-service-name", Value, NO_TRACING),
    ("distributed-tracing-instance-id", Value, NO_TRACING),
    ("distributed-tracing-sampling-rate", Value, NO_TRACING),
    ("compact-hash-check-time", Value, NO_CORRUPTION_CHECK),
    // Names in etcd 3.5 and 3.6.
    ("experimental-watch-progress-notify-interval", Duration, Renamed("watch-progress-notify-interval")),
    ("experimental-compaction-batch-limit", Value, Renamed("compaction-batch-limit")),
    ("experimental-compaction-sleep-interval", Duration, Renamed("compaction-sleep-interval")),
    ("experimental-warning-apply-duration", Duration, Renamed("warning-apply-duration")),
    ("experimental-warning-unary-request-duration", Duration, Renamed("warning-unary-request-duration")),
    ("experimental-max-learners", Value, Renamed("max-learners")),
    ("experimental-snapshot-catchup-entries", Value, Renamed("snapshot-catchup-entries")),
    ("experimental-initial-corrupt-check", Boolean, NO_CORRUPTION_CHECK),
    ("experimental-corrupt-check-time", Duration, Renamed("corrupt-check-time")),
    ("experimental-compact-hash-check-enabled", Boolean, NO_CORRUPTION_CHECK),
    ("experimental-compact-hash-check-time", Value, NO_CORRUPTION_CHECK),
    ("experimental-enable-lease-checkpoint", Boolean, CHECKPOINTS),
    ("experimental-enable-lease-checkpoint-persist", Boolean, CHECKPOINTS),
    ("experimental-enable-v2v3", Value, NO_V2),
    ("experimental-peer-skip-client-san-verification", Boolean, Renamed("peer-skip-client-san-verification")),
    ("experimental-bootstrap-defrag-threshold-megabytes", Value, NO_BBOLT),
    ("experimental-backend-bbolt-freelist-type", Value, NO_BBOLT),
    ("experimental-txn-mode-write-with-shared-buffer", Boolean, NO_BBOLT),
    ("experimental-stop-grpc-service-on-defrag", Boolean, NO_BBOLT),
    ("experimental-memory-mlock", Boolean, Renamed("memory-mlock")),
    ("experimental-downgrade-check-time", Value, Ignored("etcd's downgrade protocol is not supported")),
    (
        "experimental-wait-cluster-ready-timeout",
        Value,
        Ignored("client requests are accepted immediately and wait for a leader"),
    ),
    (
        "experimental-set-member-localaddr",
        Boolean,
        Ignored("the operating system selects the source address"),
    ),
    ("experimental-enable-distributed-tracing", Boolean, NO_TRACING),
    ("experimental-distributed-tracing-address", Value, NO_TRACING),
    ("experimental-distributed-tracing-service-name", Value, NO_TRACING),
    ("experimental-distributed-tracing-instance-id", Value, NO_TRACING),
    ("experimental-distributed-tracing-sampling-rate", Value, NO_TRACING),
    ("v2-deprecation", Value, NO_V2),
    ("max-snapshots", Value, OLD_FILES),
    ("debug", Boolean, Ignored("use --log-level=debug")),
    ("log-package-levels", Value, Ignored("use --log-level")),
    ("proxy", Value, NO_PROXY),
    ("proxy-failure-wait", Value, ONLY_WITH_PROXY),
    ("proxy-refresh-interval", Value, ONLY_WITH_PROXY),
    ("proxy-dial-timeout", Value, ONLY_WITH_PROXY),
    ("proxy-write-timeout", Value, ONLY_WITH_PROXY),
    ("proxy-read-timeout", Value, ONLY_WITH_PROXY),
    // Names from before etcd 3, all of which etcd reads as booleans.
    ("cluster-active-size", Boolean, OBSOLETE),
    ("cluster-remove-delay", Boolean, OBSOLETE),
    ("cluster-sync-interval", Boolean, OBSOLETE),
    ("config", Boolean, OBSOLETE),
    ("force", Boolean, OBSOLETE),
    ("max-result-buffer", Boolean, OBSOLETE),
    ("max-retry-attempts", Boolean, OBSOLETE),
    ("peer-heartbeat-interval", Boolean, OBSOLETE),
    ("peer-election-timeout", Boolean, OBSOLETE),
    ("retry-interval", Boolean, OBSOLETE),
    ("snapshot", Boolean, OBSOLETE),
    ("v", Boolean, OBSOLETE),
    ("vv", Boolean, OBSOLETE),
];

/// Booleans that are true by default in etcd, so that `false` is the value that requests something.
const ON_BY_DEFAULT: &[&str] = &[
    "discovery-insecure-transport",
    "experimental-txn-mode-write-with-shared-buffer",
    "initial-election-tick-advance",
];

/// Values with which a flag requests nothing, so that neither a warning nor an error is due.
const NEUTRAL: &[(&str, &str)] = &[("metrics", "basic"), ("proxy", "off")];

/// etcd's feature gates, each with the reason why it has no effect.
const FEATURE_GATES: &[(&str, &str)] = &[
    ("StopGRPCServiceOnDefrag", "defragmentation does not stop the service"),
    ("TxnModeWriteWithSharedBuffer", "the storage engine is not bbolt"),
    ("InitialCorruptCheck", "members compare their history every --corrupt-check-time"),
    ("CompactHashCheck", "members compare their history every --corrupt-check-time"),
    ("LeaseCheckpoint", "remaining lease TTLs are always replicated"),
    ("LeaseCheckpointPersist", "remaining lease TTLs are always replicated"),
    ("SetMemberLocalAddr", "the operating system selects the source address"),
    ("FastLeaseKeepAlive", "keepalives are confirmed by one round of heartbeats"),
    ("PriorityRequest", "keepalives never wait behind other requests"),
];

/// Returns the name and kind of every flag that only etcd implements.
pub(super) fn names() -> impl Iterator<Item = (&'static str, Kind)> {
    FOREIGN.iter().map(|(name, kind, _)| (*name, *kind))
}

/// Returns how to handle a flag that only etcd implements. Returns `None` if `name` is not such a
/// flag, or if `value` is empty or equals etcd's default.
pub(super) fn handling(name: &str, value: &str) -> Option<Handling> {
    let (_, kind, handling) = FOREIGN.iter().find(|(foreign, ..)| *foreign == name)?;
    let has_effect = match kind {
        // A boolean has an effect only if it differs from etcd's default.
        Boolean => tenure_units::parse_boolean(value) != Ok(ON_BY_DEFAULT.contains(&name)),
        Duration | List | Number | Value => !value.is_empty() && !NEUTRAL.contains(&(name, value)),
    };
    has_effect.then_some(*handling)
}

/// Validates feature gates such as `A=true,B=false`. Returns one warning per gate, as none is used.
pub(super) fn check_feature_gates(list: &str) -> Result<Vec<String>, String> {
    list.split(',').filter(|gate| !gate.trim().is_empty()).map(check_feature_gate).collect()
}

/// Returns the warning for one `NAME=BOOL`, or an error if the gate is unknown or malformed.
fn check_feature_gate(gate: &str) -> Result<String, String> {
    let (name, value) =
        gate.split_once('=').ok_or(format!("missing bool value for feature gate {:?}", gate.trim()))?;
    let name = name.trim();
    tenure_units::parse_boolean(value.trim())
        .map_err(|reason| format!("invalid value {value:?} of feature gate {name:?}: {reason}"))?;

    match FEATURE_GATES.iter().find(|(known, _)| *known == name) {
        Some((_, note)) => Ok(format!("feature gate {name} is accepted but not used: {note}")),
        None => Err(format!("unrecognized feature gate: {name:?}")),
    }
}
