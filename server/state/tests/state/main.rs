//! Tests the state machine, the lessor and the watchers.

#![allow(clippy::unwrap_used)]

mod ageing;
mod events;
mod golden;
mod internal_history;
mod lessor;
mod lessor_leaders;
mod lessor_model;
mod properties;
mod raise;
mod watchers;
mod watchers_model;
