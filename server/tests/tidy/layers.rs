//! The layers of crates and of the server's modules, and what each may use.

/// All crates, with the workspace crates and the libraries in `LAYERED_LIBRARIES` that each may
/// use. A new crate must be added here.
pub const CRATES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("server/units", &[]),
    ("server/nss", &[]),
    ("server/tls", &[]),
    ("server/patches/base2histogram", &[]),
    ("server/health", &["tenure-proto", "tenure-grpc", "tonic", "tokio"]),
    ("proto/grpc", &["tenure-proto", "tonic", "tokio"]),
    ("server/state", &["tenure-proto"]),
    ("server/disk", &["tenure-state"]),
    ("server/data", &["tenure-proto", "tenure-state", "tenure-disk", "tracing"]),
    ("recipes", &["tenure-proto"]),
    (
        "server",
        &[
            "tenure-units",
            "tenure-proto",
            "tenure-recipes",
            "tenure-grpc",
            "tenure-state",
            "tenure-disk",
            "tenure-data",
            "tenure-health",
            "tenure-nss",
            "tenure-tls",
            "openraft",
            "tonic",
            "tokio",
            "tracing",
        ],
    ),
    ("server/sim", &["tenured", "tenure-proto", "tenure-state", "tenure-disk", "tenure-data", "tokio"]),
    (
        "clients/rust",
        &["tenure-proto", "tenure-grpc", "tenure-recipes", "tenure-tls", "tonic", "tokio", "tracing"],
    ),
    (
        "clients/cli",
        &[
            "tenure-units",
            "tenure-proto",
            "tenure-recipes",
            "tenure-grpc",
            "tenure-state",
            "tenure-disk",
            "tenure-data",
            "tenure-health",
            "tenure-nss",
            "tenure-tls",
            "tenure-client",
            "tonic",
            "tokio",
        ],
    ),
    ("examples", &["tenure-client", "tokio"]),
    ("bench", &["tenure-units", "tenure-proto", "tenure-grpc", "tokio"]),
];
pub const LAYERED_LIBRARIES: &[&str] = &["openraft", "tonic", "axum", "tokio", "tracing"];

/// All dependencies that the pure crate may have. They give it no access to network, disk, clock,
/// random numbers, threads or logs.
pub const STATE_DEPENDENCIES: &[&str] = &["tenure-proto", "prost", "bytes", "hashbrown"];

/// Top-level modules of the server with their layers, the lowest first. Each may import
/// only modules of a lower layer.
pub const MODULE_LAYERS: &[(&str, u8)] = &[
    ("clock", 1),
    ("metrics", 1),
    ("ids", 1),
    ("logging", 1),
    ("on_demand", 1),
    ("open_files", 1),
    ("supervisor", 1),
    ("readiness", 1),
    ("planted", 2),
    ("budget", 2),
    ("config", 2),
    ("simulation", 2),
    ("background", 3),
    ("bulk", 3),
    ("transport", 4),
    ("credentials", 5),
    ("offload", 4),
    ("peers", 5),
    ("joining", 6),
    ("raft", 7),
    ("node", 8),
    ("scrape", 9),
    ("checks", 9),
    ("api", 10),
    ("dns", 11),
    ("gateway", 11),
    ("serve", 12),
    ("main", 13),
];

/// Libraries that only the listed modules may name, so that they can be replaced there.
pub const CONFINED_LIBRARIES: &[(&str, &[&str])] = &[
    ("openraft", &["server/src/raft/"]),
    ("fjall", &["server/disk/src/store/"]),
    (
        "tonic",
        &[
            "server/health/",
            "server/src/api/",
            "server/src/checks/",
            "server/src/gateway/",
            "server/src/node/corruption_check",
            "server/src/node/forwarding",
            "server/src/node/leases/replication",
            "server/src/node/level.rs",
            "server/src/node/members",
            "server/src/peers.rs",
            "server/src/peers/port.rs",
            "server/src/raft/network",
            "server/src/serve",
            "server/src/transport/",
            "proto/grpc/",
            "clients/",
            "bench/",
        ],
    ),
    ("hickory_proto", &["server/src/dns"]),
    ("metrics_exporter_prometheus", &["server/src/metrics/"]),
    ("rand", &["server/src/runtime/ids.rs", "clients/", "bench/"]),
];

/// Parts of the standard library that the pure crate may not name.
pub const IMPURE: &[&str] = &[
    "HashMap",
    "HashSet",
    "std::time",
    "std::thread",
    "std::fs",
    "std::net",
    "std::env",
    "std::io",
    "std::process",
    "std::sync::Mutex",
    "std::sync::RwLock",
    "std::sync::mpsc",
    "RandomState",
];
