//! Finds the watchers of a key. Watchers of the same interval form a group, so that a change looks
//! up intervals, not watchers.

use std::collections::BTreeMap;

use tenure_proto::range::prefix_end;

use crate::change::{Change, Event};
use crate::interval::Interval;
use crate::revision::Revision;
use crate::slab::Slab;

/// All watchers of one interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Group(u32);

/// Kinds of events: puts, deletions, both or neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kinds {
    pub puts: bool,
    pub deletes: bool,
}

impl Kinds {
    pub fn of(event: &Event) -> Kinds {
        Kinds { puts: !event.record_id.tombstone, deletes: event.record_id.tombstone }
    }

    pub fn intersects(self, other: Kinds) -> bool {
        (self.puts && other.puts) || (self.deletes && other.deletes)
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    groups: Slab<Members>,
    keys: BTreeMap<Box<[u8]>, Group>,
    prefixes: BTreeMap<Box<[u8]>, Group>,
    /// Number of watched prefixes by length. Only these lengths of a key are looked up.
    prefix_lengths: BTreeMap<usize, usize>,
    /// Ranges that are neither a single key nor a prefix. They are rare, so every event is compared
    /// with each.
    others: BTreeMap<Interval, Group>,
    matched: Vec<(Group, Kinds)>,
}

#[derive(Debug)]
struct Members {
    interval: Interval,
    watchers: Vec<u32>,
    /// Last revision that matched, and the group's index in `matched` at that time.
    last_match: (Revision, usize),
}

impl Index {
    /// Adds a watcher to the group for `interval`. Returns the group and the watcher's index within
    /// it.
    pub fn add(&mut self, interval: &Interval, watcher: u32) -> (Group, u32) {
        let group = match self.find(interval) {
            Some(group) => group,
            None => self.create_group(interval),
        };

        let members = self.groups.get_mut(group.0).expect("the group was just found or created");
        members.watchers.push(watcher);
        let group_index =
            u32::try_from(members.watchers.len() - 1).expect("there are fewer than 2^32 watchers");
        (group, group_index)
    }

    /// Swap-removes the watcher at `group_index`. Returns the watcher that moved to that index, if
    /// any.
    pub fn remove(&mut self, group: Group, group_index: u32) -> Option<u32> {
        let members = self.groups.get_mut(group.0).expect("a watcher's group exists");
        members.watchers.swap_remove(group_index as usize);
        if members.watchers.is_empty() {
            self.remove_group(group);
            return None;
        }
        members.watchers.get(group_index as usize).copied()
    }

    pub fn interval(&self, group: Group) -> &Interval {
        &self.groups.get(group.0).expect("a watcher's group exists").interval
    }

    /// Returns the watchers that a change matches, and adds the estimated work to `cost`. Returns
    /// `None` if the number of lookups or of matching watchers exceeds `cost_max`.
    pub fn matches(&mut self, change: &Change, cost_max: usize, cost: &mut usize) -> Option<Matches<'_>> {
        // Each event costs one lookup, plus a share for every prefix length and other range.
        const COMPARISONS_PER_LOOKUP: usize = 16;
        let comparisons = self.others.len() + self.prefix_lengths.len();
        let lookups = change.events.len() * (1 + comparisons / COMPARISONS_PER_LOOKUP);
        if lookups > cost_max {
            return None;
        }

        self.collect_matched_groups(change);

        let groups = self.matched.iter().filter_map(|(group, _)| self.groups.get(group.0));
        let watchers: usize = groups.map(|members| members.watchers.len()).sum();
        *cost += lookups + watchers.min(cost_max);
        (watchers <= cost_max).then_some(Matches { groups: &self.groups, list: &self.matched })
    }

    /// Replaces `self.matched` with the groups whose key, prefix or other range contains a key of
    /// `change`.
    fn collect_matched_groups(&mut self, change: &Change) {
        self.matched.clear();
        for event in &change.events {
            let key: &[u8] = &event.key;
            let mut collector = MatchCollector {
                groups: &mut self.groups,
                matched: &mut self.matched,
                revision: change.revision,
                kinds: Kinds::of(event),
            };

            if let Some(group) = self.keys.get(key) {
                collector.add(*group);
            }
            for length in self.prefix_lengths.range(..=key.len()).map(|(length, _)| *length) {
                if let Some(group) = self.prefixes.get(&key[..length]) {
                    collector.add(*group);
                }
            }
            for (interval, group) in &self.others {
                if interval.contains(key) {
                    collector.add(*group);
                }
            }
        }
    }

    fn find(&self, interval: &Interval) -> Option<Group> {
        match shape(interval) {
            Shape::Key(key) => self.keys.get(key).copied(),
            Shape::Prefix(prefix) => self.prefixes.get(prefix).copied(),
            Shape::Other => self.others.get(interval).copied(),
        }
    }

    fn create_group(&mut self, interval: &Interval) -> Group {
        let members =
            Members { interval: interval.clone(), watchers: Vec::new(), last_match: (Revision(0), 0) };
        let group = Group(self.groups.insert_with(|_| members));

        match shape(interval) {
            Shape::Key(key) => {
                self.keys.insert(key.into(), group);
            }
            Shape::Prefix(prefix) => {
                self.prefixes.insert(prefix.into(), group);
                *self.prefix_lengths.entry(prefix.len()).or_default() += 1;
            }
            Shape::Other => {
                self.others.insert(interval.clone(), group);
            }
        }
        group
    }

    /// Removes a group that has no watchers left, and its entry in the lookup table for its shape.
    fn remove_group(&mut self, group: Group) {
        let members = self.groups.remove(group.0).expect("a watcher's group exists");
        match shape(&members.interval) {
            Shape::Key(key) => {
                self.keys.remove(key);
            }
            Shape::Prefix(prefix) => {
                self.prefixes.remove(prefix);
                let count =
                    self.prefix_lengths.get_mut(&prefix.len()).expect("every prefix length is counted");
                *count -= 1;
                if *count == 0 {
                    self.prefix_lengths.remove(&prefix.len());
                }
            }
            Shape::Other => {
                self.others.remove(&members.interval);
            }
        }
    }
}

/// The groups that a change matches, each once, with the kinds of the matching events.
pub(super) struct Matches<'a> {
    groups: &'a Slab<Members>,
    list: &'a [(Group, Kinds)],
}

impl Matches<'_> {
    /// Returns each matching watcher once, with the kinds of the events in its interval.
    pub fn watchers(&self) -> impl Iterator<Item = (u32, Kinds)> {
        self.list.iter().flat_map(|(group, kinds)| {
            let members = self.groups.get(group.0).expect("a matched group exists");
            members.watchers.iter().map(|watcher| (*watcher, *kinds))
        })
    }
}

/// Collects the groups that one event matches.
struct MatchCollector<'a> {
    groups: &'a mut Slab<Members>,
    matched: &'a mut Vec<(Group, Kinds)>,
    revision: Revision,
    kinds: Kinds,
}

impl MatchCollector<'_> {
    /// Records that the event matches `group`. If an earlier event of the same revision matched the
    /// group, merges the event kinds (put, delete) into the existing entry.
    fn add(&mut self, group: Group) {
        let members = self.groups.get_mut(group.0).expect("a watched interval has a group");
        let (last_revision, position) = members.last_match;
        if last_revision == self.revision {
            let (_, kinds) = &mut self.matched[position];
            kinds.puts |= self.kinds.puts;
            kinds.deletes |= self.kinds.deletes;
        } else {
            members.last_match = (self.revision, self.matched.len());
            self.matched.push((group, self.kinds));
        }
    }
}

enum Shape<'a> {
    Key(&'a [u8]),
    Prefix(&'a [u8]),
    Other,
}

/// Classifies an interval by the map in which the index keeps it.
fn shape(interval: &Interval) -> Shape<'_> {
    match interval {
        Interval::Key(key) => Shape::Key(key),
        Interval::Range(start, end) if !start.is_empty() && **end == *prefix_end(start) => {
            Shape::Prefix(start)
        }
        Interval::Range(..) | Interval::From(_) => Shape::Other,
    }
}
