//! Tests of elections on a server in memory. They cover the failures of other systems, E1 to E15 in
//! recipes/tests/known-failures.md, each as a sequence of steps with its outcome.

mod campaigns;
mod costs;
mod exhaustive;
mod fixture;
mod model;
mod problems;
mod quorum;
mod races;
mod replicas;
mod slow;
mod switchovers;
