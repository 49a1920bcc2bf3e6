//! Tests of how members enter a cluster and which roles they take: founding, lost data, mixed
//! versions, rollbacks, leader priorities and wildcard addresses.

#![allow(clippy::unwrap_used)]

mod founding;
mod held_level;
mod lost_data;
mod mixed_versions;
mod priority;
mod rpcs;
mod support;
mod wildcards;
