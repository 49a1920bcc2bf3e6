//! Time, randomness and scheduling, in forms that a simulation can replace. Imports no other module.
//!
//! Work that could delay a heartbeat leaves its runtime thread in one of these ways:
//!
//! | use            | for work that                                                           |
//! |----------------|-------------------------------------------------------------------------|
//! | [`bulk::turn`] | can be split into steps of about a millisecond                          |
//! | [`bulk::run`]  | is known to be large, and cannot be split                               |
//! | [`offload`]    | is usually small, and learns its size as it reads; for example a recipe |
//! | [`background`] | is long, may wait for idle cores, and takes no lock that requests need  |

pub mod background;
pub mod bulk;
pub mod clock;
pub mod ids;
pub mod offload;
pub(crate) mod on_demand;
pub mod simulation;
