//! The actual history: every revision as recorded by the first member that applied it. The other
//! members, restarted members and the responses to clients are compared with it. It is read from
//! the members' stores, not from their responses.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::{Place, Revision};

use crate::journal::{Held, Moment};
use crate::member::Desk;

#[derive(Default)]
pub struct Truth {
    revisions: BTreeMap<i64, Happened>,
    /// Last revision examined, by member and run.
    looked: BTreeMap<(usize, u64), i64>,
}

/// A single revision.
#[derive(Clone, Debug)]
pub struct Happened {
    /// Time at which the first member applied it.
    pub seen: Moment,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub place: Place,
    pub record: Bytes,
    pub kv: KeyValue,
}

/// All keys at some revision.
pub type State = BTreeMap<Bytes, Held>;

impl Truth {
    /// Adds what a member has applied since the last call. Returns an error if it differs from what
    /// other members applied.
    pub fn look(&mut self, member: usize, run: u64, handles: &Desk, now: Moment) -> Result<(), String> {
        let (current, compacted) = {
            let machine = handles.view.machine();
            (machine.revision().0, machine.compacted().0)
        };
        let checked = self.looked.entry((member, run)).or_insert(1);
        if current <= *checked {
            return Ok(());
        }

        let from = std::mem::replace(checked, current) + 1;
        let by_revision = read(handles, from, current)?;
        for revision in from..=current {
            let events = by_revision.get(&revision).map_or(&[][..], Vec::as_slice);
            if revision > compacted {
                self.compare_whole(member, revision, events, now)?;
            } else {
                self.compare_rest(member, revision, events)?;
            }
        }
        Ok(())
    }

    fn compare_whole(
        &mut self,
        member: usize,
        revision: i64,
        events: &[Event],
        now: Moment,
    ) -> Result<(), String> {
        if events.is_empty() {
            return Err(format!("member {} has no record of revision {revision}", member + 1));
        }

        let known =
            self.revisions.entry(revision).or_insert_with(|| Happened { seen: now, events: events.to_vec() });
        if known.events == events {
            return Ok(());
        }

        Err(format!(
            "revision {revision} is {:?} on member {} and {:?} on another",
            brief(events),
            member + 1,
            brief(&known.events)
        ))
    }

    /// Checks that the records left of a compacted revision were part of it.
    fn compare_rest(&self, member: usize, revision: i64, events: &[Event]) -> Result<(), String> {
        let known = self.revisions.get(&revision).map_or(&[][..], |known| &known.events);
        match events.iter().find(|event| !known.contains(event)) {
            None => Ok(()),
            Some(event) => Err(format!(
                "member {} has {:?} at the compacted revision {revision}, which contained {:?}",
                member + 1,
                event.kv,
                brief(known)
            )),
        }
    }

    pub fn at(&self, revision: i64) -> Option<&Happened> {
        self.revisions.get(&revision)
    }

    pub fn revisions(&self) -> impl Iterator<Item = (i64, &Happened)> {
        self.revisions.iter().map(|(revision, commit)| (*revision, commit))
    }

    /// Returns the latest revision. An empty store is at revision 1.
    pub fn last(&self) -> i64 {
        self.revisions.last_key_value().map_or(1, |(revision, _)| *revision)
    }
}

impl Happened {
    pub fn apply(&self, state: &mut State) {
        for Event { place: position, kv, .. } in &self.events {
            if position.tombstone {
                state.remove(&kv.key);
            } else {
                let entry = Held { at: position.main, value: kv.value.clone(), lease: kv.lease };
                state.insert(kv.key.clone(), entry);
            }
        }
    }
}

fn read(handles: &Desk, from: i64, last: i64) -> Result<BTreeMap<i64, Vec<Event>>, String> {
    let mut by_revision: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    let mut decode_error = None;
    let from = Place::first_of(Revision(from));
    let end = Place::first_of(Revision(last + 1));

    let scanned = handles.view.store().scan(from, end, &mut |position, record| {
        match KeyValue::decode(record.clone()) {
            Ok(kv) => {
                by_revision.entry(position.main).or_default().push(Event { place: position, record, kv })
            }
            Err(error) => decode_error = Some(format!("cannot decode the record at {position:?}: {error}")),
        }
        ControlFlow::Continue(())
    });

    scanned.map_err(|fatal| fatal.0)?;
    decode_error.map_or(Ok(by_revision), Err)
}

fn brief(events: &[Event]) -> Vec<String> {
    let describe_event = |event: &Event| {
        let operation = if event.place.tombstone { "delete" } else { "put" };
        format!("{operation} {:?} {:?}", event.kv.key, event.kv.value)
    };
    events.iter().map(describe_event).collect()
}
