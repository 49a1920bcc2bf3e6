//! Protobuf messages of etcd's v3 API, of Tenure's own API, and of the members' log and peer
//! protocol. Every other crate may depend on this one, and it depends on none of them. It also has the
//! few rules that the server and its clients share. The gRPC services are in `tenure-grpc`.
//!
//! ```text
//! proto/
//!   etcd/       the client API. Package, message and field names and numbers are etcd's, because they are part
//!               of the wire format; each RPC has its HTTP path as a `google.api.http` rule. One file per service;
//!               they share header, kv and auth.proto; rpc.proto imports all of etcdserverpb;
//!               health.proto is gRPC's own.
//!   tenure/v1/  Tenure's own services. One file per service; they share guard.proto.
//!   internal/   Tenure's log entries, snapshots and peer protocol. May change between versions.
//!   google/api/ the part of the HTTP annotations that the files above need.
//!   build.rs    compiles these files without protoc, and passes their descriptors to grpc/build.rs.
//!   src/        this crate: generated messages, [`DESCRIPTORS`], and the shared rules, one per file.
//!   grpc/       the crate `tenure-grpc`: servers and clients for the messages of this crate.
//!   shared/     crates that the server and its clients share: TLS, name lookups, health probes, units.
//!   tests/      compares etcd/ with other projects' builds of the same API, kept as tables in tests/peer/.
//! ```
//!
//! Rust names differ from the protobuf ones as follows: `ID` is `id`, `grantedTTL` is
//! `granted_ttl`, `peerURLs` is `peer_urls`, `HashKVRequest` is `HashKvRequest`, `Permission.Type`
//! is `permission::Type`. `bytes` fields are [`bytes::Bytes`], and maps are `BTreeMap`.

mod etcd_error;
pub mod job;
mod quorum;
pub mod range;
pub mod registry;

pub use etcd_error::EtcdError;
pub use quorum::majority;

/// All compiled files and their imports, as an encoded `google.protobuf.FileDescriptorSet`.
/// Includes options such as the HTTP rules, but no comments.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Names of gRPC's status codes by number, as grpc-go writes them.
pub const GRPC_CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

macro_rules! generated {
    ($package:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
    };
}

/// Stored key-value pairs and the events that change them.
pub mod mvccpb {
    generated!("mvccpb");

    /// The changes of one revision to the watched keys.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Change {
        pub revision: i64,
        /// Never empty. Deletions have only a key and a revision.
        pub events: Vec<Event>,
    }
}

/// Users, roles and permissions.
pub mod authpb {
    generated!("authpb");
}

/// Requests and responses of the services KV, Watch, Lease, Cluster, Maintenance and Auth.
pub mod etcdserverpb {
    generated!("etcdserverpb");
}

/// Messages of the Lock service.
pub mod v3lockpb {
    generated!("v3lockpb");
}

/// Messages of the Election service.
pub mod v3electionpb {
    generated!("v3electionpb");
}

/// gRPC's health service (`grpc.health.v1`).
pub mod health {
    generated!("grpc.health.v1");
}

/// Tenure's own packages, nested as the generated code expects when it refers to other packages.
pub mod tenure {
    /// Log entries, snapshots and peer protocol (`tenure.internal`).
    pub mod internal {
        generated!("tenure.internal");
    }

    /// Tenure's own services: sessions, locks, elections, registry (`tenure.v1`).
    #[allow(clippy::large_enum_variant, reason = "boxing a variant would break the programs that match it")]
    pub mod v1 {
        generated!("tenure.v1");
    }
}

pub use tenure::internal;
