//! Applies committed log entries to the machine and passes their writes to the store. Running and
//! stopped members apply entries with this code, so both reach the same state.

use bytes::Bytes;
use prost::Message;
use tenure_disk::store::{Prepared, Store};
use tenure_proto::internal::{self, Command, Membership, Node};
use tenure_state::{
    Admission, AdmissionUndo, Applied, Commit, DeferredReads, Effect, Effort, Execution, Fatal, Finished,
    Lease, Machine, Member, Position, ProposalId, RecordId, Records, Refusal, Response, Revision, Write,
};

/// Entries that are applied together. The store gets all their writes at once.
pub struct Batch<'a> {
    machine: &'a mut Machine,
    store: &'a Store,
    pending: PendingWrites<'a>,
    /// Members with an admitted proposal. Their lists of seen proposals must be written.
    proposers: Vec<u64>,
    last_admission: Option<AdmissionUndo>,
}

/// Result of one command.
#[derive(Debug)]
pub struct Outcome {
    pub result: Result<Response, Refusal>,
    pub revision: Revision,
    pub effects: Vec<Effect>,
    pub deferred: DeferredReads,
}

impl<'a> Batch<'a> {
    /// Begins a batch of about `entries` entries.
    pub fn new(machine: &'a mut Machine, store: &'a Store, entries: usize) -> Batch<'a> {
        let pending = PendingWrites::new(store, machine.revision(), entries);
        Batch { machine, store, pending, proposers: Vec::new(), last_admission: None }
    }

    /// Makes the steps read earlier records from `past`, instead of waiting for the store.
    pub fn reading(mut self, past: &'a dyn Records) -> Batch<'a> {
        self.pending.past = past;
        self
    }

    /// Checks whether a proposal is a duplicate, and records its id. The caller must apply the
    /// proposal only if the result is [`Admission::First`].
    pub fn admit_proposal(&mut self, id: ProposalId) -> Admission {
        if !self.proposers.contains(&id.member) {
            self.proposers.push(id.member);
        }
        // Saved for `undo_admission`.
        self.last_admission = Some(self.machine.before_admission(id.member));
        self.machine.deduplicate_proposal(id)
    }

    /// Forgets the most recently recorded proposal id. Call this if the proposal's command does not
    /// finish in this batch; otherwise a restarted member would skip the command as a duplicate.
    pub fn undo_admission(&mut self) {
        if let Some(undo) = self.last_admission.take() {
            self.machine.undo_admission(undo);
        }
    }

    /// Runs all steps of a command without yielding, and commits it.
    pub fn apply(&mut self, position: Position, command: &Command) -> Result<(), Fatal> {
        let mut execution = Execution::new(position, command.clone());
        let mut is_done = false;
        while !is_done {
            let mut effort = Effort::STEP;
            is_done = self.step(&mut execution, &mut effort)?;
        }

        self.finish(execution);
        Ok(())
    }

    /// Runs one step of a command, bounded by `effort`. Returns true after the last step.
    pub fn step(&mut self, execution: &mut Execution, effort: &mut Effort) -> Result<bool, Fatal> {
        execution.step(self.machine, &self.pending, effort)
    }

    /// Commits a command whose last step has run, and adds its writes to the batch.
    pub fn finish(&mut self, execution: Execution) -> Outcome {
        let (outcome, writes, commit) = finish(execution);
        self.machine.commit(commit);
        self.pending.extend(writes);
        outcome
    }

    /// Returns the outcome of an entry that is not a command.
    pub fn outcome_without_command(&self, effects: Vec<Effect>) -> Outcome {
        let revision = self.machine.revision();
        Outcome { result: Ok(Response::None), revision, effects, deferred: DeferredReads::default() }
    }

    pub fn set_members(&mut self, membership: &Membership) {
        self.pending.extend(self.machine.set_members(to_members(membership)));
    }

    /// Writes the batch to the store. `applied` must hold the log position of the last entry; the
    /// current and compacted revisions are filled in here.
    pub fn write(mut self, applied: internal::Applied) -> Result<(), Fatal> {
        let applied = self.finalize_writes(applied);
        self.store.write(self.pending.writes, applied)
    }

    /// Commits and writes a large command as the batch's only entry. Also returns the leases that
    /// the command removed, because dropping them here would be slow.
    pub fn write_assembled(
        mut self,
        assembled: Assembled,
        applied: internal::Applied,
    ) -> Result<(Outcome, Vec<Lease>), Fatal> {
        let removed_leases = self.machine.commit(assembled.commit);
        let applied = self.finalize_writes(applied);

        self.store.write_prepared(assembled.writes, self.pending.writes, applied)?;
        Ok((assembled.outcome, removed_leases))
    }

    /// Adds writes that persist the proposal ids seen in this batch. Returns `applied`, encoded,
    /// with the current and compacted revisions filled in.
    fn finalize_writes(&mut self, applied: internal::Applied) -> Bytes {
        let seen = self.proposers.iter().filter_map(|member| self.machine.write_proposals(*member));
        self.pending.extend(seen.collect());

        let revision = self.machine.revision().0;
        let compacted = self.machine.compacted().0;
        internal::Applied { revision, compacted, installed: false, ..applied }.encode_to_vec().into()
    }
}

/// A large command, ready to be committed in a bounded time.
pub struct Assembled {
    outcome: Outcome,
    writes: Prepared,
    commit: Commit,
}

impl Assembled {
    /// Builds the outcome and sorted writes of a command whose last step has run. This is slow, but
    /// does not require the state machine's lock.
    pub fn new(execution: Execution) -> Assembled {
        let (outcome, writes, commit) = finish(execution);
        Assembled { outcome, writes: Prepared::new(writes), commit }
    }
}

/// Finishes a command. Returns its outcome, its store writes and its state machine commit.
fn finish(execution: Execution) -> (Outcome, Vec<Write>, Commit) {
    let Finished { applied, deferred, commit } = execution.finish();
    let Applied { result, revision, effects, writes } = applied;
    (Outcome { result, revision, effects, deferred }, writes, commit)
}

/// Converts a Raft membership to the state machine's member list. A node that was added as a voter
/// is listed as a voter even while it is still catching up as a Raft learner.
fn to_members(membership: &Membership) -> Vec<Member> {
    let is_voter = |id: u64| membership.configs.iter().any(|voters| voters.ids.contains(&id));
    let to_member = |node: &Node| Member {
        id: node.id,
        peer_urls: node.peer_urls.clone(),
        is_learner: !is_voter(node.id) && !node.voter_wanted,
        ..Member::default()
    };
    membership.nodes.iter().map(to_member).collect()
}

/// The writes of a batch of entries that have not reached the store yet. Finds records among them
/// and in the past.
struct PendingWrites<'a> {
    past: &'a dyn Records,
    /// The store's revision before the batch. Records up to this revision are not among the writes.
    base: Revision,
    writes: Vec<Write>,
    /// Indexes of those writes that are records, in the order of their record ids.
    records: Vec<u32>,
}

impl<'a> PendingWrites<'a> {
    fn new(past: &'a dyn Records, base: Revision, entries: usize) -> PendingWrites<'a> {
        PendingWrites {
            past,
            base,
            writes: Vec::with_capacity(entries),
            records: Vec::with_capacity(entries),
        }
    }

    /// Appends writes, and indexes those of records for `find_record`.
    fn extend(&mut self, writes: Vec<Write>) {
        for write in writes {
            if matches!(write, Write::Record { .. }) {
                self.records.push(self.writes.len() as u32);
            }
            self.writes.push(write);
        }
    }

    /// Returns the record with this id if the batch has written it.
    fn find_record(&self, record_id: RecordId) -> Option<&Bytes> {
        // Records up to the base revision predate this batch.
        if record_id.revision() <= self.base {
            return None;
        }

        // `records` holds the indexes of the record writes in `writes`, in the order of their ids.
        let record_at = |&index: &u32| match &self.writes[index as usize] {
            Write::Record { at, bytes } => Some((*at, bytes)),
            Write::DropRecord { .. } | Write::Meta { .. } => None,
        };
        let id_at = |index: &u32| record_at(index).map(|(id, _)| id);

        let found = self.records.binary_search_by_key(&Some(record_id), id_at).ok()?;
        record_at(&self.records[found]).map(|(_, bytes)| bytes)
    }
}

impl Records for PendingWrites<'_> {
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        match self.find_record(record_id) {
            Some(bytes) => Ok(Some(bytes.clone())),
            None => self.past.record(record_id),
        }
    }

    fn request(&self, record_id: RecordId) -> bool {
        record_id.revision() > self.base || self.past.request(record_id)
    }
}
