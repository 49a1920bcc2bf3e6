//! The services of the package `tenure.v1`.

pub mod elections;
pub mod frequent;
pub mod history;
pub mod jobs;
pub mod keys;
pub mod locks;
pub mod members;
pub mod multiplexer;
pub mod problems;
pub mod registry;
pub mod revisions;
pub mod sessions;
