//! Tests of the registry on a server in memory.

mod failures;
mod invariants;
mod model;
mod projections;
mod races;
mod reference;
mod remote;
mod stepwise;
mod world;
