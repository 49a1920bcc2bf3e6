//! Records what clients observe, and checks it against the revisions that the cluster stored. The
//! simulator, the kill tests and the fault tests all use this module.
//!
//! Clients record their requests in a [`Recorder`] and their watches in a [`Watch`] each.
//! Afterwards, [`check::all`] compares that [`Recording`] with the [`FinalHistory`].
//!
//! Only [`grpc`] and [`Recorder::with_system_clock`] use the network or a clock. Everything else is
//! deterministic, as the simulator requires.

pub mod check;
mod final_history;
pub mod grpc;
mod messages;
mod operation;
mod recorder;
mod watch;

pub use final_history::{Change, Event, FinalHistory};
pub use operation::{Header, LEASE_NOT_FOUND, Moment, Operation, Outcome, Request, Response};
pub use recorder::{Recorder, Recording};
pub use watch::{Delivery, Segment, Watch};
