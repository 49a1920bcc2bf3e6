//! Tests of scheduled jobs: the rules for slots and records, and the calls on a server in memory.

mod calls;
mod model;
mod rules;
mod scripts;
mod world;
