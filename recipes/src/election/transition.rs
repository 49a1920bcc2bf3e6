//! One transition of an election as data, and the transaction that performs it. All changes of
//! terms are made here, so that every revision has at most one leader and every end is recorded in
//! the revision that decides it.

use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::transfer_event::{Phase, Reason};
use tenure_proto::tenure::v1::{
    Candidate, ElectionTerm, EndedTransfer, Handover, Revocation, RevocationRecord,
};

use super::keys::{Keys, Timer};
use super::stability;
use super::state::{State, StoredValue};
use crate::numbers::{Epoch, HasEpoch, HasSession, HasToken};
use crate::planted::{self, Bug};
use crate::primitives::NO_LEASE;
use crate::step::Step;
use crate::tracking::{self, revocation};

/// Number of recorded switchovers, so that a caller that lost the response can ask for the outcome.
const TRANSFERS_KEPT: usize = 16;

/// Changes to make in one revision. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Transition {
    /// End the latest term, or record its end.
    pub end: Option<Ending>,
    /// Start a candidate's term.
    pub start: Option<Start>,
    /// Make the departing leader a candidate again, behind all others.
    pub stand_again: bool,
    /// Start the settling period.
    pub settling: bool,
    pub handover: Option<HandoverChange>,
    /// Periods to start, with their length in seconds.
    pub timers: Vec<(Timer, i64)>,
    /// Periods to start whose length is not known yet.
    pub open_timers: Vec<Timer>,
    /// Periods to end now.
    pub stopped_timers: Vec<Timer>,
    /// Set if the term is ended by force.
    pub revocation: Option<Revocation>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Ending {
    pub end: End,
    pub note: String,
    /// Set if a switchover ended the term.
    pub transfer_id: String,
    pub failed: bool,
    pub finished: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Start {
    pub candidate: StoredValue<Candidate>,
    /// The candidate was chosen as the best one, not by name. No candidate may have been written
    /// since.
    pub by_order: bool,
}

/// Change of the switchover in progress.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum HandoverChange {
    Start(Handover),
    End(Phase, Reason),
}

impl Transition {
    /// Returns the term to start. Its token is the revision of the transaction, which is not known
    /// yet.
    pub(super) fn next_term(&self, state: &State) -> Option<ElectionTerm> {
        let elected = self.start.as_ref()?.candidate.value.clone();
        let leader = Candidate { question: 0, answered: 0, drained: false, ..elected };
        let value = leader.value.clone();
        let previous =
            self.latest_term(state).filter(|_| !planted::is(Bug::ForgottenFailures)).unwrap_or_default();
        let brief_since = stability::brief_since(&previous, &state.policy.to_message(), state.unix_ms);
        let has_returned = stability::is_gone(&previous, state.unix_ms);

        Some(ElectionTerm {
            returned_revision: if has_returned { state.revision } else { previous.returned_revision },
            epoch: state.epoch().next().0,
            value,
            leader: Some(leader),
            start_unix_ms: state.unix_ms,
            expects_successor: previous.expects_successor,
            failures_unix_ms: previous.failures_unix_ms,
            brief_since_unix_ms: brief_since.unwrap_or(0),
            final_ranks: if state.policy.has_quorum() { state.reports().final_ranks() } else { Vec::new() },
            ..ElectionTerm::default()
        })
    }

    /// Returns the latest term of `state`, with the end that this transition gives it.
    fn latest_term(&self, state: &State) -> Option<ElectionTerm> {
        let mut record = state.last.as_ref()?.value.clone();
        let Some(Ending { end, note, transfer_id, failed, finished }) = &self.end else {
            return Some(record);
        };

        debug_assert_ne!(*end, End::Running);
        record.set_end(*end);
        record.end_unix_ms = state.unix_ms;
        record.note.clone_from(note);
        record.failed = *failed;
        let has_worked = record.expects_successor || !stability::is_starting(&record);
        record.expects_successor = has_worked && !finished && state.feature_level >= crate::level::STOPS;
        record.transfer_id.clone_from(transfer_id);
        stability::record_end(&mut record);
        Some(record)
    }

    /// Returns `<epoch>/<transfer id>`. Timer lease ids are derived from this string, so that each
    /// term and switchover gets separate leases.
    pub(super) fn timer_purpose(&self, state: &State) -> String {
        let transfer_id = match &self.handover {
            Some(HandoverChange::Start(handover)) => &handover.transfer_id,
            Some(HandoverChange::End(..)) | None => "",
        };
        format!("{}/{transfer_id}", self.epoch(state))
    }

    /// Returns the latest epoch after the transition, which is the successor's if it starts a term.
    fn epoch(&self, state: &State) -> Epoch {
        if self.start.is_some() { state.epoch().next() } else { state.epoch() }
    }

    /// Builds the transaction that performs the transition. `leases` has one lease id per entry of
    /// `self.timers`. With `strict_order`, electing the best candidate fails if any candidate was
    /// written after `state` was read.
    pub(super) fn step(&self, keys: &Keys, state: &State, leases: &[i64], strict_order: bool) -> Step {
        debug_assert!(self.start.is_none() || self.end.is_some() || !state.has_leader, "at most one leader");
        debug_assert!(self.end.is_some() || (!self.stand_again && self.revocation.is_none()));
        debug_assert!(self.start.iter().all(|start| state.policy.is_eligible(&start.candidate.value)));
        let mut step = Step::default();
        self.require_state(keys, state, strict_order, &mut step);
        self.end_term(keys, state, &mut step);
        self.start_term(keys, state, &mut step);
        self.switch_over(keys, state, &mut step);
        self.update_timers(keys, state, leases, &mut step);
        self.track(keys, state, &mut step);
        step
    }

    /// Appends the operations that start and stop timers. A timer runs while its key exists.
    /// `leases` has one lease id per entry of `self.timers`.
    fn update_timers(&self, keys: &Keys, state: &State, leases: &[i64], step: &mut Step) {
        debug_assert_eq!(leases.len(), self.timers.len());
        let mut put_epoch =
            |key: Vec<u8>, lease: i64| step.put_bytes(key, state.epoch().to_string().into(), lease);

        for ((timer, _), lease) in self.timers.iter().zip(leases) {
            put_epoch(keys.timer(*timer), *lease);
        }
        if self.settling {
            put_epoch(keys.settling(), NO_LEASE);
        }
        // The length of an open timer is not known yet. Without a lease, it cannot expire.
        for timer in &self.open_timers {
            put_epoch(keys.timer(*timer), NO_LEASE);
        }
        self.stopped_timers.iter().for_each(|timer| step.delete(keys.timer(*timer)));
    }

    /// Appends the operations for tracked acquisitions: notifies the sessions of the leader and the
    /// successor, and writes or deletes the leader's revocation record.
    fn track(&self, keys: &Keys, state: &State, step: &mut Step) {
        let elected = self.start.as_ref().map(|start| &start.candidate.value);
        let leading = state.last_leader().filter(|_| state.has_leader);
        let affected = elected.into_iter().chain(leading);
        for candidate in affected.filter(|candidate| candidate.acquisition_id != 0) {
            tracking::notify(step, candidate.session());
        }

        let Some(leader) = state.last_leader() else { return };
        let acquisition_id = leader.acquisition_id;
        if let Some(revocation) = self.revocation.clone() {
            let blocks = self.open_timers.contains(&Timer::Revocation);
            let barrier = if blocks { keys.timer(Timer::Revocation) } else { Vec::new() };
            let revocation = Some(Revocation { name: keys.name().to_owned(), ..revocation });
            let record = RevocationRecord {
                session: leader.session_id,
                acquisition_id,
                revocation,
                barrier: barrier.into(),
            };
            revocation::begin(step, &record, None);
        }
        // A revocation's record is removed together with its barrier.
        if self.stopped_timers.contains(&Timer::Revocation) {
            step.delete(revocation::key(leader.session(), acquisition_id, keys.name(), None));
        }
    }

    /// Appends the compares that fail the transaction if the relevant parts of `state` have changed.
    /// Expired timers need no compare, because a timer restarts only with a new term or switchover.
    fn require_state(&self, keys: &Keys, state: &State, strict_order: bool, step: &mut Step) {
        let term_revision = state.last.as_ref().map_or(0, |last| last.mod_revision);
        let handover_revision = state.handover.as_ref().map_or(0, |handover| handover.mod_revision);
        step.require_unchanged(keys.latest_term(), term_revision);
        step.require_unchanged(keys.handover(), handover_revision);

        // A missing leader key needs no compare: creating one also writes the latest term.
        if let Some(term) = state.leading() {
            step.require_created(keys.leader(term.epoch()), term.token().revision());
        }
        if let Some(Start { candidate, by_order }) = &self.start {
            let key = keys.candidate(&candidate.value.id, candidate.value.session());
            step.require_unchanged(key, candidate.mod_revision);
            // A quorum applies from the revision that sets it.
            step.require_unchanged(keys.policy(), state.policy.mod_revision);
            if *by_order && strict_order {
                step.require_unchanged_since(keys.candidates(), state.revision);
            }
        }

        if self.settling {
            let settling_revision = state.settling.as_ref().map_or(0, |settling| settling.mod_revision);
            step.require_unchanged(keys.settling(), settling_revision);
        }
        self.stopped_timers.iter().for_each(|timer| step.require_present(keys.timer(*timer)));
    }

    /// Appends the operations that record the end of the latest term and remove its leader. With
    /// `stand_again`, the leader becomes a candidate again.
    fn end_term(&self, keys: &Keys, state: &State, step: &mut Step) {
        let (Some(Ending { end, .. }), Some(record)) = (&self.end, self.latest_term(state)) else { return };
        step.put(keys.past_term(record.epoch()), &record, NO_LEASE);

        // Trim the history. The first epoch is 1, so there is nothing to delete before it.
        let oldest_kept = record.epoch().next().back(state.policy.history_terms);
        if oldest_kept > Epoch(1) {
            step.delete_range((keys.past_term(Epoch::NONE), keys.past_term(oldest_kept)));
        }

        // If there is a successor, `start_term` writes this key, and a transaction may write a key
        // only once.
        if self.start.is_none() {
            step.put(keys.latest_term(), &record, NO_LEASE);
        }
        if state.has_leader {
            step.delete(keys.leader(record.epoch()));
        }

        // An untracked leader learns of its deposition from this key.
        if *end == End::Deposed
            && let Some(leader) = &record.leader
            && leader.acquisition_id == 0
        {
            step.put(keys.deposed(&leader.id, leader.session()), &record, leader.session().lease());
        }

        // This is a new candidacy, so its update sequence and its place in the queue start afresh.
        if self.stand_again
            && let Some(leader) = record.leader
        {
            let candidate =
                Candidate { seq: 0, since_revision: 0, since_unix_ms: state.unix_ms, report: None, ..leader };
            step.put(
                keys.candidate(&candidate.id, candidate.session()),
                &candidate,
                candidate.session().lease(),
            );
        }
    }

    /// Appends the operations that turn the elected candidate into the leader.
    fn start_term(&self, keys: &Keys, state: &State, step: &mut Step) {
        let Some(term) = self.next_term(state) else { return };
        let Some(leader) = &term.leader else { return };
        step.delete(keys.candidate(&leader.id, leader.session()));
        step.put(keys.leader(term.epoch()), leader, leader.session().lease());
        step.put(keys.latest_term(), &term, NO_LEASE);
    }

    /// Appends the operations that start a switchover or record its outcome.
    fn switch_over(&self, keys: &Keys, state: &State, step: &mut Step) {
        match (&self.handover, &state.handover) {
            (Some(HandoverChange::Start(handover)), _) => step.put(keys.handover(), handover, NO_LEASE),
            (Some(HandoverChange::End(phase, reason)), Some(handover)) => {
                step.delete(keys.handover());
                step.delete(keys.timer(Timer::Deadline));

                // The record names the alternative that was elected instead of the target.
                let mut ended = Handover { alternative_session_ids: Vec::new(), ..handover.value.clone() };
                if let Some(Start { candidate, .. }) =
                    self.start.as_ref().filter(|_| *phase != Phase::Aborted)
                {
                    ended.to_candidate_id.clone_from(&candidate.value.id);
                    ended.to_session_id = candidate.value.session_id;
                }

                let record = EndedTransfer {
                    phase: (*phase).into(),
                    reason: (*reason).into(),
                    epoch: self.epoch(state).0,
                    handover: Some(ended),
                };
                step.put(keys.transfer(&handover.value.transfer_id), &record, NO_LEASE);
                trim_transfers(keys, state, &handover.value.transfer_id, step);
            }
            (Some(HandoverChange::End(..)) | None, _) => {}
        }
    }
}

/// Appends the deletions that keep the recorded switchovers within [`TRANSFERS_KEPT`] once `new_id`
/// is added. Deletes the oldest records, but never that of `new_id`.
fn trim_transfers(keys: &Keys, state: &State, new_id: &str, step: &mut Step) {
    let surplus = (state.transfers.len() + 1).saturating_sub(TRANSFERS_KEPT);
    for record in state.transfers.iter().take(surplus) {
        let id = record.value.handover.as_ref().map_or("", |handover| &handover.transfer_id);
        if id != new_id {
            step.delete(keys.transfer(id));
        }
    }
}
