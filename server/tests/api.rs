//! Tests the server's services, limits and access control as clients see them.

mod admission;
mod bulk_work;
mod caller;
mod certificates;
mod cluster_id;
mod discovery;
mod dns;
mod elections;
mod extremes;
mod health_checks;
mod internal_history;
mod introspection;
mod jobs;
mod limits;
mod locks;
mod metrics;
mod primitives;
mod queue_limits;
mod quota;
mod registry;
mod renewal;
mod requests;
mod responses;
mod sessions;
pub mod tls;
mod users;
mod watch_bursts;
