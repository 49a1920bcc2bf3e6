//! Generated tonic servers and clients for the services in `proto/`, using the messages of
//! `tenure-proto`. This is a separate crate so that crates without I/O can use the messages without
//! depending on tonic.
//!
//! For example, service `KV` of package `etcdserverpb` is `etcdserverpb::kv_server::{Kv, KvServer}`
//! and `etcdserverpb::kv_client::KvClient`.
//!
//! [`dial`] and [`coalesced`] are for the connections below them, of servers and clients.

pub mod coalesced;
mod codec;
#[doc(hidden)]
pub mod dial;
mod rpc;

pub use rpc::{Rpc, Signature};

/// Returns the message of the innermost error, such as that of a refused connection. The errors in which
/// tonic and hyper wrap it omit the cause.
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().map_or_else(|| error.to_string(), ToString::to_string)
}

macro_rules! services {
    ($(#[$about:meta])* $module:ident, $package:literal) => {
        $(#[$about])*
        // Lints do not apply to generated code.
        #[allow(clippy::all, clippy::too_many_lines, clippy::unwrap_used, rustdoc::all)]
        pub mod $module {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
        }
    };
}

services!(
    /// KV, Watch, Lease, Cluster, Maintenance, Auth.
    etcdserverpb,
    "etcdserverpb"
);
services!(
    /// Lock.
    v3lockpb,
    "v3lockpb"
);
services!(
    /// Election.
    v3electionpb,
    "v3electionpb"
);
services!(
    /// gRPC's Health (`grpc.health.v1`).
    health,
    "grpc.health.v1"
);
services!(
    /// Calls between members (`tenure.internal`).
    internal,
    "tenure.internal"
);
services!(
    /// Tenure's own services: sessions, locks, elections, registry (`tenure.v1`).
    tenure_v1,
    "tenure.v1"
);
