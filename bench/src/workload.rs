//! The workloads. Each file has one workload's flags, callers and counts.
//!
//! | workload | one operation | additional checks |
//! |---|---|---|
//! | put | a put of a random key | |
//! | range | a read of one or several keys | all keys are found |
//! | txn | a compare-and-swap | |
//! | lease | a grant or a revoke | |
//! | keepalive | a renewal on a stream | no lease is gone |
//! | watch | an event delivered to a watcher | no event is lost, duplicated or out of order |
//! | registry | a heartbeat of an instance | all instances are known; number of log entries |
//! | lock | a lock acquired and released | no two clients hold it at once |
//!
//! Workloads access the server only through gRPC, and do not format results.

pub(crate) mod keepalive;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod put;
pub(crate) mod range;
pub(crate) mod registry;
pub(crate) mod txn;
pub(crate) mod watch;

use clap::Parser;

use crate::failure::Failure;
use crate::outcome::Outcome;
use crate::session::Session;

/// A workload with its own flags.
#[derive(Clone, Debug, Parser)]
pub(crate) enum Workload {
    /// Put random keys
    Put,
    /// Read one or several keys
    Range(range::Range),
    /// Compare-and-swap one key per client
    Txn,
    /// Grant leases and revoke them
    Lease,
    /// Renew many leases over few streams
    Keepalive(keepalive::Keepalive),
    /// Deliver each put to many watchers and verify that no event is lost
    Watch(watch::Watch),
    /// Register instances, and send their heartbeats
    Registry(registry::Registry),
    /// Acquire and release per-client or shared locks
    Lock(lock::Lock),
}

impl Workload {
    /// Runs the workload until the session's limit, or until it is stopped. Returns an error only
    /// if it could not be run at all.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        match self {
            Self::Put => put::run(session).await,
            Self::Range(range) => range.run(session).await,
            Self::Txn => txn::run(session).await,
            Self::Lease => lease::run(session).await,
            Self::Keepalive(keepalive) => keepalive.run(session).await,
            Self::Watch(watch) => watch.run(session).await,
            Self::Registry(registry) => registry.run(session).await,
            Self::Lock(lock) => lock.run(session).await,
        }
    }
}
