//! The connection to a cluster, on which all other modules build.
//!
//! ```text
//! client  pool  options  backoff   calls: choice of the member, timeouts, retries
//! address  availability            members' addresses; how many members respond
//! login  pin                       the user's token and the cluster's ID for each call
//! feed                             streams that reconnect
//! lifecycle  tls                   connection states and closing; certificate files
//! error  clock                     errors, and which calls may be repeated; this machine's clock
//! ```

pub(crate) mod address;
pub(crate) mod availability;
pub(crate) mod backoff;
pub(crate) mod client;
pub(crate) mod clock;
pub(crate) mod error;
pub(crate) mod feed;
pub(crate) mod lifecycle;
pub(crate) mod login;
pub(crate) mod options;
pub(crate) mod pin;
pub(crate) mod pool;
#[cfg(feature = "tls")]
pub(crate) mod tls;
