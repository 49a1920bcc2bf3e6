//! Tests of locks on a server in memory: failures of other lock services (recipes/tests/known-failures.md
//! names these tests), costs, and random and exhaustive interleavings. The scripts tell the rules.

mod acquiring;
mod costs;
mod exhaustive;
mod failures;
pub mod fixture;
mod inspection;
mod model;
mod tokens;
mod tracked;
