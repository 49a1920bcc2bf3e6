//! Describes many locks: in pages, or as an overview that follows every change. The overview is
//! computed from keys and events only, so tests can compare it with inspections.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::{LockHolder, LockRecord, LockSummary};

use super::inspect::{SUMMARY_HOLDERS_MAX, base_summary, decode_holder, summary};
use super::keys::{KIND, Owner, Part, part};
use crate::key::Root;
use crate::primitives::{Change, Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};

/// Maximum number of locks per page.
pub const PAGE_MAX: i64 = 1_000;
const DEFAULT_PAGE: i64 = 100;
/// Number of keys read at once for the initial state.
const KEYS_PER_READ: i64 = 1_000;

/// State of all locks below a root, or of some of them, built from keys and events.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overview {
    locks: BTreeMap<String, Lock>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Lock {
    record: Option<LockRecord>,
    /// Ordered by token, as in a summary.
    holders: BTreeMap<(i64, Owner, bool), LockHolder>,
    /// The token of each holder key, which the event of its deletion lacks.
    tokens: BTreeMap<(Owner, bool), i64>,
    revoked: BTreeMap<Owner, LockHolder>,
    waiters: BTreeSet<Vec<u8>>,
}

/// Lists the locks whose names start with `prefix`, after the name `after`. Also returns whether
/// there are more, and the latest revision read.
pub async fn list<P: Primitives>(
    primitives: &P,
    root: &Root,
    prefix: &str,
    after: &str,
    limit: i64,
) -> Result<(Vec<LockSummary>, bool, i64), Failure> {
    let limit = if limit <= 0 { DEFAULT_PAGE } else { limit.min(PAGE_MAX) } as usize;
    let (_, end) = root.below(&[KIND]);
    let start = root.key(&[KIND, prefix]);
    let end_of_lock = |name: &str| root.below(&[KIND, name]).1;
    let mut from = if after.is_empty() { start } else { start.max(end_of_lock(after)) };

    let mut locks = Vec::new();
    let mut revision = 0;
    let mut freshness = Freshness::Linearizable;
    loop {
        // Read one key to find the next lock's name.
        let mut found = Reads::default().range((from, end.clone()), 1).run(primitives, freshness).await?;
        revision = revision.max(found.revision);
        freshness = Freshness::AtLeast(found.revision);

        // A lock's keys have the form `<kind>/<name>/...`.
        let next = found
            .take_one()
            .and_then(|kv| root.segments(&kv.key))
            .and_then(|segments| segments.into_iter().nth(1));
        let Some(name) = next.filter(|name| name.starts_with(prefix)) else {
            return Ok((locks, false, revision));
        };

        let lock = summary(primitives, root, &name).await?;
        from = end_of_lock(&name);
        // Skip locks that only have a policy.
        if lock.holder_count == 0 && lock.waiter_count == 0 && lock.delay.is_none() {
            continue;
        }

        if locks.len() == limit {
            return Ok((locks, true, revision));
        }
        locks.push(lock);
    }
}

impl Overview {
    /// Builds an overview from all lock keys in the range. Also returns the read revision.
    pub async fn begin<P: Primitives>(
        primitives: &P,
        root: &Root,
        (from, to): (Vec<u8>, Vec<u8>),
    ) -> Result<(Overview, i64), Failure> {
        let mut overview = Overview::default();
        let mut key = from;
        let mut revision = 0;

        loop {
            let range = RangeRequest {
                key: key.clone().into(),
                range_end: to.clone().into(),
                limit: KEYS_PER_READ,
                revision,
                ..RangeRequest::default()
            };
            let response = primitives.range(range).await?;
            // Read all further pages at the revision of the first.
            if revision == 0 {
                revision = response.header.map_or(0, |header| header.revision);
            }

            for kv in &response.kvs {
                overview.put(root, kv)?;
            }

            let Some(last) = response.kvs.last().filter(|_| response.more) else {
                return Ok((overview, revision));
            };
            // Appending a zero byte gives the next possible key.
            key = [&last.key[..], &[0]].concat();
        }
    }

    /// Applies the changes of one revision and returns the names of the changed locks.
    pub fn follow(&mut self, root: &Root, change: &Change) -> Result<BTreeSet<String>, Failure> {
        let mut names = BTreeSet::new();
        for event in &change.events {
            let Some(kv) = &event.kv else { continue };
            let changed_lock = match event.r#type() {
                EventType::Put => self.put(root, kv)?,
                EventType::Delete => self.delete(root, &kv.key),
            };
            names.extend(changed_lock);
        }
        Ok(names)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.locks.keys().map(String::as_str)
    }

    /// Returns a lock's current state; a lock without keys is free.
    pub fn summary(&self, name: &str) -> LockSummary {
        let Some(lock) = self.locks.get(name) else { return base_summary(name, &LockRecord::default()) };
        let mut summary = base_summary(name, lock.record.as_ref().unwrap_or(&LockRecord::default()));
        summary.waiter_count = lock.waiters.len() as i64;

        summary.holders = lock.holders.values().take(SUMMARY_HOLDERS_MAX).cloned().collect();
        summary.revoked = lock.revoked.values().take(SUMMARY_HOLDERS_MAX).cloned().collect();
        summary
    }

    /// Applies a written key. Returns the lock's name if the key is part of its summary.
    fn put(&mut self, root: &Root, kv: &KeyValue) -> Result<Option<String>, Failure> {
        let Some((name, part)) = part(root, &kv.key) else { return Ok(None) };
        let affects_summary =
            matches!(part, Part::State | Part::Holder { .. } | Part::Revoked(_) | Part::Queued { .. });
        if !affects_summary {
            return Ok(None);
        }

        let lock = self.locks.entry(name.clone()).or_default();
        match part {
            Part::State => lock.record = Some(decode(kv)?),
            Part::Revoked(owner) => {
                lock.revoked.insert(owner, decode(kv)?);
            }
            Part::Holder { owner, upgraded } => {
                lock.holders.insert((kv.create_revision, owner.clone(), upgraded), decode_holder(root, kv)?);
                lock.tokens.insert((owner, upgraded), kv.create_revision);
            }
            Part::Queued { .. } => {
                lock.waiters.insert(kv.key.to_vec());
            }
            Part::Mark(_) | Part::Place(_) | Part::Broken(_) | Part::Delay | Part::Policy => {}
        }
        Ok(Some(name))
    }

    /// Applies a deleted key. Returns the lock's name if the key was part of its summary.
    fn delete(&mut self, root: &Root, key: &[u8]) -> Option<String> {
        let (name, part) = part(root, key)?;
        let lock = self.locks.get_mut(&name)?;

        match part {
            Part::State => lock.record = None,
            Part::Revoked(owner) => {
                lock.revoked.remove(&owner);
            }
            Part::Holder { owner, upgraded } => {
                if let Some(((owner, _), token)) = lock.tokens.remove_entry(&(owner, upgraded)) {
                    lock.holders.remove(&(token, owner, upgraded));
                }
            }
            Part::Queued { .. } => {
                lock.waiters.remove(key);
            }
            Part::Mark(_) | Part::Place(_) | Part::Broken(_) | Part::Delay | Part::Policy => return None,
        }

        if *lock == Lock::default() {
            self.locks.remove(&name);
        }
        Some(name)
    }
}
