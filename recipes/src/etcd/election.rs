//! etcd's Election service: the first key in the queue leads, and its value is the published one.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::mvccpb::{Event, KeyValue};

use super::line::{self, keys, revision};
use crate::primitives::{Change, Changes, Failure, Primitives};
use crate::step::{Step, txn_with_retry};

/// Updates the value of a leader's or waiter's key. Returns the revision of the write, or `None` if
/// no key with `create_revision` exists.
pub async fn proclaim<P: Primitives>(
    primitives: &P,
    key: &Bytes,
    create_revision: i64,
    value: Bytes,
) -> Result<Option<i64>, Failure> {
    // As in etcd, this is an ordinary write, whose history counts against the quota.
    primitives.check_space(key.len() + value.len()).await?;

    // Keep the key's existing lease. Without a lease, the leadership would never expire.
    let mut step = Step::default();
    step.require_created(key.clone(), create_revision);
    step.rewrite_bytes(key.clone(), value);

    // A retry is harmless: at worst, observers see the value twice.
    let response = txn_with_retry(primitives, step.into_txn()).await?;
    Ok(response.succeeded.then(|| revision(&response)))
}

/// Returns the leader's key, if there is a leader, and the revision.
pub async fn leader<P: Primitives>(primitives: &P, name: &[u8]) -> Result<(Option<KeyValue>, i64), Failure> {
    let (key, range_end) = keys(name);
    let range = RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };

    let response = primitives.range(range).await?;
    Ok((response.kvs.into_iter().next(), response.header.map_or(0, |header| header.revision)))
}

/// Gives up the leadership or the position in the queue. Returns the revision.
pub async fn resign<P: Primitives>(
    primitives: &P,
    key: &Bytes,
    create_revision: i64,
) -> Result<i64, Failure> {
    line::leave(primitives, key, create_revision).await
}

/// Follows the leader and its value: the state at the end of every revision, in order. Changes that
/// were compacted before they could be read are skipped, because etcd's protocol cannot report a
/// gap.
pub struct Observer<P: Primitives> {
    primitives: P,
    name: Bytes,
    queue: Queue,
    /// Leaders still to be reported, with their revisions.
    pending: VecDeque<(KeyValue, i64)>,
    changes: Option<P::Changes>,
}

impl<P: Primitives> Observer<P> {
    /// Starts observing; no later change is missed.
    pub async fn begin(primitives: P, name: Bytes) -> Result<Observer<P>, Failure> {
        let mut observer =
            Observer { primitives, name, queue: Queue::default(), pending: VecDeque::new(), changes: None };
        observer.read().await?;
        Ok(observer)
    }

    /// Returns the current leader, then each change of leader or value. Waits while there is no
    /// leader. Cancel-safe.
    pub async fn next(&mut self) -> Result<(KeyValue, i64), Failure> {
        loop {
            if let Some(leader) = self.pending.pop_front() {
                return Ok(leader);
            }

            let Some(changes) = &mut self.changes else {
                self.read().await?;
                continue;
            };
            match changes.next().await {
                Ok(change) => self.pending.extend(self.queue.apply(change)),
                // Changes were missed, so the next iteration reloads the queue.
                Err(Failure::Compacted { .. }) => self.changes = None,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Reloads the whole queue and restarts the watch after that revision.
    async fn read(&mut self) -> Result<(), Failure> {
        let (key, range_end) = keys(&self.name);
        let range =
            RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() };
        let response = self.primitives.range(range).await?;
        let revision = response.header.map_or(0, |header| header.revision);

        let changes = self.primitives.watch(key.to_vec(), range_end.to_vec(), revision + 1).await?;
        self.pending.extend(self.queue.replace(response.kvs, revision));
        self.changes = Some(changes);
        Ok(())
    }
}

/// The queue, ordered by the creation revision of its keys, and the last reported leader.
#[derive(Debug, Default)]
struct Queue {
    by_revision: BTreeMap<(i64, Bytes), KeyValue>,
    by_key: BTreeMap<Bytes, i64>,
    /// Creation and modification revision of the last reported leader.
    last_reported: Option<(i64, i64)>,
}

impl Queue {
    /// Replaces all keys. Returns the leader if it or its value has changed.
    fn replace(&mut self, kvs: Vec<KeyValue>, revision: i64) -> Option<(KeyValue, i64)> {
        self.by_revision.clear();
        self.by_key.clear();
        for kv in kvs {
            self.put(kv);
        }
        self.changed_leader(revision)
    }

    /// Applies a change. Returns the leader if it or its value has changed.
    fn apply(&mut self, change: Change) -> Option<(KeyValue, i64)> {
        for event in change.events {
            let delete = event.r#type() == EventType::Delete;
            let Event { kv: Some(kv), .. } = event else { continue };
            // A put replaces the key's previous entry, so both kinds of event remove that first.
            self.remove(&kv.key);
            if !delete {
                self.put(kv);
            }
        }
        self.changed_leader(change.revision)
    }

    /// Returns the current leader if the leader or its value has changed since the last call.
    fn changed_leader(&mut self, revision: i64) -> Option<(KeyValue, i64)> {
        let (_, front) = self.by_revision.first_key_value()?;
        let revisions = (front.create_revision, front.mod_revision);
        let previous = self.last_reported.replace(revisions);
        (previous != Some(revisions)).then(|| (front.clone(), revision))
    }

    fn put(&mut self, kv: KeyValue) {
        self.by_key.insert(kv.key.clone(), kv.create_revision);
        self.by_revision.insert((kv.create_revision, kv.key.clone()), kv);
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(created) = self.by_key.remove(key) {
            self.by_revision.remove(&(created, key.clone()));
        }
    }
}
