//! The interface between a recipe and its store: transactions, ranges, watches and leases, in
//! etcd's messages. A store can be a member, or in a test's memory; recipes must not depend on which.

use std::future::Future;

use bytes::Bytes;
use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
pub use tenure_proto::mvccpb::Change;
use tenure_proto::mvccpb::KeyValue;

use crate::key::derived_lease;
use crate::outage::{Cause, Outage};
use crate::range_cache::RangeCache;
use crate::write_permits::WritePermit;

/// The lease id of a key that never expires.
pub const NO_LEASE: i64 = 0;

/// Delay in milliseconds between the expiry of a lease and its removal. It protects clients that
/// wrongly count the TTL from the response instead of the request, if the response took no longer
/// than this.
pub const EXPIRY_GRACE_MS: u64 = 200;

/// A revisioned store with leases. Clones use the same store. All times are whole seconds.
pub trait Primitives: Clone + Send + Sync + 'static {
    type Changes: Changes;

    /// Runs a transaction in one revision. Also used to read several ranges at one revision.
    fn txn(&self, txn: TxnRequest) -> impl Future<Output = Result<TxnResponse, Failure>> + Send;

    /// Runs a transaction that is not urgent, such as joining a queue. The store may delay the
    /// transaction briefly so that it shares an fsync.
    fn txn_deferrable(&self, txn: TxnRequest) -> impl Future<Output = Result<TxnResponse, Failure>> + Send {
        self.txn(txn)
    }

    /// Waits until the calls that asked earlier have tried to replace `key` or, with `may_overlap`,
    /// have proposed to. Returns `None` if the store does not order its callers.
    fn acquire_write_permit(
        &self,
        _key: &Bytes,
        _may_overlap: bool,
    ) -> impl Future<Output = Result<Option<Box<dyn WritePermit>>, Failure>> + Send {
        async { Ok(None) }
    }

    /// Reads a range; linearizable unless the request says otherwise.
    fn range(&self, range: RangeRequest) -> impl Future<Output = Result<RangeResponse, Failure>> + Send;

    /// Reads the keys of requests without an end or options from this member's memory, which costs
    /// far less than a transaction. Returns one list per request and the revision, or `None` if the
    /// requests must be sent.
    fn get_cached(
        &self,
        _keys: &[RangeRequest],
    ) -> impl Future<Output = Option<(Vec<Vec<KeyValue>>, i64)>> + Send {
        std::future::ready(None)
    }

    /// Watches the keys in `[key, range_end)`, or one key if `range_end` is empty, starting with
    /// revision `from`, which must not be 0.
    fn watch(
        &self,
        key: Vec<u8>,
        range_end: Vec<u8>,
        from: i64,
    ) -> impl Future<Output = Result<Self::Changes, Failure>> + Send;

    /// Grants a lease with the given non-zero id. Returns the granted TTL, which may be longer than
    /// requested. Fails with [`Failure::LeaseExists`] if the id is in use.
    fn grant(&self, lease: i64, ttl_s: i64) -> impl Future<Output = Result<i64, Failure>> + Send;

    /// Like [`Primitives::grant`], for a lease that exists only to expire keys. The store may remove
    /// it when its last key is detached, or if none is attached within seconds.
    fn grant_for_keys(&self, lease: i64, ttl_s: i64) -> impl Future<Output = Result<i64, Failure>> + Send {
        self.grant(lease, ttl_s)
    }

    /// Renews a lease and returns its TTL, or `None` if it does not exist.
    fn keep_alive(&self, lease: i64) -> impl Future<Output = Result<Option<i64>, Failure>> + Send;

    /// Renews several leases and returns their TTLs in order, with `None` for a missing lease. The
    /// default implementation renews them one at a time; stores can override it to batch.
    fn keep_alive_all(
        &self,
        leases: &[i64],
    ) -> impl Future<Output = Result<Vec<Option<i64>>, Failure>> + Send {
        async move {
            let mut ttls = Vec::with_capacity(leases.len());
            for lease in leases {
                ttls.push(self.keep_alive(*lease).await?);
            }
            Ok(ttls)
        }
    }

    /// Deletes a lease and its keys in one revision. Returns whether the lease existed.
    fn revoke(&self, lease: i64) -> impl Future<Output = Result<bool, Failure>> + Send;

    /// Returns a lease's times, or `None` if it does not exist.
    fn time_to_live(&self, lease: i64) -> impl Future<Output = Result<Option<TimeLeft>, Failure>> + Send;

    /// Returns whether a lease exists. A store may know that without its times.
    fn has_lease(&self, lease: i64) -> impl Future<Output = Result<bool, Failure>> + Send {
        let times = self.time_to_live(lease);
        async { Ok(times.await?.is_some()) }
    }

    /// Fails with [`Failure::Exhausted`] if the store has no space for about `bytes` more.
    ///
    /// A recipe calls this before it creates something: a session, an acquisition, an instance or a
    /// policy. It never does for a request that repeats, continues or ends what exists.
    fn check_space(&self, _bytes: usize) -> impl Future<Output = Result<(), Failure>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns an unused lease id if `lease` exists and belongs to a user.
    fn substitute_for_lease(&self, _lease: i64) -> Option<i64> {
        None
    }

    /// Returns the wall-clock time to store in an election's terms, in Unix milliseconds, or 0 if
    /// the store records no times. It must not decide who leads.
    fn term_unix_ms(&self) -> i64 {
        0
    }

    /// Returns a number that changes when the store is restored from a backup, or 0 if it has none.
    fn cluster_id(&self) -> u64 {
        0
    }

    /// Returns the time at which the store got its [`Primitives::cluster_id`] in a recovery, if it is known.
    fn recovered_unix_ms(&self) -> Option<i64> {
        None
    }

    /// Returns the cluster's [feature level](crate::level), which never falls.
    fn feature_level(&self) -> u32 {
        u32::MAX
    }

    /// Returns the cache that this store's readers share. Without it, each loads its own ranges.
    fn range_cache(&self) -> Option<&RangeCache> {
        None
    }

    /// Announces work on this many entries that come from a cached range instead of a read. The store may
    /// move the caller to another thread first, as after a read of that many keys.
    fn charge(&self, _entries: usize) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// Grants the lease of a timer, whose id is derived from `parts`. Returns the id with the result.
///
/// Anybody can compute that id, and a user who granted it first could end or prolong the timer. The
/// timer then gets a lease of its own.
pub(crate) async fn grant_timer_lease(
    primitives: &impl Primitives,
    parts: &[&[u8]],
    ttl_s: i64,
) -> (i64, Result<i64, Failure>) {
    let lease = derived_lease(parts);
    let result = primitives.grant_for_keys(lease, ttl_s).await;
    match result.is_err().then(|| primitives.substitute_for_lease(lease)).flatten() {
        Some(substitute) => (substitute, primitives.grant_for_keys(substitute, ttl_s).await),
        None => (lease, result),
    }
}

/// Does [`grant_timer_lease`] for a lease that several keys share, and that may therefore exist.
pub(crate) async fn shared_timer_lease(
    primitives: &impl Primitives,
    parts: &[&[u8]],
    ttl_s: i64,
) -> Result<i64, Failure> {
    match grant_timer_lease(primitives, parts, ttl_s).await {
        (lease, Ok(_) | Err(Failure::LeaseExists)) => Ok(lease),
        (_, Err(failure)) => Err(failure),
    }
}

/// Returns whether the store has space for a small key that a request can do without.
pub(crate) async fn has_space(primitives: &impl Primitives) -> Result<bool, Failure> {
    match primitives.check_space(0).await {
        Ok(()) => Ok(true),
        Err(Failure::Exhausted(_)) => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// The events of a watch, in order and without gaps.
pub trait Changes: Send + 'static {
    /// Returns the next revision that changed a watched key, with all its events. After
    /// [`Failure::Compacted`], events are missing: read the keys again and watch from there.
    fn next(&mut self) -> impl Future<Output = Result<Change, Failure>> + Send;

    /// Requests the watch's progress. While the caller waits in `next`, [`Changes::reached`] may
    /// then advance without an event.
    fn ask_reached(&mut self) {}

    /// Returns the revision of the latest progress notification, or 0 if there was none. `next` has
    /// returned all changes up to that revision.
    fn reached(&self) -> i64 {
        0
    }
}

/// Times of a lease in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeLeft {
    pub remaining_s: i64,
    pub granted_s: i64,
}

/// Error of an operation that the store did not perform, or may not have performed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// No leader, overload or shutdown. The operation was not performed; retry here or at another
    /// member.
    #[error("{0}")]
    Unavailable(Outage),
    /// Possibly performed, or still to be: the response was lost. Recipes retry in a way that
    /// detects this.
    #[error("{0}")]
    Unknown(Outage),
    /// The requested revisions have been compacted; `at` is the first available one.
    #[error("the requested revision has been compacted; the oldest available revision is {at}")]
    Compacted { at: i64 },
    /// The lease to use or to attach a key to does not exist.
    #[error("the lease does not exist")]
    LeaseUnknown,
    #[error("a lease with this id already exists")]
    LeaseExists,
    /// The quota or another limit is exceeded. The operation was not performed.
    #[error("{0}")]
    Exhausted(String),
    /// The cluster's state forbids the operation, for example an alarm. It was not performed.
    #[error("{0}")]
    Forbidden(String),
    /// The caller lacks permission. The operation was not performed.
    #[error("{0}")]
    Denied(String),
    /// The request is invalid. The operation was not performed.
    #[error("{0}")]
    Invalid(String),
}

impl Failure {
    /// Returns the error of a recipe that gives up because others change the same keys too fast.
    pub fn contended(text: impl Into<String>) -> Failure {
        Failure::Unavailable(Outage::new(Cause::Overloaded, text))
    }
}
