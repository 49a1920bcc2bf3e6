//! Applies entries in batches of bounded work. Small entries share one hold of the machine's lock and
//! one write to the store. A large one runs alone, in steps, and becomes visible at its end. So does
//! one that needs a record from the disk, which is loaded between two steps.

use std::io;

use openraft::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder};
use tenure_data::apply::{Assembled, Batch, Outcome};
use tenure_disk::store::Loaded;
use tenure_state::{Admission, Effect, Effort, Execution, Position, ProposalId};

use super::{StateMachine, leader_term};
use crate::planted::{self, Bug};
use crate::raft::types::{Deferred, LogId, Reply, StoredMembership, TypeConfig};
use crate::raft::{View, codec};
use crate::runtime::{bulk, simulation};

/// Work after which the apply task lets others run.
pub(super) const YIELD_BUDGET: Effort = Effort(2 * Effort::STEP.0);

/// An entry's log position and the recipient of its response.
struct Origin {
    log_id: LogId,
    proposal: Option<ProposalId>,
    responder: Option<ApplyResponder<TypeConfig>>,
}

/// A command that did not finish in its first step.
struct LargeEntry {
    origin: Origin,
    execution: Execution,
}

/// An entry whose result is not reported yet.
struct Applied {
    origin: Origin,
    /// `None` if the entry was skipped as a duplicate.
    result: Option<Outcome>,
}

/// State of an entry after its first step.
#[expect(clippy::large_enum_variant, reason = "boxing `Done` would allocate for every entry")]
enum Progress {
    Done(Applied),
    Unfinished(Box<LargeEntry>),
}

impl Origin {
    fn applied(self, outcome: Outcome) -> Progress {
        Progress::Done(Applied { origin: self, result: Some(outcome) })
    }

    fn skipped(self) -> Progress {
        Progress::Done(Applied { origin: self, result: None })
    }
}

impl StateMachine {
    /// Applies entries in order, and yields whenever the budget of work is spent.
    pub(super) async fn apply_entries(&mut self, entries: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let view = self.view.clone();
        let _guard = view.write_lock.lock().await;

        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            if self.budget.is_spent() {
                tokio::task::yield_now().await;
                self.budget = YIELD_BUDGET;
            }
            let large = self.apply_batch(&mut entries)?;
            if let Some(large) = large {
                Box::pin(self.apply_large(large)).await?;
            }
        }
        Ok(())
    }

    /// Applies entries as one batch until the work budget is spent. Stops early at an entry that is
    /// too large for one step, and returns that entry for the caller to finish. Writes the finished
    /// entries to the store, publishes the new state, and reports their effects and responses.
    fn apply_batch(
        &mut self,
        entries: &mut impl ExactSizeIterator<Item = EntryResponder<TypeConfig>>,
    ) -> io::Result<Option<Box<LargeEntry>>> {
        let view = self.view.clone();
        let mut applied = Vec::with_capacity(entries.len());
        let mut large = None;
        let resident = view.store().resident(Loaded::default());
        let mut machine = view.machine.write();
        let mut batch = Batch::new(&mut machine, view.store(), entries.len()).reading(&resident);

        for entry in entries {
            match self.begin_entry(&mut batch, entry)? {
                Progress::Done(entry) => applied.push(entry),
                Progress::Unfinished(entry) => large = Some(entry),
            }
            if large.is_some() || self.budget.is_spent() {
                break;
            }
        }

        // Write to the store before unlocking, so that readers can load every visible record.
        let Some(last) = applied.last() else { return Ok(large) };
        self.applied = Some(last.origin.log_id);
        batch.write(self.encode_applied()).map_err(io::Error::other)?;
        view.publish(&machine);
        drop(machine);

        for entry in applied {
            self.report(entry);
        }
        self.publish_applied();
        Ok(large)
    }

    /// Runs the first step of an entry. Only large entries need further steps. A duplicate proposal
    /// is skipped, and a membership entry also updates `self.membership`.
    fn begin_entry(
        &mut self,
        batch: &mut Batch<'_>,
        (entry, responder): EntryResponder<TypeConfig>,
    ) -> io::Result<Progress> {
        assert!(
            self.applied.is_none_or(|applied| applied.index < entry.log_id.index),
            "entries are applied in order"
        );
        let mut origin = Origin { log_id: entry.log_id, proposal: None, responder };
        let proposal = match entry.payload {
            EntryPayload::Normal(proposal) => proposal,
            EntryPayload::Blank => return Ok(origin.applied(batch.outcome_without_command(Vec::new()))),
            EntryPayload::Membership(membership) => {
                batch.set_members(&codec::encode_membership(&membership));
                let voters_changed = !membership.voter_ids().eq(self.membership.membership().voter_ids());
                self.membership = StoredMembership::new(Some(entry.log_id), membership);

                let outcome =
                    batch.outcome_without_command(vec![Effect::MembersChanged { voters: voters_changed }]);
                return Ok(origin.applied(outcome));
            }
        };

        let (command, id) = proposal.command(entry.log_id.index)?;
        origin.proposal = id;
        // A command without a proposal ID cannot be deduplicated, so it is always applied.
        let admission = id.map_or(Admission::First, |id| batch.admit_proposal(id));
        match admission {
            Admission::First => {}
            // Fault injection for tests: apply a duplicate.
            Admission::Repeated if planted::is(Bug::ApplyTwice) => {}
            Admission::Repeated => return Ok(origin.skipped()),
        }

        let mut execution = Execution::new(to_position(&origin.log_id), command);
        let mut effort = Effort::STEP;
        let is_ready = batch.step(&mut execution, &mut effort).map_err(io::Error::other)?;
        let work = Effort::STEP.0 - effort.0;
        self.budget.spend(work);
        if self.costliest.as_ref().is_none_or(|(most, _)| work > *most) {
            self.costliest = Some((work, proposal));
        }
        if is_ready {
            return Ok(origin.applied(batch.finish(execution)));
        }

        // Undo the deduplication record. `apply_large` adds it together with the entry's changes.
        if id.is_some() {
            batch.undo_admission();
        }
        Ok(Progress::Unfinished(Box::new(LargeEntry { origin, execution })))
    }

    /// Runs a large entry's remaining steps, then makes all its changes visible at once.
    async fn apply_large(&mut self, entry: Box<LargeEntry>) -> io::Result<()> {
        let LargeEntry { origin, mut execution } = *entry;
        let view = self.view.clone();

        run_steps(&view, &mut execution).await?;
        let assembled = simulation::blocking(|| Assembled::new(execution)).await.map_err(io::Error::other)?;

        // Publish the result under one lock, so that readers see all of it or nothing.
        let mut machine = view.machine.write();
        let mut batch = Batch::new(&mut machine, view.store(), 1);
        if let Some(id) = origin.proposal {
            let admission = batch.admit_proposal(id);
            debug_assert!(admission == Admission::First || planted::is(Bug::ApplyTwice));
        }

        self.applied = Some(origin.log_id);
        let written = batch.write_assembled(assembled, self.encode_applied());
        let (outcome, removed_leases) = written.map_err(io::Error::other)?;
        view.publish(&machine);
        drop(machine);

        bulk::discard(removed_leases);
        self.report(Applied { origin, result: Some(outcome) });
        self.publish_applied();
        Ok(())
    }

    /// Passes an entry's effects to the listener, and then its response to the proposer. Announces
    /// a new leader first if this is its first entry.
    fn report(&mut self, Applied { origin, result }: Applied) {
        let Origin { log_id, proposal, responder } = origin;
        debug_assert!(self.applied.is_some_and(|applied| applied.index >= log_id.index));
        self.enter_leader_term(&log_id);
        // A proposal that was made for another member has no caller here.
        let local_proposal = proposal.filter(|id| id.member == self.log.sole_voter.member);

        let Some(Outcome { result, revision, effects, deferred: reads }) = result else {
            if let Some(id) = local_proposal {
                self.listener.on_skipped(id.number);
            }
            return;
        };
        if !effects.is_empty() {
            self.listener.on_applied(to_position(&log_id), effects);
        }

        // Retain the history that deferred reads need. It is still intact, because the sweeper has
        // not yet been notified of any later compaction in this batch.
        let deferred = (!reads.scans.is_empty())
            .then(|| Box::new(Deferred { reads, history: self.view.retain_history() }));
        let reply = Reply { result, revision, index: log_id.index, deferred };

        // A proposal with an ID gets its reply through the listener, any other through openraft.
        if let Some(id) = local_proposal {
            self.listener.on_reply(id.number, reply);
        } else if proposal.is_none()
            && let Some(responder) = responder
        {
            responder.send(reply);
        }
    }
}

/// Runs the remaining steps of a command, and loads the records that a step lacks for the next one.
async fn run_steps(view: &View, execution: &mut Execution) -> io::Result<()> {
    let mut loaded = Loaded::default();
    loop {
        tokio::task::yield_now().await;
        let missing = {
            let resident = view.store().resident(std::mem::take(&mut loaded));
            let mut effort = Effort::STEP;
            let step = execution.step(&mut view.machine.write(), &resident, &mut effort);
            if step.map_err(io::Error::other)? {
                return Ok(());
            }
            resident.into_missing()
        };

        if !missing.is_empty() {
            let store = view.store().clone();
            let load = view.store_reads().run_at_once(move || store.load(&missing));
            loaded = load.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        }
    }
}

fn to_position(log_id: &LogId) -> Position {
    Position { term: leader_term(log_id).term, index: log_id.index }
}
