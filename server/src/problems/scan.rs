//! Reads keys for metrics. The lock on the state is released every few hundred keys, and scans are
//! paced, so they use a small share of one core whatever the number of keys.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::{Interval, Key, RecordId, Records};

use crate::metrics::Stopwatch;
use crate::node::View;
use crate::runtime::clock::thread_cpu_time;

/// Number of keys to read while holding the lock.
const KEYS_PER_STEP: usize = 512;
/// The scans use at most one part in this many of a core.
const PACE: u32 = 32;

/// Limits a repeated scan to a share of a core. It counts CPU time, so that a pause of the process
/// during a scan does not keep an old result for many times as long.
#[derive(Default)]
pub struct Pace {
    /// The start and the cost of the latest scan.
    latest: Option<(Stopwatch, Duration)>,
}

impl Pace {
    /// Returns false while the latest result is still valid.
    pub fn is_due(&self) -> bool {
        self.latest.is_none_or(|(age, cost)| age.elapsed() >= cost * PACE)
    }

    /// Runs `scan`, and records its cost.
    pub fn run(&mut self, scan: impl FnOnce()) {
        let stopwatch = Stopwatch::start();
        let before = thread_cpu_time();
        scan();
        self.latest = Some((stopwatch, thread_cpu_time().saturating_sub(before)));
    }
}

/// A key that existed when the scan reached it.
pub struct Entry {
    pub key: Key,
    record_id: RecordId,
    cached: Option<Bytes>,
}

impl Entry {
    /// Returns the key's record, or `None` if it has been compacted since the scan.
    pub fn load(&self, view: &View) -> Option<KeyValue> {
        let record = self.cached.clone().or_else(|| view.store().record(self.record_id).ok().flatten())?;
        KeyValue::decode(record).ok()
    }

    /// Returns whether the key is unchanged since the scan.
    pub fn is_current(&self, view: &View) -> bool {
        keys(view, Interval::new(&self.key, &[])).any(|entry| entry.record_id == self.record_id)
    }
}

/// Returns the live keys of `interval` in order. They may belong to different revisions.
pub fn keys(view: &View, interval: Interval) -> impl Iterator<Item = Entry> {
    let (first, mut resume_after) = read_batch(view, &interval, None);
    let rest = std::iter::from_fn(move || {
        let (entries, last) = read_batch(view, &interval, Some(resume_after.as_ref()?));
        resume_after = last;
        Some(entries)
    });
    first.into_iter().chain(rest.flatten())
}

/// Scans up to [`KEYS_PER_STEP`] keys after `after`. Returns the live keys, and the key to resume
/// after if the scan may be incomplete.
fn read_batch(view: &View, interval: &Interval, after: Option<&Key>) -> (Vec<Entry>, Option<Key>) {
    let machine = view.machine();
    let mut entries = Vec::new();
    let mut last = None;
    let mut scanned = 0;

    let until = RecordId::first_of(machine.revision().next());
    for (key, history) in machine.index().candidates(interval, after, until).take(KEYS_PER_STEP) {
        scanned += 1;
        last = Some(key);
        let Some(record_id) = history.at(machine.revision()) else { continue };
        // Only the newest record is cached, and it may belong to a partly applied entry.
        let newest = Some(history.newest()).filter(|newest| newest.record_id() == record_id);
        let cached = newest.and_then(|newest| newest.record.get().cloned());
        entries.push(Entry { key: key.clone(), record_id, cached });
    }

    let may_have_more = scanned == KEYS_PER_STEP;
    let resume_after = if may_have_more { last.cloned() } else { None };
    (entries, resume_after)
}
