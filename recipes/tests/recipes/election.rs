//! Tests of elections on a server in memory. They cover the failures of other systems, E1 to E15 in
//! docs/internals/known-failures.md, each as a sequence of steps with its outcome.

mod exhaustive;
mod ground;
mod model;
mod races;
mod slow;
mod stories;
mod switchovers;
