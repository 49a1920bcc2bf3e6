//! The actual history: every revision as recorded by the first member that applied it. The other
//! members, restarted members and the responses to clients are compared with it. It is read from
//! the members' stores, not from their responses.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::{RecordId, Revision};

use crate::journal::Moment;
use crate::member::MemberHandles;

#[derive(Default)]
pub struct History {
    revisions: BTreeMap<i64, Commit>,
    /// The last revision of each range that a raise has skipped, by its first one.
    skips: BTreeMap<i64, i64>,
    /// Last revision examined, by member and run.
    checked: BTreeMap<(usize, u64), i64>,
}

/// A single revision.
#[derive(Clone, Debug)]
pub struct Commit {
    /// Time at which the first member applied it.
    pub applied_at: Moment,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub record_id: RecordId,
    pub record: Bytes,
    pub kv: KeyValue,
}

impl History {
    /// Records the revisions that a member has applied since the last call. Returns an error if
    /// another member applied different events at the same revision.
    pub fn collect(
        &mut self,
        member: usize,
        run: u64,
        handles: &MemberHandles,
        now: Moment,
    ) -> Result<(), String> {
        let (current, compacted) = {
            let machine = handles.view.machine();
            self.skips.extend(machine.skipped().iter().map(|range| (range.after + 1, range.upto)));
            (machine.revision().0, machine.compacted().max(machine.floors().internal).0)
        };
        // An empty store is at revision 1, which has no events.
        let checked = self.checked.entry((member, run)).or_insert(1);
        if current <= *checked {
            return Ok(());
        }

        let from = *checked + 1;
        *checked = current;
        let by_revision = read_events(handles, from, current)?;
        if let Some(revision) = by_revision.keys().find(|revision| self.next(**revision - 1) != **revision) {
            return Err(format!("member {} has changes at the skipped revision {revision}", member + 1));
        }

        for revision in self.between(from - 1, current).collect::<Vec<_>>() {
            let events = by_revision.get(&revision).map_or(&[][..], Vec::as_slice);
            if revision > compacted {
                self.compare_revision(member, revision, events, now)?;
            } else {
                self.compare_compacted(member, revision, events)?;
            }
        }
        Ok(())
    }

    /// Records a revision's events if the revision is new. Otherwise checks that they equal the
    /// recorded events.
    fn compare_revision(
        &mut self,
        member: usize,
        revision: i64,
        events: &[Event],
        now: Moment,
    ) -> Result<(), String> {
        if events.is_empty() {
            return Err(format!("member {} has no record of revision {revision}", member + 1));
        }

        let known = self
            .revisions
            .entry(revision)
            .or_insert_with(|| Commit { applied_at: now, events: events.to_vec() });
        if known.events == events {
            return Ok(());
        }

        Err(format!(
            "revision {revision} is {:?} on member {} and {:?} on another",
            describe(events),
            member + 1,
            describe(&known.events)
        ))
    }

    /// Checks that the events that a member still stores for a compacted revision are a subset of
    /// the revision's original events.
    fn compare_compacted(&self, member: usize, revision: i64, events: &[Event]) -> Result<(), String> {
        let known = self.at(revision).map_or(&[][..], |known| &known.events);
        match events.iter().find(|event| !known.contains(event)) {
            None => Ok(()),
            Some(event) => Err(format!(
                "member {} has {:?} at the compacted revision {revision}, which contained {:?}",
                member + 1,
                event.kv,
                describe(known)
            )),
        }
    }

    /// Returns the first revision after `revision` that no raise has skipped.
    fn next(&self, revision: i64) -> i64 {
        match self.skips.range(..=revision + 1).next_back() {
            Some((_, last)) if *last > revision => self.next(*last),
            _ => revision + 1,
        }
    }

    /// Returns the revisions above `after`, up to and including `last`, that must have changes.
    pub fn between(&self, after: i64, last: i64) -> impl Iterator<Item = i64> {
        std::iter::successors(Some(self.next(after)), |revision| Some(self.next(*revision)))
            .take_while(move |revision| *revision <= last)
    }

    pub fn at(&self, revision: i64) -> Option<&Commit> {
        self.revisions.get(&revision)
    }

    pub fn revisions(&self) -> impl Iterator<Item = (i64, &Commit)> {
        self.revisions.iter().map(|(revision, commit)| (*revision, commit))
    }

    /// Returns the latest revision. An empty store is at revision 1.
    pub fn last(&self) -> i64 {
        let changed = self.revisions.last_key_value().map_or(1, |(revision, _)| *revision);
        self.next(changed) - 1
    }
}

/// Reads the events of the revisions `from..=last` from a member's store.
fn read_events(handles: &MemberHandles, from: i64, last: i64) -> Result<BTreeMap<i64, Vec<Event>>, String> {
    let mut by_revision: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    let mut decode_error = None;
    let from = RecordId::first_of(Revision(from));
    let end = RecordId::first_of(Revision(last + 1));

    let scanned = handles.view.store().scan(from, end, &mut |record_id, record| {
        match KeyValue::decode(record.clone()) {
            Ok(kv) => by_revision.entry(record_id.main).or_default().push(Event { record_id, record, kv }),
            Err(error) => decode_error = Some(format!("cannot decode the record at {record_id:?}: {error}")),
        }
        ControlFlow::Continue(())
    });

    scanned.map_err(|fatal| fatal.0)?;
    decode_error.map_or(Ok(by_revision), Err)
}

fn describe(events: &[Event]) -> Vec<String> {
    let describe_event = |event: &Event| {
        let operation = if event.record_id.tombstone { "delete" } else { "put" };
        format!("{operation} {:?} {:?}", event.kv.key, event.kv.value)
    };
    events.iter().map(describe_event).collect()
}
