//! The server's calls as methods. Nothing here renews a lease or holds a grant.
//!
//! ```text
//! kv  key  txn  watch  lease  members   features of every etcd server
//! users                                 users, roles and permissions
//! admin                                 calls for operators
//! stubs                                 the gRPC clients of Tenure's own services
//! ```

pub(crate) mod admin;
pub(crate) mod key;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod stubs;
pub(crate) mod txn;
pub(crate) mod users;
pub(crate) mod watch;
