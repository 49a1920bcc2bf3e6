//! The changes that wait to be recorded. Selection runs for every revision on the thread that
//! applies it, so it decodes no value, and admits only a bounded number of changes per second.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use prost::Message;
use tenure_proto::internal::EventGap;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::HistoryEntry;
use tenure_proto::tenure::v1::JobScheduleRecord;
use tenure_proto::tenure::v1::history_entry::Kind;
use tenure_recipes::Root;
use tenure_state::events::Id;
use tenure_state::internal::PREFIX;
use tenure_state::{Change, Event, Previous};

/// Seconds within which a released grant counts as brief.
const BRIEF_S: usize = 10;
/// Number of hash values of names. It is part of the stored format, like the hash itself.
const NAME_HASHES: usize = 1_024;
/// Changes per second that a name keeps while other names use up the rate of its class.
const RESERVED_PER_NAME: u8 = 2;
const BYTES_MAX: usize = 16 << 20;
/// Number of gaps beyond which they are extended instead of added.
const GAPS_MAX: usize = 64;
/// Maximum number of keys that are examined in one revision.
const KEYS_MAX: usize = 8_192;
/// Maximum size of a job's record. Larger values below `once/` belong to another application.
const RUN_BYTES_MAX: usize = 16 << 10;

/// Entries that share their limits, so that busy locks cannot displace jobs. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    BriefGrants = 0,
    Grants = 1,
    Terms = 2,
    Runs = 3,
    Instances = 4,
}

impl Class {
    pub const ALL: [Class; 5] =
        [Class::BriefGrants, Class::Grants, Class::Terms, Class::Runs, Class::Instances];

    pub fn name(self) -> &'static str {
        ["brief_grants", "grants", "terms", "runs", "instances"][self as usize]
    }

    pub(super) fn kind(self) -> Kind {
        [Kind::Lock, Kind::Lock, Kind::Election, Kind::Job, Kind::Service][self as usize]
    }

    /// Returns the number of changes per second. As many again are reserved for quiet names.
    fn rate(self) -> usize {
        if self == Class::BriefGrants { 100 } else { 1_000 }
    }

    /// Returns whether changes of `name` may have been omitted in a gap of this class.
    pub(super) fn is_affected(self, gap: &EventGap, name: &str) -> bool {
        let is_set = |hash: usize| gap.names.get(hash / 64).is_none_or(|bits| bits & (1 << (hash % 64)) != 0);
        // The name is escaped in all keys but that of a job's record.
        is_set(hash(&Root::at("").key(&[name]))) || (self == Class::Runs && is_set(hash(name.as_bytes())))
    }
}

/// The change of one key, with what is needed to describe it later.
pub struct Selected {
    pub class: Class,
    pub event: Event,
    pub ending: Ending,
    pub unix_ms: i64,
    /// The change was replayed, so it happened before `unix_ms`.
    pub is_late: bool,
    /// Kept from the first description, which a compaction may make impossible to repeat.
    pub entries: OnceLock<Vec<HistoryEntry>>,
}

/// The way in which a revision ends grants.
#[derive(Clone)]
pub enum Ending {
    Released,
    WithSession,
    /// With the write that has the operator's reason.
    Revoked(Box<Event>),
}

impl Selected {
    pub fn id(&self) -> Id {
        (self.event.record_id.main, self.event.record_id.sub)
    }

    fn bytes(&self) -> usize {
        let previous = if let Previous::Record(record) = &self.event.previous { record.len() } else { 0 };
        size_of::<Selected>() + self.event.record.len() + previous
    }
}

/// A copy of the backlog.
pub struct Pending {
    pub changes: Vec<Arc<Selected>>,
    pub gaps: Vec<EventGap>,
    pub reached: i64,
}

pub struct Backlog {
    /// The backlog covers the revisions after `start`, up to `reached`.
    start: Sample,
    pub reached: i64,
    changes: VecDeque<Arc<Selected>>,
    bytes: usize,
    /// Each with the last revision that it covers.
    gaps: Vec<(i64, EventGap)>,
    /// The latest ticks, oldest first. Empty during a replay.
    samples: VecDeque<Sample>,
    usage: Box<[Usage; Class::ALL.len()]>,
}

#[derive(Clone, Copy)]
struct Sample {
    revision: i64,
    unix_ms: i64,
}

/// The changes of a class that were admitted since the last tick.
struct Usage {
    total: usize,
    by_name: [u8; NAME_HASHES],
}

const UNUSED: Usage = Usage { total: 0, by_name: [0; NAME_HASHES] };

/// The only field of a `KeyValue` that selection needs.
#[derive(Message)]
struct Created {
    #[prost(int64, tag = "2")]
    revision: i64,
}

impl Backlog {
    pub fn after(revision: i64, unix_ms: i64) -> Backlog {
        Backlog {
            start: Sample { revision, unix_ms },
            reached: revision,
            changes: VecDeque::new(),
            bytes: 0,
            gaps: Vec::new(),
            samples: VecDeque::new(),
            usage: Box::new([UNUSED; _]),
        }
    }

    /// Renews the rate limits. While no leader records, keeps only the latest seconds.
    pub fn tick(&mut self, unix_ms: i64, is_recording: bool) {
        *self.usage = [UNUSED; _];
        self.samples.push_back(Sample { revision: self.reached, unix_ms });
        if self.samples.len() > BRIEF_S
            && let Some(oldest) = self.samples.pop_front()
            && !is_recording
        {
            self.drop_through((oldest.revision, u32::MAX));
            self.start = oldest;
        }
    }

    /// Adds the changes of interest in a revision, or gaps for those beyond the limits.
    pub fn select(&mut self, change: &Change, ends_lease: impl Fn() -> bool, unix_ms: impl Fn() -> i64) {
        debug_assert!(change.revision.0 > self.reached);
        self.reached = change.revision.0;
        let events = &change.events[..change.events.len().min(KEYS_MAX)];
        let unix_ms = LazyCell::new(unix_ms);
        let ending = LazyCell::new(|| ending(events));

        for event in events {
            let Some((mut class, name)) = classify(event) else { continue };
            if class == Class::Grants && matches!(*ending, Ending::Released) && self.is_recent(event) {
                class = Class::BriefGrants;
            }

            let hash = hash(name);
            if self.admit(class, hash) {
                let is_late = self.samples.is_empty();
                let selected = Selected {
                    class,
                    event: event.clone(),
                    ending: ending.clone(),
                    unix_ms: *unix_ms,
                    is_late,
                    entries: OnceLock::new(),
                };
                self.bytes += selected.bytes();
                self.changes.push_back(Arc::new(selected));
            } else if let Some(bits) = self.gap(class, *unix_ms).names.get_mut(hash / 64) {
                *bits |= 1 << (hash % 64);
            }
        }

        // Other revisions of this size are clients' deletions, which skip internal keys.
        if change.events.len() > KEYS_MAX && ends_lease() {
            for class in [Class::Grants, Class::Instances] {
                self.gap(class, *unix_ms).names.clear();
            }
        }
    }

    /// Returns whether the deleted key was created within [`BRIEF_S`].
    fn is_recent(&self, event: &Event) -> bool {
        let revision = match &event.previous {
            Previous::Record(record) => Created::decode(&record[..]).map_or(0, |created| created.revision),
            Previous::At(record_id) => record_id.main,
            Previous::Nothing => 0,
        };
        revision > self.samples.front().unwrap_or(&self.start).revision
    }

    fn admit(&mut self, class: Class, hash: usize) -> bool {
        let usage = &mut self.usage[class as usize];
        let rate = if usage.by_name[hash] < RESERVED_PER_NAME { 2 * class.rate() } else { class.rate() };
        let is_admitted = usage.total < rate && self.bytes < BYTES_MAX;
        if is_admitted {
            usage.total += 1;
            usage.by_name[hash] = usage.by_name[hash].saturating_add(1);
        }
        is_admitted
    }

    /// Extends the gap that a class has since the last tick, or begins one.
    fn gap(&mut self, class: Class, unix_ms: i64) -> &mut EventGap {
        let ticked =
            self.samples.back().filter(|_| self.gaps.len() < GAPS_MAX).map_or(0, |tick| tick.revision);
        let number = Some(class as u32);
        let open = self.gaps.iter().rposition(|(revision, gap)| gap.class == number && *revision > ticked);
        let index = open.unwrap_or_else(|| {
            let names = vec![0; NAME_HASHES / 64];
            self.gaps
                .push((0, EventGap { class: number, start_unix_ms: unix_ms, end_unix_ms: unix_ms, names }));
            self.gaps.len() - 1
        });

        let (revision, gap) = &mut self.gaps[index];
        *revision = self.reached;
        gap.end_unix_ms = unix_ms;
        gap
    }

    /// Drops what a cursor covers. Returns the revision after which this member has seen all changes.
    pub fn drop_through(&mut self, cursor: Id) -> i64 {
        let count = self.changes.partition_point(|change| change.id() <= cursor);
        self.bytes -= self.changes.drain(..count).map(|change| change.bytes()).sum::<usize>();
        debug_assert_eq!(self.changes.is_empty(), self.bytes == 0);
        self.gaps.retain(|(revision, _)| (*revision, u32::MAX) > cursor);
        self.start.revision
    }

    /// Extends the backlog back over `revisions`, by their replay or else by a gap.
    pub fn prepend(&mut self, revisions: Range<i64>, replayed: Option<Backlog>, since_unix_ms: i64) {
        // A snapshot has replaced the backlog during the replay.
        if revisions.end != self.start.revision {
            return;
        }

        let mut gaps =
            vec![(revisions.end, EventGap { end_unix_ms: self.start.unix_ms, ..EventGap::default() })];
        if let Some(mut earlier) = replayed {
            earlier.changes.append(&mut self.changes);
            self.changes = earlier.changes;
            self.bytes += earlier.bytes;
            gaps = earlier.gaps;
        }

        for (_, gap) in &mut gaps {
            gap.start_unix_ms = since_unix_ms.min(gap.end_unix_ms);
        }
        self.gaps.splice(..0, gaps);
        self.start.revision = revisions.start;
    }

    pub fn pending(&self) -> Pending {
        debug_assert!(self.changes.iter().is_sorted_by_key(|change| change.id()));
        let gaps = self.gaps.iter().map(|(_, gap)| gap.clone()).collect();
        Pending { changes: self.changes.iter().cloned().collect(), gaps, reached: self.reached }
    }
}

/// Returns the class of a change that may give an entry, and the name as it is in the key.
fn classify(event: &Event) -> Option<(Class, &[u8])> {
    let is_deletion = event.record_id.tombstone;
    let Some(key) = event.key.strip_prefix(PREFIX) else {
        let name = event.key.strip_prefix(b"once/")?;
        return (!is_deletion && event.record.len() <= RUN_BYTES_MAX).then_some((Class::Runs, name));
    };

    if is_deletion && let Some((name, role)) = split(key, b"lock/") {
        (role.starts_with(b"/holder/") || role.starts_with(b"/upgraded/")).then_some((Class::Grants, name))
    } else if !is_deletion && let Some((name, role)) = split(key, b"election/") {
        role.starts_with(b"/term/past/").then_some((Class::Terms, name))
    } else if !is_deletion && let Some((name, role)) = split(key, b"job/") {
        (role == b"/schedule" && has_new_gap(event)).then_some((Class::Runs, name))
    } else if is_deletion && let Some((name, _)) = split(key, b"departures/") {
        Some((Class::Instances, name))
    } else {
        let (name, role) = split(key, b"registry/")?;
        role.starts_with(b"/instance/").then_some((Class::Instances, name))
    }
}

/// Returns false if a write of a job's schedule certainly records no gap, as that of most starts.
fn has_new_gap(event: &Event) -> bool {
    let gap = |record: &[u8]| JobScheduleRecord::decode(KeyValue::decode(record).ok()?.value).ok()?.gap;
    let previous = if let Previous::Record(record) = &event.previous { gap(record) } else { None };
    gap(&event.record).is_some_and(|gap| previous != Some(gap))
}

/// Splits what follows `prefix` into a name and the rest, which begins with a slash.
fn split<'a>(key: &'a [u8], prefix: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let rest = key.strip_prefix(prefix)?;
    Some(rest.split_at(rest.iter().position(|byte| *byte == b'/')?))
}

/// Every transition of a lock changes its `state`, or a `mark` if one holder of permits takes the place
/// of another. The end of a lease leaves both for later.
fn ending(events: &[Event]) -> Ending {
    let mut ending = Ending::WithSession;
    for event in events {
        let role = split(&event.key, b"/_tenure/lock/").map_or(&[][..], |(_, role)| role);
        let has_reason = role.starts_with(b"/ended/") || event.key.starts_with(b"/_tenure/revoked/");
        if has_reason && !event.record_id.tombstone {
            return Ending::Revoked(Box::new(event.clone()));
        }
        if role == b"/state" || role.starts_with(b"/mark/") {
            ending = Ending::Released;
        }
    }
    ending
}

/// Hashes a name with FNV-1a.
fn hash(name: &[u8]) -> usize {
    let hash =
        name.iter().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    (hash ^ (hash >> 16)) as usize % NAME_HASHES
}

#[cfg(test)]
mod tests {
    use tenure_state::{RecordId, Revision};

    use tenure_recipes::ROOT;

    use super::*;

    /// Releases a grant with this token in the next revision.
    fn release(backlog: &mut Backlog, name: &str, token: i64) {
        let main = backlog.reached + 1;
        let delete = |role: &[&str]| Event {
            record_id: RecordId { main, sub: 0, tombstone: true },
            key: ROOT.key(&[&["lock", name], role].concat()).into(),
            record: Default::default(),
            previous: Previous::Record(Created { revision: token }.encode_to_vec().into()),
        };
        let events = [delete(&["holder", "1", "o"]), delete(&["state"])].into();
        backlog.select(&Change { revision: Revision(main), events }, || false, || main);
    }

    #[test]
    fn permit_that_passes_on_without_a_change_of_the_record_is_released() {
        let delete = |role: &str| Event {
            record_id: RecordId { main: 2, sub: 0, tombstone: true },
            key: ROOT.key(&["lock", "pool", role, "1", "o"]).into(),
            record: Default::default(),
            previous: Previous::Nothing,
        };

        assert!(matches!(ending(&[delete("holder"), delete("mark")]), Ending::Released));
        assert!(matches!(ending(&[delete("holder")]), Ending::WithSession));
    }

    /// The first revision of [`busy_backlog`]. Each revision is also its time in milliseconds.
    const FIRST: i64 = 11;
    const RELEASES: i64 = 1_000;

    /// Returns a backlog in which one lock has used up the rate of brief grants.
    fn busy_backlog() -> Backlog {
        let mut backlog = Backlog::after(FIRST - 1, 0);
        for _ in 0..RELEASES {
            release(&mut backlog, "a/busy", FIRST);
        }
        backlog
    }

    #[test]
    fn busy_lock_leaves_room_for_others_and_has_the_only_gap() {
        let rate = Class::BriefGrants.rate();
        let mut backlog = busy_backlog();
        release(&mut backlog, "quiet", FIRST);

        let Pending { changes, gaps, .. } = backlog.pending();
        assert_eq!((changes.len(), gaps.len()), (rate + 1, 1));
        assert_eq!((gaps[0].start_unix_ms, gaps[0].end_unix_ms), (FIRST + rate as i64, FIRST + RELEASES - 1));
        assert_eq!(
            ["a/busy", "quiet"].map(|name| Class::BriefGrants.is_affected(&gaps[0], name)),
            [true, false]
        );
    }

    #[test]
    fn stored_backlog_starts_the_next_second_empty() {
        let mut backlog = busy_backlog();
        backlog.drop_through((backlog.reached, u32::MAX));
        backlog.tick(0, true);
        release(&mut backlog, "a/busy", i64::MAX);

        let Pending { changes, gaps, .. } = backlog.pending();
        assert_eq!((changes.len(), gaps.len()), (1, 0));
    }

    #[test]
    fn stored_changes_free_their_memory() {
        let mut backlog = busy_backlog();
        backlog.drop_through((backlog.reached, u32::MAX));
        assert_eq!(backlog.bytes, 0);
    }

    #[test]
    fn flood_of_unique_names_does_not_hide_a_long_grant() {
        let mut backlog = Backlog::after(10, 0);
        for number in 0..1_000 {
            release(&mut backlog, &format!("order-{number}"), 11);
        }
        release(&mut backlog, "nightly", 10);

        assert_eq!(backlog.changes.len(), 201);
        assert_eq!(backlog.changes[200].class, Class::Grants);
    }
}
