//! etcd's own lock and election recipes with exactly the same keys. Clients that run the recipe
//! themselves (Go's `concurrency`, jetcd, `etcdctl lock` and `elect`) and clients that call a
//! server's Lock and Election services therefore share one queue. The keys are outside
//! [`crate::Root`], as clients choose their names.
//!
//! Two differences from etcd's server are compatible with the protocol: a waiter whose key
//! disappears is notified at once, and never that it holds the lock; observers miss no leader.

pub mod election;
pub mod line;
pub mod lock;
