//! The order of the keys that have any history, as a B+ tree.
//!
//! Each node knows how many of its keys exist, and when one was last created or deleted. A read at
//! a later point therefore skips deleted keys and counts the others a subtree at a time. Its cost
//! depends on the keys that it finds and on the changes since that point, not on earlier deletions.
//! A put to an existing key does not touch the tree.
//!
//! The shape of the tree is not part of the replicated state.

#![expect(
    clippy::disallowed_types,
    reason = "readers fill a cache under the shared lock; no result depends on it"
)]

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::{Mutex, MutexGuard, PoisonError};

use smallvec::SmallVec;

use crate::change::Key;
use crate::effort::{self, Effort};
use crate::revision::{RecordId, Revision};

/// Number of entries or children at which a node is split.
const WIDTH_MAX: usize = 32;
/// Number of entries or children below which a node is merged with a neighbour.
const WIDTH_MIN: usize = WIDTH_MAX / 4;
/// Number of earlier counts that a branch remembers, one for each concurrent paged read.
const EARLIER_COUNTS: usize = 8;

pub(crate) type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

#[derive(Clone, Debug)]
pub(crate) struct KeyOrder {
    root: Node,
}

#[derive(Clone, Debug)]
struct Node {
    /// Lower bound of the keys. The upper bound is the start of the next node.
    start: Key,
    live: usize,
    /// No key of this node was created or deleted after this change.
    changed: RecordId,
    content: Content,
}

#[derive(Clone, Debug)]
enum Content {
    Leaf(Vec<Entry>),
    Branch(Vec<Node>, Box<EarlierCounts>),
}

#[derive(Clone, Debug)]
struct Entry {
    key: Key,
    slot: u32,
    is_live: bool,
}

/// Numbers of live keys before earlier record ids, as counted by recent reads.
#[derive(Debug, Default)]
struct EarlierCounts(Mutex<Vec<(RecordId, usize)>>);

impl Default for KeyOrder {
    fn default() -> KeyOrder {
        let never = RecordId::first_of(Revision(0));
        KeyOrder { root: Node::new(Key::default(), never, Content::Leaf(Vec::new())) }
    }
}

impl KeyOrder {
    /// Records that `change` has created or deleted a key. Adds the key if it is new.
    pub fn set(&mut self, key: &Key, slot: u32, change: RecordId) {
        self.root.set(key, slot, change);

        if let Some(upper) = self.root.split_if_full() {
            let lower = std::mem::take(self).root;
            self.root = Node::new(Key::default(), lower.changed, Content::branch(vec![lower, upper]));
        }
    }

    /// Removes a deleted key and returns its slot. A live key stays.
    pub fn remove(&mut self, key: &[u8]) -> Option<u32> {
        let slot = self.root.remove(key);

        if let Content::Branch(children, _) = &mut self.root.content
            && children.len() == 1
        {
            self.root = children.remove(0);
        }
        slot
    }

    /// Returns the keys within `bounds` and their slots.
    ///
    /// With `until`, leaves out keys that were deleted before that point. It still returns those
    /// that share a leaf with a later creation or deletion, so the caller must check each key.
    pub fn walk(
        &self,
        bounds: KeyBounds<'_>,
        until: Option<RecordId>,
        direction: Direction,
    ) -> impl Iterator<Item = (&Key, u32)> {
        let mut path = SmallVec::<_, 6>::new();
        path.push(nodes_within(std::slice::from_ref(&self.root), bounds));
        let mut leaf = std::slice::Iter::<Entry>::default();
        let mut skips_deleted = false;

        std::iter::from_fn(move || {
            loop {
                while let Some(entry) = direction.next(&mut leaf) {
                    if entry.is_live || !skips_deleted {
                        return Some((&entry.key, entry.slot));
                    }
                }

                let Some((node, bounds)) = direction.next(path.last_mut()?) else {
                    path.pop();
                    continue;
                };
                skips_deleted = until.is_some_and(|until| node.changed < until);
                match &node.content {
                    _ if skips_deleted && node.live == 0 => {}
                    Content::Leaf(entries) => leaf = entries_within(entries, bounds).iter(),
                    Content::Branch(children, _) => path.push(nodes_within(children, bounds)),
                }
            }
        })
    }

    /// Counts the keys within `bounds` that existed just before `until`. `existed` decides for the
    /// slots in leaves that have changed since. Also returns the key to resume from if the `effort`
    /// budget ran out.
    pub fn count(
        &self,
        bounds: KeyBounds<'_>,
        until: RecordId,
        existed: impl Fn(u32) -> bool,
        effort: &mut Effort,
    ) -> (usize, Option<&Key>) {
        self.root.count(bounds, until, &existed, effort)
    }
}

impl Node {
    fn new(start: Key, changed: RecordId, content: Content) -> Node {
        let live = match &content {
            Content::Leaf(entries) => entries.iter().filter(|entry| entry.is_live).count(),
            Content::Branch(children, _) => children.iter().map(|child| child.live).sum(),
        };
        Node { start, live, changed, content }
    }

    fn width(&self) -> usize {
        match &self.content {
            Content::Leaf(entries) => entries.len(),
            Content::Branch(children, _) => children.len(),
        }
    }

    /// Returns whether the key was live before. The caller splits this node if it has become full.
    fn set(&mut self, key: &Key, slot: u32, change: RecordId) -> bool {
        debug_assert!(self.start <= *key);
        let is_live = !change.tombstone;
        let was_live = match &mut self.content {
            Content::Leaf(entries) => match entries.binary_search_by(|entry| entry.key.cmp(key)) {
                Ok(position) => std::mem::replace(&mut entries[position].is_live, is_live),
                Err(position) => {
                    entries.insert(position, Entry { key: key.clone(), slot, is_live });
                    false
                }
            },
            Content::Branch(children, _) => {
                let position = position_of(children, key);
                let was_live = children[position].set(key, slot, change);
                split_child(children, position);
                was_live
            }
        };

        self.live = self.live + usize::from(is_live) - usize::from(was_live);
        self.changed = self.changed.max(change);
        was_live
    }

    fn remove(&mut self, key: &[u8]) -> Option<u32> {
        match &mut self.content {
            Content::Leaf(entries) => {
                let position = entries.binary_search_by(|entry| (*entry.key).cmp(key)).ok()?;
                (!entries[position].is_live).then(|| entries.remove(position).slot)
            }
            Content::Branch(children, _) => {
                let position = position_of(children, key);
                let slot = children[position].remove(key);

                debug_assert!(children.len() >= 2, "a child needs a neighbour to merge with");
                if children[position].width() < WIDTH_MIN {
                    let lower = position.saturating_sub(1);
                    let upper = children.remove(lower + 1);
                    children[lower].merge(upper);
                    split_child(children, lower);
                }
                slot
            }
        }
    }

    /// Moves the upper half of a full node into a new one.
    fn split_if_full(&mut self) -> Option<Node> {
        if self.width() < WIDTH_MAX {
            return None;
        }

        let upper = match &mut self.content {
            Content::Leaf(entries) => {
                let upper = take_upper_half(entries);
                Node::new(upper[0].key.clone(), self.changed, Content::Leaf(upper))
            }
            Content::Branch(children, earlier) => {
                earlier.lock().clear();
                let upper = take_upper_half(children);
                Node::new(upper[0].start.clone(), self.changed, Content::branch(upper))
            }
        };
        self.live -= upper.live;
        Some(upper)
    }

    fn merge(&mut self, upper: Node) {
        debug_assert!(self.start < upper.start);
        self.live += upper.live;
        self.changed = self.changed.max(upper.changed);

        match (&mut self.content, upper.content) {
            (Content::Leaf(entries), Content::Leaf(upper)) => entries.extend(upper),
            (Content::Branch(children, earlier), Content::Branch(upper, _)) => {
                earlier.lock().clear();
                children.extend(upper);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }

    fn count(
        &self,
        bounds: KeyBounds<'_>,
        until: RecordId,
        existed: &impl Fn(u32) -> bool,
        effort: &mut Effort,
    ) -> (usize, Option<&Key>) {
        effort.spend(1);
        let is_unchanged = self.changed < until;
        let is_whole = matches!(bounds, (Unbounded, Unbounded));
        if is_unchanged && (is_whole || self.live == 0) {
            return (self.live, None);
        }

        let (children, earlier) = match &self.content {
            Content::Branch(children, earlier) => (children, earlier),
            Content::Leaf(entries) => {
                let entries = entries_within(entries, bounds).iter();
                if is_unchanged {
                    return (entries.filter(|entry| entry.is_live).count(), None);
                }
                effort.spend(entries.len() * effort::VISIT);
                return (entries.filter(|entry| existed(entry.slot)).count(), None);
            }
        };
        if is_whole && let Some(count) = earlier.get(until) {
            return (count, None);
        }

        let mut total = 0;
        for (position, (child, bounds)) in nodes_within(children, bounds).enumerate() {
            // Stop only between branches, so that every call makes progress and can cache it.
            if effort.is_spent() && position > 0 && matches!(child.content, Content::Branch(..)) {
                return (total, Some(&child.start));
            }

            let (count, next_key) = child.count(bounds, until, existed, effort);
            total += count;
            if next_key.is_some() {
                return (total, next_key);
            }
        }

        if is_whole {
            earlier.insert(until, total);
        }
        (total, None)
    }
}

impl Content {
    fn branch(children: Vec<Node>) -> Content {
        Content::Branch(children, Box::default())
    }
}

impl Direction {
    fn next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Direction::Forward => items.next(),
            Direction::Backward => items.next_back(),
        }
    }
}

impl EarlierCounts {
    fn lock(&self) -> MutexGuard<'_, Vec<(RecordId, usize)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, until: RecordId) -> Option<usize> {
        self.lock().iter().find(|(counted, _)| *counted == until).map(|(_, count)| *count)
    }

    fn insert(&self, until: RecordId, count: usize) {
        let mut counts = self.lock();
        counts.truncate(EARLIER_COUNTS - 1);
        counts.insert(0, (until, count));
    }
}

impl Clone for EarlierCounts {
    fn clone(&self) -> EarlierCounts {
        EarlierCounts::default()
    }
}

/// Returns the position of the node that `key` belongs to.
fn position_of(nodes: &[Node], key: &[u8]) -> usize {
    nodes[1..].partition_point(|node| *node.start <= *key)
}

fn split_child(children: &mut Vec<Node>, position: usize) {
    if let Some(upper) = children[position].split_if_full() {
        children.insert(position + 1, upper);
    }
}

/// Splits `items` in the middle. The lower half keeps no spare capacity, which ascending keys would
/// never use.
fn take_upper_half<T>(items: &mut Vec<T>) -> Vec<T> {
    let lower = items.drain(..items.len() / 2).collect();
    std::mem::replace(items, lower)
}

/// Returns the nodes that may have keys within `bounds`, each with the bounds that cut through it.
fn nodes_within<'a, 'b>(
    nodes: &'a [Node],
    (start, end): KeyBounds<'b>,
) -> impl DoubleEndedIterator<Item = (&'a Node, KeyBounds<'b>)> {
    let position = |bound| match bound {
        Included(key) | Excluded(key) => Some(position_of(nodes, key)),
        Unbounded => None,
    };
    let first = position(start).unwrap_or(0);
    let last = position(end).unwrap_or(nodes.len() - 1);

    (first..=last).map(move |position| {
        let node = &nodes[position];
        let start = if position == first && start != Included(&*node.start) { start } else { Unbounded };
        let end = if position == last { end } else { Unbounded };
        (node, (start, end))
    })
}

fn entries_within<'a>(entries: &'a [Entry], (start, end): KeyBounds<'_>) -> &'a [Entry] {
    let entries = match start {
        Included(key) => &entries[entries.partition_point(|entry| *entry.key < *key)..],
        Excluded(key) => &entries[entries.partition_point(|entry| *entry.key <= *key)..],
        Unbounded => entries,
    };
    match end {
        Included(key) => &entries[..entries.partition_point(|entry| *entry.key <= *key)],
        Excluded(key) => &entries[..entries.partition_point(|entry| *entry.key < *key)],
        Unbounded => entries,
    }
}
