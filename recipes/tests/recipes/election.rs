//! Tests of elections on a server in memory: faults, costs, and random and exhaustive interleavings.
//! With the scripts, which tell the rules, they cover E1 to E15 in recipes/tests/known-failures.md.

mod campaigns;
mod costs;
mod exhaustive;
mod fixture;
mod model;
mod moves;
mod problems;
mod quorum;
mod races;
mod replicas;
mod slow;
mod switchovers;
