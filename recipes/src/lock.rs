//! Locks: exclusive, shared or counted; one or several at once; with a first-come, first-served
//! queue, a fencing token per grant, and an optional delay after a holder was lost. A lock is a
//! state machine over its keys (docs/reference/key-layout.md). Every transition is one transaction that
//! removes an owner and grants the lock to the next.
//!
//! ```text
//!   acquire ──► granted ──► release ─────────────────────► the next is granted, in the same revision
//!        └────► queued ──► wait ──► granted   │ session ends
//!                  └─────► leave              └──────────► reconcile: the same, by any client
//! ```
//!
//! `plan` is the core, and the other files call it. Only `wait`, `progress` and `watch_many` wait.
//! Nothing here measures time: callers decide how long they wait.

mod acquire;
mod claim;
mod convert;
pub(crate) mod delay;
mod inspect;
mod inspect_many;
pub mod keys;
mod leave;
mod lost;
mod plan;
mod policy;
mod progress;
mod queue_limit;
mod reconcile;
mod records;
pub mod request;
mod revoke;
mod token;
mod wait;
mod watch_many;

pub use acquire::{Acquired, acquire, acquire_checked};
pub use claim::QueuePlace;
pub use convert::{Converted, convert};
pub use delay::skip_delay;
pub use inspect::{Inspected, ahead, inspect, summary};
pub use inspect_many::list;
pub use keys::Owner;
pub use leave::{abandon, leave, release};
pub use policy::{policy, set_policy};
pub use progress::{AcquireProgress, AcquireState, follow};
pub use reconcile::{has_due_grants, reconcile, reconcile_after};
pub use request::LockRequest;
pub(crate) use revoke::revoke_untimed;
pub use revoke::{BreakRequest, break_grant, revocation_wait_s};
pub(crate) use token::require_exclusive;
pub use token::{Checked, Floor, check, floor, holder, request_release};
pub use wait::{Waited, wait};
pub use watch_many::{LockUpdate, LocksWatch, watch};

/// Maximum number of attempts of one call. Each failed attempt means that another client's
/// transaction succeeded, or that the call has waited for its write permit.
const ATTEMPTS_MAX: usize = 1_000;

/// Returns the error for a call that ran out of attempts.
fn contention_error(name: &str) -> crate::Failure {
    crate::Failure::contended(format!("too many concurrent changes to lock {name:?}; retry"))
}
