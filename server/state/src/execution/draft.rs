//! Builds one revision from puts and deletions. The results are the change for watchers and the
//! writes for the store. Without any change the revision stays the same.

use std::collections::VecDeque;

use bytes::Bytes;
use tenure_proto::etcdserverpb::{PutRequest, PutResponse, ResponseHeader};
use tenure_proto::mvccpb::KeyValue;

use super::emptied::EmptiedLeases;
use crate::acquisition_keys::acquisition_id;
use crate::change::{Change, Effect, Event, Key, LeaseId, Previous, Write};
use crate::effort::{self, Effort};
use crate::index::Newest;
use crate::lease::Lease;
use crate::machine::Machine;
use crate::outcome::{Applied, Response};
use crate::record_cache::CachedRecord;
use crate::records::{Fatal, Records, require_record};
use crate::revision::{RecordId, Revision};
use crate::scan::decode;
use crate::{changed_by, stored};

/// Number of events per allocation. One growing vector would have to be copied within a step.
const CHUNK_EVENTS: usize = 4_096;
/// Maximum number of keys that change their lease at the commit. In a larger revision, the others
/// do so earlier. This is more than a transaction of the server's own services changes.
const MOVES_AT_COMMIT_MAX: usize = 2_048;

/// A revision being built.
pub(super) struct Draft {
    /// The revision before the command.
    base: Revision,
    /// User who makes the changes; may be empty.
    user: String,
    full_chunks: Vec<Vec<Event>>,
    events: Vec<Event>,
    effects: Vec<Effect>,
    emptied: EmptiedLeases,
    commit: Commit,
}

/// The changes of a command that readers would notice at once.
#[derive(Default)]
pub struct Commit {
    revision: Option<Revision>,
    /// Keys with their old and new leases, and their acquisition ids.
    moves: VecDeque<(Key, LeaseId, LeaseId, Option<i64>)>,
    removed_leases: Vec<LeaseId>,
}

impl Machine {
    /// Makes a finished command visible to readers. Returns the removed leases for the caller to
    /// drop, because dropping a lease with many keys is slow.
    pub fn commit(&mut self, commit: Commit) -> Vec<Lease> {
        if let Some(revision) = commit.revision {
            assert_eq!(revision, self.revision().next(), "another command was applied in between");
            self.set_revision(revision);
        }
        for (key, from, to, acquisition_id) in commit.moves {
            self.leases.move_key(&key, from, to, acquisition_id);
        }

        commit.removed_leases.into_iter().filter_map(|id| self.leases.remove(id)).collect()
    }
}

impl Draft {
    /// Begins a revision with room for `events` changes. It may get more.
    pub fn new(base: Revision, user: String, events: usize) -> Draft {
        let events = Vec::with_capacity(events.min(CHUNK_EVENTS));
        let emptied = EmptiedLeases::default();
        let commit = Commit::default();
        Draft { base, user, full_chunks: Vec::new(), events, effects: Vec::new(), emptied, commit }
    }

    pub fn next_record_id(&self) -> RecordId {
        let sub = self.full_chunks.len() * CHUNK_EVENTS + self.events.len();
        RecordId { main: self.base.next().0, sub: sub as u32, tombstone: false }
    }

    /// Returns a view of `past` that also includes this command's uncommitted writes.
    pub fn records<'a>(&'a self, past: &'a dyn Records) -> impl Records + 'a {
        DraftRecords { draft: self, past }
    }

    /// Returns the response header for an operation. The header has the base revision before the
    /// command's first write, and the new revision afterwards.
    pub fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.commit.revision.unwrap_or(self.base).0, ..Default::default() })
    }

    /// Returns whether the value that `put` replaces can be read now, or is not needed.
    pub fn request_previous(&self, put: &PutRequest, machine: &Machine, records: &dyn Records) -> bool {
        if !put.prev_kv && !put.ignore_value {
            return true;
        }

        let live = machine.index().get(&put.key).and_then(|history| history.live());
        live.is_none_or(|newest| {
            newest.record.get().is_some() || self.records(records).request(newest.record_id())
        })
    }

    /// Writes a key in the new revision. The request must already have been validated.
    pub fn put(
        &mut self,
        put: &PutRequest,
        machine: &mut Machine,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<PutResponse, Fatal> {
        let before = machine.index().get(&put.key).map(|history| history.newest().clone());
        let live = before.as_ref().filter(|newest| !newest.is_tombstone());
        let prev_kv = match live {
            Some(newest) if put.prev_kv || put.ignore_value => Some(self.read(newest, records, effort)?),
            _ => None,
        };

        let value = match &prev_kv {
            Some(kv) if put.ignore_value => kv.value.clone(),
            _ => put.value.clone(),
        };
        let revision = self.base.next().0;
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: live.map_or(revision, |newest| newest.create),
            mod_revision: revision,
            version: live.map_or(0, |newest| newest.version) + 1,
            value,
            lease: if put.ignore_lease { live.map_or(0, |newest| newest.lease) } else { put.lease },
        };

        self.record_change(&kv, before.as_ref(), machine, effort);
        Ok(PutResponse { header: self.header(), prev_kv: prev_kv.filter(|_| put.prev_kv) })
    }

    /// Deletes a key. Returns false if it does not exist.
    pub fn delete(&mut self, key: Bytes, machine: &mut Machine, effort: &mut Effort) -> bool {
        let Some(before) = machine.index().get(&key).and_then(|history| history.live()).cloned() else {
            effort.spend(effort::VISIT + effort::of_bytes(key.len()));
            return false;
        };

        let kv = KeyValue { key, ..Default::default() };
        self.record_change(&kv, Some(&before), machine, effort);
        true
    }

    /// Schedules a lease for removal at commit. The caller must then delete the lease's keys.
    pub fn remove_lease(&mut self, id: LeaseId) {
        self.commit.removed_leases.push(id);
        self.effects.push(Effect::LeaseGone { id });
    }

    /// Reports that the proposed expiry of a lease was stale.
    pub fn keep_lease(&mut self, id: LeaseId) {
        self.effects.push(Effect::ExpiryDropped { id });
    }

    /// Reads a key's newest record from the cache, this draft or the store.
    fn read(&self, newest: &Newest, records: &dyn Records, effort: &mut Effort) -> Result<KeyValue, Fatal> {
        effort.spend(effort::of_record(newest.size as usize, newest.record.get().is_some()));
        match newest.record.get() {
            Some(record) => decode(record.clone()),
            None => decode(require_record(&self.records(records), newest.record_id())?),
        }
    }

    /// Records one change in the index and as an event. Version 0 deletes the key. Also queues the
    /// key's move between leases. `before` is the key's previous change, if any.
    fn record_change(
        &mut self,
        kv: &KeyValue,
        before: Option<&Newest>,
        machine: &mut Machine,
        effort: &mut Effort,
    ) {
        let record_id = RecordId { tombstone: kv.version == 0, ..self.next_record_id() };
        debug_assert!(before.is_none_or(|before| before.record_id() < record_id));
        let record = changed_by::encode_record(kv, &self.user);
        effort.spend(effort::CHANGE + effort::of_bytes(record.len()));

        let previous = state_before_revision(kv, before, record_id.main, machine);
        let newest = Newest {
            main: record_id.main,
            create: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            sub: record_id.sub,
            size: record.len() as u32,
            record: CachedRecord::default(),
        };
        let (key, _) = machine.index_mut().push(&kv.key, newest, record.clone());

        // The id 0 means "no lease".
        let previous_lease = LeaseId(before.map_or(0, |before| before.lease));
        self.move_key(&key, previous_lease, LeaseId(kv.lease), acquisition_id(kv), machine);

        if self.events.len() == CHUNK_EVENTS {
            let full_chunk = std::mem::replace(&mut self.events, Vec::with_capacity(CHUNK_EVENTS));
            self.full_chunks.push(full_chunk);
        }
        self.events.push(Event { record_id, key, record, previous });
        self.commit.revision = Some(record_id.revision());
    }

    /// Queues the move of a key between leases for the commit.
    fn move_key(
        &mut self,
        key: &Key,
        from: LeaseId,
        to: LeaseId,
        acquisition_id: Option<i64>,
        machine: &mut Machine,
    ) {
        // A key that stays on its lease matters only if it may have another acquisition id now. A
        // lease that is being removed is dropped together with its set of keys.
        let stays = from == to && acquisition_id.is_none();
        if stays || self.commit.removed_leases.last() == Some(&from) {
            return;
        }
        self.emptied.record_move(from, to, machine.leases());

        // The commit is a single step, so moves beyond the limit are applied now, oldest first.
        let moves = &mut self.commit.moves;
        if moves.len() == MOVES_AT_COMMIT_MAX
            && let Some((key, from, to, acquisition_id)) = moves.pop_front()
        {
            machine.leases.move_key(&key, from, to, acquisition_id);
        }
        moves.push_back((key.clone(), from, to, acquisition_id));
        debug_assert!(moves.len() <= MOVES_AT_COMMIT_MAX);
    }

    /// Assembles the command's effects and writes, and the commit that makes it visible.
    pub fn finish(mut self, response: Response) -> (Applied, Commit) {
        for id in std::mem::take(&mut self.emptied).finish() {
            self.remove_lease(id);
        }

        let count = self.next_record_id().sub as usize;
        let Draft { base, full_chunks, mut events, mut effects, commit, .. } = self;
        // Join the chunks of a large change. `events` holds the last of them.
        if !full_chunks.is_empty() {
            let last = std::mem::replace(&mut events, Vec::with_capacity(count));
            events.extend(full_chunks.into_iter().flatten().chain(last));
        }

        debug_assert_eq!(events.len(), count);
        debug_assert_eq!(events.is_empty(), commit.revision.is_none());
        let record_writes =
            events.iter().map(|event| Write::Record { at: event.record_id, bytes: event.record.clone() });
        let lease_writes =
            commit.removed_leases.iter().map(|id| Write::Meta { key: stored::lease_key(*id), value: None });
        let writes = record_writes.chain(lease_writes).collect();

        if let Some(revision) = commit.revision {
            effects.insert(0, Effect::Changed(Change { revision, events: events.into() }.into()));
        }
        let revision = commit.revision.unwrap_or(base);
        (Applied { result: Ok(response), revision, effects, writes }, commit)
    }
}

/// Records of the current command, then those of earlier ones.
struct DraftRecords<'a> {
    draft: &'a Draft,
    past: &'a dyn Records,
}

impl Records for DraftRecords<'_> {
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        if record_id.revision() <= self.draft.base {
            return self.past.record(record_id);
        }

        // The record belongs to this draft, where `sub` is its position among the events.
        let sub = record_id.sub as usize;
        let chunk = self.draft.full_chunks.get(sub / CHUNK_EVENTS).unwrap_or(&self.draft.events);
        Ok(chunk.get(sub % CHUNK_EVENTS).map(|event| event.record.clone()))
    }

    fn request(&self, record_id: RecordId) -> bool {
        record_id.revision() > self.draft.base || self.past.request(record_id)
    }
}

/// Returns the state that watchers see as preceding the change `kv` in `revision`. `before` is the
/// key's previous change, if any.
fn state_before_revision(
    kv: &KeyValue,
    before: Option<&Newest>,
    revision: i64,
    machine: &Machine,
) -> Previous {
    let Some(before) = before else { return Previous::Nothing };
    // This revision already changed the key. Watchers get the state before the revision.
    if before.main == revision {
        let creates = kv.version == 1;
        return machine.previous(&kv.key, revision, creates);
    }
    if before.is_tombstone() {
        return Previous::Nothing;
    }

    match before.record.get() {
        Some(cached) => Previous::Record(cached.clone()),
        None => Previous::At(before.record_id()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "another command was applied in between")]
    fn commit_that_skips_a_revision_stops_the_machine() {
        let mut machine = Machine::new(0);
        let revision = Some(machine.revision().next().next());
        machine.commit(Commit { revision, ..Commit::default() });
    }
}
