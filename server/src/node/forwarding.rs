//! Forwards what only the leader can do, so that followers can serve clients too. Knows what is
//! forwarded and to which member; knows neither the meaning of commands nor the transport between
//! members.
//!
//! ```text
//!   writer ─► pending ─► sender ══ one stream ══► service (at the leader) ─► consensus
//!                ▲                                                               │ replicated
//!                └───────────────────── apply, here ◄────────────────────────────┘
//! ```
//!
//! The member that received a proposal also completes it, when it applies the entry and recognises
//! its trailer. So a response never describes a state that this member has not reached, and the
//! leader has no response to send.
//!
//! **Proposals during a change of leader.** A proposal is sent for one leadership
//! ([`LeaderTerm`](crate::raft::LeaderTerm)) and is written in that term or not at all. Once this
//! member has applied an entry of a later term, proposals that were sent for an earlier one and are
//! not applied never will be. They are sent again to the new leader, and clients notice only the
//! delay.

pub mod leader_stream;
mod leases;
mod pending;
pub mod renewals;
mod sender;
mod service;
#[cfg(test)]
mod tests;

pub use leader_stream::RemoteReadIndex;
pub use leases::RemoteLeases;
pub use pending::PendingProposals;
pub use sender::Sender;
pub use service::{Parts as ServiceParts, Service};

/// Maximum number of refusals that wait to be sent back, equal to the limit of a member's proposals
/// in flight. Further ones are dropped, and those proposals time out.
const REFUSALS_MAX: usize = 16_384;
