//! Lists the event history. An entry is first current, then pending and then stored. The three are
//! read in that order, so one that moves meanwhile is not missed. The state is locked in steps.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use tenure_proto::internal::EventGap;
use tenure_proto::tenure::v1::history_entry::{Kind, State};
use tenure_proto::tenure::v1::history_gap::Cause;
use tenure_proto::tenure::v1::{HistoryEntry, HistoryGap, ListHistoryRequest, ListHistoryResponse};
use tenure_recipes::ROOT;
use tenure_state::events::{Id, add_gap};
use tenure_state::{Interval, Key, Machine, RecordId};

use super::backlog::{Class, Pending};
use super::{describe, is_recording};
use crate::raft::View;

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 5_000;
/// Number of keys or entries that are read under one lock.
const STEP: usize = 256;
/// Maximum number of steps in one range of current keys.
const STEPS_MAX: usize = 80;

struct Query<'a> {
    view: &'a View,
    request: &'a ListHistoryRequest,
    may_read: &'a dyn Fn(&Machine, Kind, &str) -> bool,
    name: Option<&'a str>,
    limit: usize,
}

pub fn run(
    view: &View,
    request: &ListHistoryRequest,
    may_read: &dyn Fn(&Machine, Kind, &str) -> bool,
    pending: impl FnOnce() -> Pending,
) -> ListHistoryResponse {
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { LIMIT_MAX.min(request.limit as usize) };
    let name = Some(request.name.as_str()).filter(|name| !name.is_empty());
    let query = Query { view, request, may_read, name, limit };

    let began = view.machine().revision().0;
    let (mut entries, mut gaps) = query.current();
    let pending = pending();
    let (revision, sub) = view.machine().events().cursor();
    let unrecorded = pending.changes.iter().rev().take_while(|change| change.id() > (revision, sub));
    let mut past: Vec<_> = unrecorded.flat_map(|change| describe::change(view, change)).collect();
    past.retain(|entry| query.selects(&view.machine(), entry.kind(), &entry.name));
    for class in Class::ALL.into_iter().filter(|class| query.wants(class.kind())) {
        past.extend(query.stored(class, (revision, sub.saturating_add(1))));
    }

    // An absent instance is known to be gone only if the scan was complete.
    let scanned = if gaps.is_empty() { began } else { 0 };
    let instances = entries.extract_if(.., |entry| entry.kind() == Kind::Service).collect();
    let ended: BTreeSet<_> = past.iter().map(identity).collect();
    entries.retain(|entry| !ended.contains(&identity(entry)));
    if name.is_some() {
        link_instance_states(&mut past, instances, scanned);
    }

    // The sort is stable, so a successor stays before the grant that ended in the same revision.
    entries.append(&mut past);
    entries.retain(|entry| query.is_in_period(entry));
    entries.sort_by_key(|entry| Reverse(entry.revision));
    let more = entries.len() > limit;
    entries.truncate(limit);

    gaps.extend(query.gaps(&pending.gaps));
    ListHistoryResponse { header: None, entries, more, gaps }
}

/// Returns what a grant, term or run keeps when it ends.
fn identity(entry: &HistoryEntry) -> (i32, &str, [i64; 3]) {
    (entry.kind, &entry.name, [entry.token, entry.slot, entry.attempt])
}

/// Ends each state of a service's instances with the next one, and adds the states before and after
/// the recorded changes. `entries` are ordered from the newest, and `current` was read after the
/// revision `scanned`.
fn link_instance_states(entries: &mut Vec<HistoryEntry>, current: Vec<HistoryEntry>, scanned: i64) {
    let mut current: BTreeMap<_, _> = current.into_iter().map(|entry| (entry.id.clone(), entry)).collect();
    let mut oldest = BTreeMap::new();
    for entry in entries.iter_mut().filter(|entry| entry.kind() == Kind::Service) {
        let next = oldest.insert(entry.id.clone(), entry.clone());
        entry.end_unix_ms = match (next, current.get(&entry.id)) {
            (Some(next), _) => next.start_unix_ms,
            // The instance has changed or left during a gap.
            (None, Some(now)) if now.revision > entry.revision && now.state != entry.state => {
                now.start_unix_ms.max(entry.start_unix_ms)
            }
            (None, None) if entry.revision <= scanned => entry.start_unix_ms,
            (None, _) => {
                current.remove(&entry.id);
                0
            }
        };
        if entry.state() == State::Deregistered {
            entry.end_unix_ms = entry.start_unix_ms;
        }
    }
    entries.extend(current.into_values());

    let changed = oldest.into_values().filter(|entry| entry.previous_state() != State::Unspecified);
    entries.extend(changed.map(|next| HistoryEntry {
        kind: next.kind,
        name: next.name,
        id: next.id,
        state: next.previous_state,
        end_unix_ms: next.start_unix_ms,
        ..HistoryEntry::default()
    }));
}

impl Query<'_> {
    fn wants(&self, kind: Kind) -> bool {
        self.request.kinds.contains(&kind.into())
            && self.name.is_none_or(|name| (self.may_read)(&self.view.machine(), kind, name))
    }

    fn selects(&self, machine: &Machine, kind: Kind, name: &str) -> bool {
        self.request.kinds.contains(&kind.into())
            && self.name.is_none_or(|wanted| wanted == name)
            && (self.may_read)(machine, kind, name)
    }

    fn overlaps(&self, start_unix_ms: i64, end_unix_ms: i64) -> bool {
        let ListHistoryRequest { since_unix_ms, until_unix_ms, .. } = *self.request;
        (until_unix_ms == 0 || start_unix_ms <= until_unix_ms)
            && (end_unix_ms == 0 || end_unix_ms >= since_unix_ms)
    }

    fn is_in_period(&self, entry: &HistoryEntry) -> bool {
        let is_moment = entry.kind() == Kind::Service && self.name.is_none();
        self.overlaps(entry.start_unix_ms, if is_moment { entry.start_unix_ms } else { entry.end_unix_ms })
    }

    /// Returns what has not ended, and a gap for each kind that has too many keys.
    fn current(&self) -> (Vec<HistoryEntry>, Vec<HistoryGap>) {
        let below = |segments: &[&str]| {
            let (start, end) = ROOT.below(segments);
            Interval::new(&start, &end)
        };
        let holders: &[Kind] = &[Kind::Lock, Kind::Job];
        let ranges = match self.name {
            None => vec![(holders, below(&["lock"])), (&[Kind::Election], below(&["elections"]))],
            Some(name) => vec![
                (holders, below(&["lock", name, "holder"])),
                (holders, below(&["lock", name, "upgraded"])),
                (&[Kind::Election], Interval::new(&ROOT.key(&["elections", name]), &[])),
                (&[Kind::Service], below(&["departures", name])),
                (&[Kind::Service], below(&["registry", name, "instance"])),
            ],
        };

        let mut entries = Vec::new();
        let mut gaps = Vec::new();
        for (kinds, interval) in ranges {
            let mut kinds = kinds.iter().filter(|kind| self.wants(**kind)).peekable();
            if kinds.peek().is_some() && !self.scan(&interval, &mut entries) {
                let cause = Cause::Overload.into();
                gaps.extend(kinds.map(|kind| HistoryGap {
                    cause,
                    kind: (*kind).into(),
                    ..HistoryGap::default()
                }));
            }
        }
        (entries, gaps)
    }

    /// Adds the entries for the live keys of an interval. Returns whether it reached the end.
    fn scan(&self, interval: &Interval, entries: &mut Vec<HistoryEntry>) -> bool {
        let mut after = None;
        for _ in 0..STEPS_MAX {
            let mut keys: Vec<Key> = {
                let machine = self.view.machine();
                let until = RecordId::first_of(machine.revision().next());
                let candidates = machine.index().candidates(interval, after.as_ref(), until);
                candidates.take(STEP).map(|(key, _)| key.clone()).collect()
            };

            let found = keys.iter().filter_map(|key| describe::current(self.view, key)).flatten();
            entries
                .extend(found.filter(|entry| self.selects(&self.view.machine(), entry.kind(), &entry.name)));
            if keys.len() < STEP {
                return true;
            }
            after = keys.pop();
        }
        false
    }

    /// Returns a class's entries before `end`, newest first: all of one name, or else enough of
    /// those in the period to exceed the limit.
    fn stored(&self, class: Class, mut end: Id) -> Vec<HistoryEntry> {
        let mut entries = Vec::new();
        while self.name.is_some() || entries.len() <= self.limit {
            let machine = self.view.machine();
            let page = machine.events().page(class as u32, self.name, end, STEP);
            let Some((last, _)) = page.last() else { break };
            end = *last;

            for (_, recorded) in page {
                let Ok(entry) = HistoryEntry::decode(&*recorded.entry) else { continue };
                if (self.name.is_some() || self.is_in_period(&entry))
                    && self.selects(&machine, class.kind(), &recorded.name)
                {
                    entries.push(HistoryEntry { name: recorded.name.to_string(), ..entry });
                }
            }
        }
        entries
    }

    fn gaps(&self, pending: &[EventGap]) -> Vec<HistoryGap> {
        let classes: Vec<_> = Class::ALL.into_iter().filter(|class| self.wants(class.kind())).collect();
        let machine = self.view.machine();
        let progress = machine.events().progress();
        let mut known = progress.gaps.clone();
        for gap in pending {
            add_gap(&mut known, gap);
        }
        if !is_recording(&machine) {
            known.retain(|gap| gap.class.is_some() || gap.start_unix_ms < progress.unix_ms);
            known.push(EventGap { start_unix_ms: progress.unix_ms, ..EventGap::default() });
        }

        let mut gaps = Vec::new();
        let mut add = |cause: Cause, class: Option<Class>, start_unix_ms, end_unix_ms| {
            let kind = class.map_or(Kind::Unspecified, Class::kind).into();
            let only_brief_grants = class == Some(Class::BriefGrants);
            gaps.push(HistoryGap {
                cause: cause.into(),
                kind,
                only_brief_grants,
                start_unix_ms,
                end_unix_ms,
            });
        };
        for gap in known.iter().filter(|gap| gap.class.is_none()) {
            add(Cause::NotRecorded, None, gap.start_unix_ms, gap.end_unix_ms);
        }
        for class in classes {
            let own = known.iter().filter(|gap| gap.class == Some(class as u32));
            for gap in own.filter(|gap| self.name.is_none_or(|name| class.is_affected(gap, name))) {
                add(Cause::Overload, Some(class), gap.start_unix_ms, gap.end_unix_ms);
            }
            if let Some(until) = machine.events().removed_until(class as u32, self.name) {
                add(Cause::Removed, Some(class), 0, until);
            }
        }

        gaps.retain(|gap| self.overlaps(gap.start_unix_ms, gap.end_unix_ms));
        gaps
    }
}
