//! The event history as replicated metadata, which needs no revisions and which no watcher sees.
//! The leader describes the events. This module only stores them within their limits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::{EventGap, EventId, EventProgress, RecordEvents, StoredEvent};

use crate::change::Write;
use crate::machine::Machine;
use crate::outcome::{Applied, Refusal, Response};
use crate::revision::Revision;
use crate::{level, stored};

/// Maximum number of events of one name in a class.
pub const PER_NAME_MAX: usize = 2_000;
/// A full class shortens its longest histories to this length before it removes its oldest events.
pub const FAIR_SHARE: usize = 100;
pub const AGE_MAX_MS: i64 = 30 * 86_400_000;
/// Maximum number of gaps per class. Beyond it, the oldest two become one.
pub const GAPS_MAX: usize = 16;
/// Gaps that are at most this far apart become one.
const GAP_DISTANCE_MS: i64 = 10_000;
/// Memory that the indexes need for an event.
const OVERHEAD_BYTES: usize = 192;
/// Bounds the work of one command after a long downtime or a lowered limit.
const REMOVALS_PER_CLASS_MAX: usize = 1_024;

/// A revision, and a position in it.
pub type Id = (i64, u32);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Events {
    pub(crate) progress: EventProgress,
    classes: BTreeMap<u32, Class>,
}

/// A [`StoredEvent`] in memory.
#[derive(Clone, Debug, PartialEq)]
pub struct Recorded {
    pub name: Arc<str>,
    pub unix_ms: i64,
    pub entry: Arc<[u8]>,
    has_predecessor: bool,
}

/// Events that share a size limit.
#[derive(Clone, Debug, Default, PartialEq)]
struct Class {
    by_id: BTreeMap<Id, Recorded>,
    by_name: BTreeMap<Arc<str>, VecDeque<Id>>,
    /// The names with more than [`FAIR_SHARE`] events, by their number.
    long_histories: BTreeSet<(usize, Arc<str>)>,
    bytes: u64,
}

impl Events {
    pub fn progress(&self) -> &EventProgress {
        &self.progress
    }

    /// Returns the last change that events and gaps cover.
    pub fn cursor(&self) -> Id {
        id(self.progress.cursor).max((Revision::EMPTY.0, u32::MAX))
    }

    /// Returns the number of events in a class, and the bytes that count against its limit.
    pub fn size(&self, class: u32) -> (usize, u64) {
        self.classes.get(&class).map_or((0, 0), |class| (class.by_id.len(), class.bytes))
    }

    /// Returns up to `count` events before `end`, newest first, of one name or of all.
    pub fn page(&self, class: u32, name: Option<&str>, end: Id, count: usize) -> Vec<(Id, &Recorded)> {
        let Some(class) = self.classes.get(&class) else { return Vec::new() };
        let Some(name) = name else {
            return class.by_id.range(..end).rev().take(count).map(|(id, event)| (*id, event)).collect();
        };

        let ids = class.by_name.get(name).into_iter().flatten().rev().filter(|id| **id < end);
        ids.take(count).filter_map(|id| Some((*id, class.by_id.get(id)?))).collect()
    }

    /// Returns the time up to which events of one name, or of any, may have been removed.
    pub fn removed_until(&self, class: u32, name: Option<&str>) -> Option<i64> {
        let trimmed = *self.progress.trimmed_unix_ms.get(&class)?;
        let Some(name) = name else { return Some(trimmed) };

        let oldest = self.classes.get(&class).and_then(|class| class.by_id.get(&class.oldest_of(name)?));
        match oldest {
            Some(oldest) if oldest.has_predecessor => Some(oldest.unix_ms.min(trimmed)),
            _ => self.progress.emptied_unix_ms.get(&class).copied(),
        }
    }

    /// Returns whether a command with these values would remove events.
    pub fn has_excess(&self, unix_ms: i64, class_bytes_max: u64) -> bool {
        self.classes.values().any(|class| class.next_excess(unix_ms, class_bytes_max).is_some())
    }

    /// Adds an event, which must be the newest of its class.
    pub(crate) fn insert(&mut self, event: &StoredEvent) {
        self.classes.entry(event.class).or_default().push(event);
    }

    fn remove_excess(&mut self, command: &RecordEvents, writes: &mut Vec<Write>) {
        for (number, class) in &mut self.classes {
            for _ in 0..REMOVALS_PER_CLASS_MAX {
                let Some(id) = class.next_excess(command.unix_ms, command.class_bytes_max) else { break };
                let Some(removed) = class.pop(id) else { break };
                writes.push(Write::Meta { key: stored::event_key(*number, id), value: None });

                let raise = |times: &mut BTreeMap<u32, i64>| {
                    let time = times.entry(*number).or_default();
                    *time = removed.unix_ms.max(*time).min(command.unix_ms);
                };
                raise(&mut self.progress.trimmed_unix_ms);
                if !class.by_name.contains_key(&removed.name) {
                    raise(&mut self.progress.emptied_unix_ms);
                }
            }
        }
        self.classes.retain(|_, class| !class.by_id.is_empty());
    }

    fn write_progress(&self) -> Write {
        let value = Some(self.progress.encode_to_vec().into());
        Write::Meta { key: Bytes::from_static(stored::EVENT_PROGRESS), value }
    }
}

impl Recorded {
    fn bytes(&self) -> u64 {
        (OVERHEAD_BYTES + self.name.len() + self.entry.len()) as u64
    }
}

impl Class {
    fn oldest_of(&self, name: &str) -> Option<Id> {
        self.by_name.get(name)?.front().copied()
    }

    fn push(&mut self, event: &StoredEvent) {
        let slot = self.by_name.entry(event.name.as_str().into());
        let name = slot.key().clone();
        let ids = slot.or_insert_with(|| VecDeque::with_capacity(1));
        self.long_histories.remove(&(ids.len(), name.clone()));
        ids.push_back(id(event.id));
        if ids.len() > FAIR_SHARE {
            self.long_histories.insert((ids.len(), name.clone()));
        }

        let StoredEvent { unix_ms, has_predecessor, .. } = *event;
        let recorded = Recorded { name, unix_ms, entry: event.entry[..].into(), has_predecessor };
        self.bytes += recorded.bytes();
        self.by_id.insert(id(event.id), recorded);
    }

    /// Removes an event, which must be the oldest of its name.
    fn pop(&mut self, id: Id) -> Option<Recorded> {
        let removed = self.by_id.remove(&id)?;
        self.bytes -= removed.bytes();

        let ids = self.by_name.get_mut(&removed.name)?;
        self.long_histories.remove(&(ids.len(), removed.name.clone()));
        ids.pop_front();
        if ids.capacity() > 4 * ids.len() {
            ids.shrink_to_fit();
        }
        if ids.len() > FAIR_SHARE {
            self.long_histories.insert((ids.len(), removed.name.clone()));
        } else if ids.is_empty() {
            self.by_name.remove(&removed.name);
        }
        Some(removed)
    }

    /// Returns the event to remove next, or `None` if the class is within its limits.
    fn next_excess(&self, unix_ms: i64, bytes_max: u64) -> Option<Id> {
        let (oldest_id, oldest) = self.by_id.first_key_value()?;
        if unix_ms.saturating_sub(oldest.unix_ms) > AGE_MAX_MS {
            return Some(*oldest_id);
        }

        let is_full = self.bytes > bytes_max;
        match self.long_histories.last() {
            Some((length, name)) if is_full || *length > PER_NAME_MAX => self.oldest_of(name),
            _ => is_full.then_some(*oldest_id),
        }
    }
}

fn id(id: Option<EventId>) -> Id {
    id.map_or((0, 0), |id| (id.revision, id.sub))
}

/// Adds a gap to a bounded list. Gaps are widened instead of dropped, so none is ever forgotten.
pub fn add_gap(gaps: &mut Vec<EventGap>, gap: &EventGap) {
    match gaps.iter_mut().rfind(|known| known.class == gap.class) {
        Some(last) if gap.start_unix_ms <= last.end_unix_ms.saturating_add(GAP_DISTANCE_MS) => {
            widen(last, gap)
        }
        _ => gaps.push(gap.clone()),
    }

    let positions: Vec<usize> = (0..gaps.len()).filter(|index| gaps[*index].class == gap.class).collect();
    if positions.len() > GAPS_MAX {
        let second = gaps.remove(positions[1]);
        widen(&mut gaps[positions[0]], &second);
    }
}

fn widen(gap: &mut EventGap, other: &EventGap) {
    gap.start_unix_ms = gap.start_unix_ms.min(other.start_unix_ms);
    gap.end_unix_ms = gap.end_unix_ms.max(other.end_unix_ms);
    // If either is empty, which means all names, so is the result.
    gap.names = gap.names.iter().zip(&other.names).map(|(own, other)| own | other).collect();
}

impl Machine {
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Notes, when an upgrade enables the history, that earlier changes were not recorded.
    pub(crate) fn begin_events(&mut self) -> Option<Write> {
        self.events.progress.paused = self.revision() > Revision::EMPTY;
        self.events.progress.paused.then(|| self.events.write_progress())
    }

    pub(crate) fn record_events(&mut self, command: &RecordEvents) -> Applied {
        if self.level() < level::EVENT_HISTORY {
            return self.refused(Refusal::UnknownCommand);
        }

        // A former leader may have recorded some of the events already.
        let events = &mut self.events;
        let cursor = events.cursor();
        let mut writes = Vec::new();
        for event in command.events.iter().filter(|event| id(event.id) > cursor) {
            let class = events.classes.get(&event.class);
            let has_predecessor = class.is_some_and(|class| class.oldest_of(&event.name).is_some());
            let event = StoredEvent { has_predecessor, ..event.clone() };
            events.insert(&event);

            let key = stored::event_key(event.class, id(event.id));
            writes.push(Write::Meta { key, value: Some(event.encode_to_vec().into()) });
        }

        if id(command.cursor) > cursor {
            events.progress.cursor = command.cursor;
            events.progress.unix_ms = command.unix_ms;
            for gap in &command.gaps {
                add_gap(&mut events.progress.gaps, gap);
            }
        }
        events.progress.paused = command.paused;

        events.remove_excess(command, &mut writes);
        writes.push(events.write_progress());
        self.succeeded(Response::EventsRecorded, Vec::new(), writes)
    }
}
