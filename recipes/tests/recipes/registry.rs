//! Tests of the registry on a server in memory.

mod costs;
mod evidence;
mod failures;
mod fixture;
mod hosts;
mod invariants;
mod model;
mod overrides;
mod problems;
mod projections;
mod races;
mod reference;
mod remote;
mod stepwise;
mod stops;
