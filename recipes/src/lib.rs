//! Sessions, locks, elections and a service registry, each a state machine over ordinary keys:
//! changes are compare-and-swap transactions, waiting is watching, and everything that lasts for a
//! time is a lease.
//!
//! The server and the tests run the same code on different stores, so it only uses
//! [`Primitives`]. It starts no tasks, sets no timers, reads no clock and opens no connections.
//! Callers limit how long they wait.

pub mod acquisitions;
mod attempt;
mod cached_reads;
pub mod check;
pub mod drained_hosts;
pub mod election;
pub mod etcd;
pub mod guard;
pub mod job;
pub mod key;
pub mod layout;
pub mod level;
pub mod lock;
pub mod long_ttl;
pub mod numbers;
pub mod outage;
pub mod pager;
pub mod patroni;
#[doc(hidden)]
pub mod planted;
pub mod primitives;
mod range_cache;
pub mod reads;
pub mod refusal;
pub mod registry;
pub mod session;
pub mod step;
pub mod tracking;
mod write_permits;

pub use key::{ROOT, Root};
pub use numbers::{Epoch, SessionId, Token};
pub use outage::{Cause, Outage};
pub use primitives::{Change, Changes, EXPIRY_GRACE_MS, Failure, Primitives, TimeLeft};
pub use range_cache::RangeCache;
pub use refusal::{Error, Reason, Refusal};
pub use write_permits::WritePermit;
