//! Keeps a lock's queue within its limit.
//!
//! A transaction cannot compare a number of keys. So under a policy's limit, each new waiter also
//! writes the key `joins`, whose version then counts them. A request that has found room for N
//! waiters commits only if fewer than N have joined since.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::LockPolicy;

use super::keys::Keys;
use super::request::QUEUE_MAX;
use crate::primitives::{Failure, NO_LEASE, Primitives};
use crate::reads::{Freshness, Reads};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

/// A lock's queue, as a request has read it.
pub(super) struct Queue<'a> {
    pub keys: Keys<'a>,
    /// Position up to which the queue has been served; empty if there is no queue.
    pub start: &'a str,
    pub policy: &'a LockPolicy,
    pub revision: i64,
}

impl Queue<'_> {
    /// Fails if the queue is full. Under a policy's limit, also makes `step` conflict if concurrent
    /// requests fill the queue first. `step` must require that the policy is unchanged.
    pub async fn require_room<P: Primitives>(&self, primitives: &P, step: &mut Step) -> Result<(), Error> {
        if self.policy.queue_max == 0 {
            // Each waiter has joined in a revision of its own, so most queues need no count.
            let start = i64::from_str_radix(self.start, 16).unwrap_or(self.revision);
            if self.revision - start >= QUEUE_MAX.into() {
                self.room(primitives, QUEUE_MAX, self.revision).await?;
            }
            return Ok(());
        }

        // Read the counter first, so that no waiter escapes both it and the count.
        let reads = Reads::default().key(self.keys.joins());
        let mut found = reads.run(primitives, Freshness::AtLeast(self.revision)).await?;
        let joins = found.take_one().map_or(0, |kv| kv.version);
        let room = self.room(primitives, self.policy.queue_max, found.revision).await?;

        step.require_version_below(self.keys.joins(), joins + room);
        step.touch(self.keys.joins(), NO_LEASE);
        Ok(())
    }

    /// Returns the number of waiters that may still join at `revision` or later. Fails if it is 0.
    async fn room<P: Primitives>(&self, primitives: &P, limit: u32, revision: i64) -> Result<i64, Error> {
        let room = i64::from(limit) - self.count(primitives, revision).await?;
        if room > 0 {
            return Ok(room);
        }

        let text = format!("the queue of lock {:?} is full ({limit} waiters); retry later", self.keys.name());
        Err(Refusal::new(Reason::QueueFull, text).with("queue_max", limit).into())
    }

    /// Counts the waiters at `revision` or later.
    async fn count<P: Primitives>(&self, primitives: &P, revision: i64) -> Result<i64, Failure> {
        let (from, to) = self.keys.queue_from(self.start);
        let range =
            RangeRequest { key: from.into(), range_end: to.into(), count_only: true, ..Default::default() };

        let local = primitives.range(RangeRequest { serializable: true, ..range.clone() }).await?;
        if local.header.is_some_and(|header| header.revision >= revision) {
            return Ok(local.count);
        }
        Ok(primitives.range(range).await?.count)
    }
}
