//! The deterministic core of the server: the replicated state (`machine`), the leader's lease
//! timers (`lessor`) and each member's watchers (`watchers`). It is plain synchronous code without
//! network, disk, clock, randomness, threads or logging. The same entries therefore produce the
//! same state everywhere, and tests need no waiting.

mod acquisition_keys;
mod alarm;
pub mod auth;
mod change;
pub mod changed_by;
pub mod check;
mod compare;
mod cost;
mod effort;
pub mod events;
mod execution;
pub mod history_sizes;
mod index;
pub mod internal;
mod interval;
mod key_map;
mod key_order;
mod lease;
mod lessor;
pub mod level;
mod load;
mod machine;
mod member;
pub mod memory;
mod outcome;
mod proposals;
pub mod raise;
mod record_cache;
mod records;
mod retention;
mod revision;
mod scan;
mod skips;
mod slab;
#[cfg(feature = "solo")]
pub mod solo;
pub mod stored;
pub mod txn;
mod watchers;

pub use acquisition_keys::AcquisitionKeys;
pub use alarm::Alarms;
pub use auth::{Access, Auth, AuthRefusal};
pub use change::{Change, Effect, Event, Key, LeaseId, Previous, Write};
pub use compare::Comparison;
pub use cost::Cost;
pub use effort::Effort;
pub use execution::{Commit, DeferredReads, Execution, Finished};
pub use index::{History, Index, Newest};
pub use interval::Interval;
pub use lease::{Lease, LeaseOwner, Leases, TTL_MAX_S};
pub use lessor::{
    Checkpoint, LeaseTimers, Lessor, LessorLimits, MaxRemaining, Millis, QuorumReport, RecordStatus,
    Remaining, Renewal,
};
pub use load::Load;
pub use machine::{Machine, Position};
pub use member::{Member, Members};
pub use outcome::{Applied, Refusal, Response};
pub use proposals::{Admission, AdmissionUndo, ProposalId};
pub use records::{Fatal, Records};
pub use revision::{RecordId, Revision};
pub use scan::{Fetched, Scan};
pub use watchers::{
    CreateError, Created, Delivery, HistoryRequest, IndexedChange, Limits, Piece, Pull, StreamId, WatchId,
    WatchSpec, WatchStats, Watchers,
};
