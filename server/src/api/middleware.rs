//! The layers around every service. Before a call reaches its service, it passes these in order:
//!
//! | module           | purpose                                                              |
//! |------------------|----------------------------------------------------------------------|
//! | `authentication` | identifies the caller by token, password or certificate              |
//! | `authorization`  | checks the method's requirement; handlers check permissions for keys |
//! | `limited`        | checks the size and memory of requests and responses                 |
//! | `preconditions`  | rejects calls for another cluster, on a learner, or without a leader |
//!
//! `audit` and `measured` record calls, and `offloaded` runs those of recipes as jobs. `hinted`
//! completes the retry hints of errors.
//!
//! Multiplexed calls are not HTTP requests. `direct` applies the rules of these layers to them, so a
//! new layer needs a line there.

pub mod audit;
pub mod authentication;
pub mod authorization;
pub mod direct;
pub mod hinted;
pub mod limited;
pub mod measured;
mod methods;
pub mod offloaded;
pub mod preconditions;
