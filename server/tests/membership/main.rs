//! Tests of how members enter a cluster: founding, lost data, mixed versions and wildcard
//! addresses.

#![allow(clippy::unwrap_used)]

mod founding;
mod lost_data;
mod mixed_versions;
mod rpcs;
mod support;
mod wildcards;
