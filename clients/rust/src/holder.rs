//! The holder protocol (docs/internals/holder-protocol.md), which locks and elections share: it
//! decides for how long a session and its grants may be relied on.
//!
//! ```text
//! session  state  deadline   leases that renew themselves, and their deadlines
//! renewal  ledger  grant     renewals, and the grants that they vouch for
//! acquisition                beginning and ending acquisitions
//! waiter                     wait limits, and the sessions of waiters
//! held  nesting              code that runs under a grant
//! all_sessions               connection events; closing the client
//! ```

pub(crate) mod acquisition;
mod all_sessions;
pub(crate) mod deadline;
pub(crate) mod grant;
pub(crate) mod held;
pub(crate) mod ledger;
pub(crate) mod nesting;
pub(crate) mod renewal;
pub(crate) mod running;
pub(crate) mod session;
pub(crate) mod state;
pub(crate) mod waiter;
