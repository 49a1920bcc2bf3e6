//! Tests of locks on a server in memory: results of each call, failures of other lock services
//! (recipes/tests/known-failures.md names these tests), and random and exhaustive interleavings.

mod acquiring;
mod costs;
mod exhaustive;
mod failures;
pub mod fixture;
mod inspection;
mod late;
mod model;
mod tokens;
mod tracked;
