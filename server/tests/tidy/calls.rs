//! Calls that only some files may make. Each row has the patterns, the files that may use them, and
//! the alternative for all others.

pub struct RestrictedCall {
    pub patterns: &'static [&'static str],
    pub allowed: &'static [&'static str],
    pub advice: &'static str,
}

pub const RESTRICTED_CALLS: &[RestrictedCall] = &[
    RestrictedCall {
        patterns: &["/ 2 + 1"],
        // The simulator's oracles stay independent of the code that they check.
        allowed: &["proto/src/quorum.rs", "server/sim/"],
        advice: "use `tenure_proto::majority`",
    },
    RestrictedCall {
        // The disk and the snapshot sender measure durations, and log lines carry the date. No
        // decision depends on these values.
        patterns: &["Instant::now", "SystemTime", "clock_gettime"],
        allowed: &[
            "server/src/runtime/clock.rs",
            "server/src/process/logging.rs",
            "server/src/metrics/",
            "server/disk/src/",
            "server/src/raft/network.rs",
            // These only set the runtime's timers for connections.
            "server/src/dns/late.rs",
            "server/src/peers/silence.rs",
            "server/src/transport/net.rs",
            "proto/grpc/src/dial.rs",
            // The clocks of its threads show the simulated time.
            "server/sim/",
            "clients/rust/src/connection/clock.rs",
            "clients/cli/",
            "bench/",
        ],
        advice: "read the time from an injected `Clock`",
    },
    RestrictedCall {
        patterns: &["std::fs", "tokio::fs", "File::open", "File::create", "OpenOptions"],
        allowed: &[
            "server/disk/",
            "server/data/",
            "server/src/process/logging.rs",
            // Reads the operator's certificates, and writes those of `--auto-tls`.
            "server/src/transport/tls/",
            // Reads the operator's keys for JSON Web Tokens.
            "server/src/credentials/jwt.rs",
            // Reads a client's certificates again when they are renewed.
            "clients/rust/src/connection/tls.rs",
            // Reads the configuration file for `config`.
            "server/src/main.rs",
            // Reads what the operating system reports about this process.
            "server/src/metrics/process.rs",
            // Reads the memory limits of the machine and the cgroup.
            "server/src/serve/memory.rs",
            "clients/cli/",
            "bench/",
            "proto/",
        ],
        advice: "access files through the disk crate's `Disk`",
    },
    RestrictedCall {
        patterns: &["thread::spawn", "thread::Builder", "thread::sleep"],
        allowed: &[
            "server/disk/",
            "server/sim/",
            "server/src/planted.rs",
            "server/src/runtime/background.rs",
            // Each log output has a writer thread.
            "server/src/process/logging/",
            // Connections are tasks on these threads.
            "server/src/transport/threads.rs",
            "bench/",
        ],
        advice: "spawn a task, and list it at the top of node.rs",
    },
    RestrictedCall {
        patterns: &["block_in_place", "block_on"],
        allowed: &[
            "server/src/serve.rs",
            "server/src/transport/threads.rs",
            // openraft requires this function and never calls it.
            "server/src/raft/runtime.rs",
            "server/sim/",
            "clients/cli/src/main.rs",
            // Templates are rendered on a blocking thread, where their functions wait for the cluster.
            "clients/cli/src/commands/keys/render/template.rs",
            "bench/",
        ],
        advice: "do not block a runtime thread; use `simulation::blocking` or a thread of a lower layer",
    },
    RestrictedCall {
        patterns: &["lookup_host"],
        allowed: &["clients/", "bench/"],
        advice: "use `tenure_nss::lookups`, so that a member's exit does not wait for a name server",
    },
    RestrictedCall {
        patterns: &["unsafe_code"],
        allowed: &["server/sim/src/system.rs", "proto/shared/nss/src/lib.rs"],
        advice: "use safe code",
    },
    RestrictedCall {
        patterns: &["unbounded_channel", "mpsc::channel()"],
        allowed: &[],
        advice: "use a bounded channel",
    },
    RestrictedCall {
        // Build scripts communicate with Cargo through standard output.
        patterns: &["println!", "eprintln!", "print!", "eprint!", "dbg!"],
        allowed: &["server/build.rs", "server/sim/src/main.rs", "bench/", "proto/", "examples/"],
        advice: "log the text or return it; only main.rs writes to standard output",
    },
    RestrictedCall {
        patterns: &["env::var", "env::args"],
        allowed: &[
            "server/build.rs",
            "server/src/main.rs",
            "server/src/planted.rs",
            // Reads the host name on Windows.
            "clients/rust/src/holder/session.rs",
            "clients/cli/",
            "examples/",
            "bench/",
            "proto/",
        ],
        advice: "pass arguments and environment to `config::read`",
    },
];
