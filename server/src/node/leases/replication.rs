//! Exchange of lease deadlines between the leader and the voters; they are not in the log. The
//! leader has a majority record each renewal before it confirms it, and sends the current times to
//! voters that have lost their records ([`broadcast`]). A new leader asks the voters for their
//! records ([`reports`]). `service.rs` is the voters' side. The head of the lessor
//! (`state/src/lessor.rs`) explains the records, and why no lease ends early.
//!
//! All of this depends on one rule. Before a voter records or reports anything, it checks, with the
//! lessor locked, that its vote on disk is for the caller in the caller's term. A new leader has
//! the votes of a majority before it asks anything. So the voters whose responses count refuse
//! whatever an earlier leader sends later, even after a restart.

pub mod broadcast;
pub mod reports;
mod revocations;
mod service;

use tenure_proto::internal::LeaseLasting;
use tenure_state::{LeaseId, MaxRemaining};

pub use revocations::{last_revocation_as_leader, last_revocation_at};
pub use service::Service;

/// Maximum number of leases per message, so that the lessor is never locked for long.
const LEASES_PER_MESSAGE: usize = 4_096;

fn to_wire(remaining: &MaxRemaining) -> LeaseLasting {
    LeaseLasting { id: remaining.id.0, left_ms: remaining.left_ms }
}

fn from_wire(remaining: &LeaseLasting) -> MaxRemaining {
    MaxRemaining { id: LeaseId(remaining.id), left_ms: remaining.left_ms }
}
