//! Describes many locks: in pages, or as an overview that follows every change. The overview is
//! computed from keys and events only, so tests can compare it with inspections.

use std::collections::BTreeSet;
use std::ops::Bound;

use rpds::{RedBlackTreeMapSync as Map, RedBlackTreeSetSync as Set};
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::{LockHolder, LockRecord, LockSummary};

use super::inspect::{SUMMARY_HOLDERS_MAX, base_summary, decode_holder, summary};
use super::keys::{KIND, Owner, Part, part};
use crate::key::ROOT;
use crate::numbers::Token;
use crate::pager::Pager;
use crate::primitives::{Change, Failure, Primitives};
use crate::range_cache::State;
use crate::reads::{Freshness, Reads, decode, range_request};

/// Maximum number of locks per page.
pub const PAGE_MAX: i64 = 1_000;
const DEFAULT_PAGE: i64 = 100;
/// Number of keys read at once for the initial state.
const KEYS_PER_READ: i64 = 1_000;

/// State of all locks, or of some of them, built from keys and events. A clone shares
/// all that does not change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overview {
    locks: Map<String, Lock>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Lock {
    record: Option<LockRecord>,
    /// The holders by token, as in a summary, then by owner and by whether the key is that of an upgrade.
    holders: Map<(Token, Owner, bool), LockHolder>,
    /// The token of each holder key, which the event of its deletion lacks.
    tokens: Map<(Owner, bool), Token>,
    revoked: Map<Owner, LockHolder>,
    waiters: Set<Vec<u8>>,
}

/// Lists the locks whose names start with `prefix`, after the name `after`. Also returns whether
/// there are more, and the latest revision read.
pub async fn list<P: Primitives>(
    primitives: &P,
    prefix: &str,
    after: &str,
    limit: i64,
) -> Result<(Vec<LockSummary>, bool, i64), Failure> {
    let limit = if limit <= 0 { DEFAULT_PAGE } else { limit.min(PAGE_MAX) } as usize;
    let (_, end) = ROOT.below(&[KIND]);
    let start = ROOT.key(&[KIND, prefix]);
    let end_of_lock = |name: &str| ROOT.below(&[KIND, name]).1;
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
            .and_then(|kv| ROOT.segments(&kv.key))
            .and_then(|segments| segments.into_iter().nth(1));
        let Some(name) = next.filter(|name| name.starts_with(prefix)) else {
            return Ok((locks, false, revision));
        };

        let mut lock = summary(primitives, &name).await?;
        from = end_of_lock(&name);
        // Skip locks that only have a policy.
        if lock.holder_count == 0 && lock.waiter_count == 0 && lock.delay.is_none() {
            continue;
        }

        if locks.len() == limit {
            return Ok((locks, true, revision));
        }
        if lock.delay.is_some() {
            lock.delay = Some(super::delay::describe(primitives, &name).await?);
        }
        locks.push(lock);
    }
}

impl State for Overview {
    type Key = String;
    type Value = Lock;

    fn entries(&self) -> &Map<String, Lock> {
        &self.locks
    }

    fn entries_mut(&mut self) -> &mut Map<String, Lock> {
        &mut self.locks
    }
}

impl Overview {
    /// Builds an overview from all lock keys in the range. Also returns the read revision.
    pub(super) async fn load<P: Primitives>(
        primitives: &P,
        range: (Vec<u8>, Vec<u8>),
        freshness: Freshness,
    ) -> Result<(Overview, i64), Failure> {
        let mut overview = Overview::default();
        let serializable = freshness == Freshness::Serializable;
        let mut pager =
            Pager::new(RangeRequest { limit: KEYS_PER_READ, serializable, ..range_request(range) });
        while let Some(page) = pager.next(primitives).await? {
            page.iter().try_for_each(|kv| overview.put(kv).map(drop))?;
        }
        Ok((overview, pager.revision()))
    }

    /// Applies the changes of one revision and returns the names of the changed locks.
    pub fn follow(&mut self, change: &Change) -> Result<BTreeSet<String>, Failure> {
        let mut names = BTreeSet::new();
        for event in &change.events {
            let Some(kv) = &event.kv else { continue };
            let changed_lock = match event.r#type() {
                EventType::Put => self.put(kv)?,
                EventType::Delete => self.delete(&kv.key),
            };
            names.extend(changed_lock);
        }
        Ok(names)
    }

    /// Returns the names that follow `name`, in order.
    pub(super) fn names_after(&self, name: String) -> impl Iterator<Item = &str> {
        self.locks.range((Bound::Excluded(name), Bound::Unbounded)).map(|(name, _)| name.as_str())
    }

    /// Returns the names of the locks whose summaries a change may have altered, given the overview
    /// before it.
    pub(super) fn affected(&self, change: &Change) -> BTreeSet<String> {
        let names = change.events.iter().filter_map(|event| {
            let (name, part) = part(&event.kv.as_ref()?.key)?;
            let is_known = event.r#type() == EventType::Put || self.locks.contains_key(&name);
            (is_known && affects_summary(&part)).then_some(name)
        });
        names.collect()
    }

    /// Returns a lock's current state; a lock without keys is free.
    pub fn summary(&self, name: &str) -> LockSummary {
        let Some(lock) = self.locks.get(name) else { return base_summary(name, &LockRecord::default()) };
        let mut summary = base_summary(name, lock.record.as_ref().unwrap_or(&LockRecord::default()));
        summary.waiter_count = lock.waiters.size() as i64;

        summary.holders = lock.holders.values().take(SUMMARY_HOLDERS_MAX).cloned().collect();
        summary.revoked = lock.revoked.values().take(SUMMARY_HOLDERS_MAX).cloned().collect();
        summary
    }

    /// Applies a written key. Returns the lock's name if the key is part of its summary.
    fn put(&mut self, kv: &KeyValue) -> Result<Option<String>, Failure> {
        let Some((name, part)) = part(&kv.key) else { return Ok(None) };
        if !affects_summary(&part) {
            return Ok(None);
        }

        let mut lock = self.locks.get(&name).cloned().unwrap_or_default();
        match part {
            Part::State => lock.record = Some(decode(kv)?),
            Part::Revoked(owner) => {
                lock.revoked.insert_mut(owner, decode(kv)?);
            }
            Part::Holder { owner, upgraded } => {
                lock.holders.insert_mut((Token::of(kv), owner.clone(), upgraded), decode_holder(kv)?);
                lock.tokens.insert_mut((owner, upgraded), Token::of(kv));
            }
            Part::Queued { .. } => {
                lock.waiters.insert_mut(kv.key.to_vec());
            }
            Part::Mark(_) | Part::Place(_) | Part::Broken(_) | Part::Delay | Part::Policy => {}
        }
        self.locks.insert_mut(name.clone(), lock);
        Ok(Some(name))
    }

    /// Applies a deleted key. Returns the lock's name if the key was part of its summary.
    fn delete(&mut self, key: &[u8]) -> Option<String> {
        let (name, part) = part(key)?;
        let lock = self.locks.get_mut(&name)?;

        match part {
            Part::State => lock.record = None,
            Part::Revoked(owner) => {
                lock.revoked.remove_mut(&owner);
            }
            Part::Holder { owner, upgraded } => {
                let holder = (owner, upgraded);
                if let Some(token) = lock.tokens.get(&holder).copied() {
                    lock.tokens.remove_mut(&holder);
                    lock.holders.remove_mut(&(token, holder.0, upgraded));
                }
            }
            Part::Queued { .. } => {
                lock.waiters.remove_mut(key);
            }
            Part::Mark(_) | Part::Place(_) | Part::Broken(_) | Part::Delay | Part::Policy => return None,
        }

        if *lock == Lock::default() {
            self.locks.remove_mut(&name);
        }
        Some(name)
    }
}

fn affects_summary(part: &Part) -> bool {
    matches!(part, Part::State | Part::Holder { .. } | Part::Revoked(_) | Part::Queued { .. })
}
