//! The connection to a cluster, on which all other modules build.
//!
//! ```text
//! client  pool  options            calls, their connections and timeouts
//! choice  probes                   leaving a silent member, and finding the fastest
//! failures  backoff                when a call is retried, and the error if it is not
//! address  dialer  availability    members' names and addresses; how many members respond
//! login  pin                       the user's token and the cluster's ID for each call
//! following                        when the client moves to another cluster
//! split                            endpoints that lead to two clusters
//! multiplexer                      one stream for frequent acquisitions and releases
//! lines                            a bound on the requests that wait for one lock
//! feed                             streams that reconnect
//! lifecycle  tls                   connection states and closing; certificate files
//! error  hint  clock               errors, and which calls may be repeated; this machine's clock
//! simulation                       a simulated machine instead of the real one
//! ```

pub(crate) mod address;
pub(crate) mod availability;
pub(crate) mod backoff;
pub(crate) mod choice;
pub(crate) mod client;
pub(crate) mod clock;
pub(crate) mod dialer;
pub(crate) mod error;
pub(crate) mod failures;
pub(crate) mod feed;
pub(crate) mod following;
pub(crate) mod hint;
pub(crate) mod lifecycle;
pub(crate) mod lines;
pub(crate) mod login;
pub(crate) mod multiplexer;
pub(crate) mod options;
pub(crate) mod pin;
pub(crate) mod pool;
pub(crate) mod probes;
pub mod simulation;
pub(crate) mod split;
#[cfg(feature = "tls")]
pub(crate) mod tls;
