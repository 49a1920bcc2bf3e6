//! Finds the keys that a revision changed, by comparing the keys before and after it, and decides
//! what to do with each. A watch would read less, but cannot tell that a revision has no events in
//! its range.
//!
//! The plan holds all previous values, so a compaction cannot interrupt the writing.

use std::collections::{BTreeMap, VecDeque};

use prost::bytes::Bytes;
use tenure_client::proto::etcdserverpb::response_op::Response;
use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::proto::tenure::v1::LastChangesRequest;
use tenure_client::{Client, Error, Kv};
use tenure_proto::EtcdError;
use tenure_proto::range::key_after;
use tonic::Code;

use super::scope::{Range, Scope};
use crate::pages::next_key;

/// Number of keys per page. Pages have no values.
const PAGE_KEYS: i64 = 4096;
/// Number of keys whose two values are read in one transaction of at most 128 operations.
const BATCH_KEYS: usize = 64;

/// One key that the revision changed.
pub struct Step {
    pub key: Bytes,
    /// The revision deleted the key. Otherwise it wrote the key.
    pub was_deleted: bool,
    pub action: Action,
}

pub enum Action {
    /// Write this previous value.
    Restore(Bytes),
    /// Delete the key, which the revision created.
    Delete,
    /// The key is already as it was before the revision.
    Done,
    /// Keys of this kind are never reverted.
    Skip(&'static str),
    /// The key has changed since, or cannot be written.
    Conflict(String),
}

impl Step {
    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Restore(_) | Action::Delete)
    }
}

/// Returns a step for each key in `scope` that `revision` changed, in key order.
pub async fn read(client: &Client, scope: &Scope, revision: i64) -> Result<Vec<Step>, Error> {
    let kv = client.kv();
    let mut steps = Vec::new();
    let mut batch_max = BATCH_KEYS;

    for range in &scope.ranges {
        let changed = changed_keys(&kv, range, revision).await?;
        let mut remaining = &changed[..];

        while !remaining.is_empty() {
            let (batch, rest) = remaining.split_at(batch_max.min(remaining.len()));
            let versions = match read_versions(&kv, batch, revision).await {
                // The values exceed a limit of the server, so retry with half as many keys.
                Err(error) if batch.len() > 1 && exceeds_limit(&error) => {
                    batch_max = batch.len() / 2;
                    continue;
                }
                result => result?,
            };
            let deletions = read_deletions(client, batch).await?;

            for (change, versions) in batch.iter().zip(versions) {
                let action = decide(scope, change, versions, deletions.get(&change.key).copied(), revision);
                steps.push(Step { key: change.key.clone(), was_deleted: change.was_deleted, action });
            }
            remaining = rest;
        }
    }
    Ok(steps)
}

/// Returns whether a smaller request could succeed.
pub fn exceeds_limit(error: &Error) -> bool {
    match error.etcd_error() {
        Some(known) => matches!(known, EtcdError::TooManyOperations | EtcdError::RequestTooLarge),
        None => matches!(error, Error::Refused { code: Code::ResourceExhausted, .. }),
    }
}

struct Change {
    key: Bytes,
    was_deleted: bool,
}

/// A key before the revision, and now.
struct Versions {
    previous: Option<KeyValue>,
    current: Option<KeyValue>,
}

/// Chooses the action for a key. `deleted_at` is the revision of its latest deletion, if known.
fn decide(
    scope: &Scope,
    change: &Change,
    versions: Versions,
    deleted_at: Option<i64>,
    revision: i64,
) -> Action {
    let Versions { previous, current } = versions;
    let content = |pair: &Option<KeyValue>| pair.as_ref().map(|pair| (pair.value.clone(), pair.lease));
    if content(&previous) == content(&current) {
        return Action::Done;
    }

    // A restored key of a leader or an instance would name one that may be gone.
    if previous.as_ref().is_some_and(|pair| pair.lease != 0) {
        return Action::Skip("had a lease");
    }
    if scope.is_projected(&change.key) {
        return Action::Skip("is maintained by a projection of the registry");
    }

    match (&current, deleted_at) {
        (Some(pair), _) if pair.mod_revision != revision => {
            Action::Conflict(format!("changed since, at revision {}", pair.mod_revision))
        }
        (Some(pair), _) if pair.lease != 0 => Action::Skip("has a lease"),
        (None, Some(deleted_at)) if deleted_at != revision => {
            Action::Conflict(format!("deleted since, at revision {deleted_at}"))
        }
        (None, None) if !change.was_deleted => Action::Conflict("deleted since".to_owned()),
        _ if !scope.is_writable(&change.key) => Action::Conflict("no permission to write".to_owned()),
        _ => previous.map_or(Action::Delete, |pair| Action::Restore(pair.value)),
    }
}

/// Returns the keys in `range` that `revision` wrote or deleted, in order.
async fn changed_keys(kv: &Kv, range: &Range, revision: i64) -> Result<Vec<Change>, Error> {
    let mut before = KeyPages::new(kv, range, revision - 1);
    let mut after = KeyPages::new(kv, range, revision);
    let mut changes = Vec::new();

    // Merge the two sorted key lists. A key that only the earlier one has was deleted.
    let mut next_new = after.next().await?;
    let mut next_old = before.next().await?;
    while let Some(new) = next_new {
        while let Some(deleted) = next_old.take_if(|old| old.key < new.key) {
            changes.push(Change { key: deleted.key, was_deleted: true });
            next_old = before.next().await?;
        }

        let existed_before = next_old.as_ref().is_some_and(|old| old.key == new.key);
        if existed_before {
            next_old = before.next().await?;
        }
        if new.mod_revision == revision {
            changes.push(Change { key: new.key, was_deleted: false });
        }
        next_new = after.next().await?;
    }

    // The later list is exhausted, so all remaining keys were deleted.
    while let Some(deleted) = next_old {
        changes.push(Change { key: deleted.key, was_deleted: true });
        next_old = before.next().await?;
    }
    Ok(changes)
}

/// Reads the previous and the current version of each key.
async fn read_versions(kv: &Kv, batch: &[Change], revision: i64) -> Result<Vec<Versions>, Error> {
    let txn = batch.iter().fold(kv.txn(), |txn, change| {
        txn.then(kv.get(&change.key).revision(revision - 1)).then(kv.get(&change.key))
    });
    let responses = txn.commit().await?.responses;

    let mut responses = responses.into_iter();
    let mut next_pair = || match responses.next().and_then(|op| op.response) {
        Some(Response::ResponseRange(mut range)) => Ok(range.kvs.pop()),
        _ => Err(Error::Unknown("unexpected response to a transaction".into())),
    };

    let mut versions = Vec::new();
    for _ in batch {
        let previous = next_pair()?;
        let current = next_pair()?;
        versions.push(Versions { previous, current });
    }
    Ok(versions)
}

/// Returns the revision of the latest deletion for the keys of `batch` that do not exist. It
/// reveals a key that was created and deleted again. etcd does not report deletions.
async fn read_deletions(client: &Client, batch: &[Change]) -> Result<BTreeMap<Bytes, i64>, Error> {
    let mut deletions = BTreeMap::new();
    let (Some(first), Some(last)) = (batch.first(), batch.last()) else { return Ok(deletions) };
    let mut request =
        LastChangesRequest { key: first.key.clone(), range_end: key_after(&last.key).into(), limit: 0 };

    loop {
        let page = match client.users().last_changes(request.clone()).await {
            Err(Error::Refused { code: Code::Unimplemented, .. }) => return Ok(deletions),
            result => result?,
        };

        // Continue at the next key of the batch, because many others may lie in between.
        let next = match page.changes.last() {
            Some(last_read) if page.more => batch.iter().find(|change| change.key > last_read.key),
            _ => None,
        };
        let deleted = page.changes.into_iter().filter(|change| change.deleted);
        deletions.extend(deleted.map(|change| (change.key, change.revision)));

        let Some(next) = next else { return Ok(deletions) };
        request.key = next.key.clone();
    }
}

/// The keys of a range at one revision, without their values.
struct KeyPages<'a> {
    kv: &'a Kv,
    /// The part that has not been fetched yet.
    remaining: Option<Range>,
    revision: i64,
    buffered: VecDeque<KeyValue>,
}

impl<'a> KeyPages<'a> {
    fn new(kv: &'a Kv, range: &Range, revision: i64) -> KeyPages<'a> {
        KeyPages { kv, remaining: Some(range.clone()), revision, buffered: VecDeque::new() }
    }

    /// Returns the next key without its value, and reads another page when the buffer is empty.
    async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        if self.buffered.is_empty()
            && let Some(Range { start, end }) = self.remaining.take()
        {
            let page =
                self.kv.get(start).to(&end).revision(self.revision).keys_only().limit(PAGE_KEYS).await?;
            self.remaining = next_key(&page).map(|start| Range { start, end });
            self.buffered = page.pairs.into();
        }
        Ok(self.buffered.pop_front())
    }
}
