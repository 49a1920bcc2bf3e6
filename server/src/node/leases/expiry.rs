//! The leader's work for leases: it tracks their deadlines and removes those that have expired.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{ExpiredLease, LeaseCheckpoint, LeaseExpire, LeaseRemaining};
use tenure_recipes::EXPIRY_GRACE_MS;
use tenure_state::{Checkpoint, Effect, LeaseId, LeaseTimers, Lessor, LessorLimits, Millis, Response};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::MissedTickBehavior;

use super::replication::reports::collect_reports;
use super::stalls::{Stalls, TICK};
use super::{Leases, command};
use crate::metrics::Meters;
use crate::peers::Peers;
use crate::raft::{Consensus, View};
use crate::runtime::bulk;
use crate::runtime::clock::Clock;

/// What this task does, for the problem that reports its failure.
const TASK: &str = "expire leases";
/// Maximum number of expired leases per log entry. Large enough to be fast, small enough to let
/// other entries pass in between.
const EXPIRIES_PER_ENTRY: usize = 500;
/// Maximum number of checkpoints per log entry.
const CHECKPOINTS_PER_ENTRY: usize = 1_000;
/// Maximum pause between two batches when many leases are due.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(200);
/// Delay after a removal could not be proposed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The lessor, and the tasks that wait for its changes. Code that also needs the machine's lock
/// must lock the lessor first.
pub struct SharedLessor {
    pub(super) lessor: Mutex<Lessor>,
    stalls: Mutex<Stalls>,
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    /// Wakes the expiry task when the next deadline may have become earlier.
    pub(super) deadline_changed: Notify,
    /// Wakes requests that wait for a removal, a checkpoint, or a change of leadership.
    pub(super) state_changed: Notify,
    pub(in crate::node) meters: Arc<Meters>,
}

impl SharedLessor {
    /// Creates a lessor with the leases in `view`. Call this before any further entry is applied.
    pub fn new(
        view: Arc<View>,
        limits: LessorLimits,
        clock: Arc<dyn Clock>,
        meters: Arc<Meters>,
    ) -> SharedLessor {
        let shared_lessor = SharedLessor {
            lessor: Mutex::new(Lessor::new(limits)),
            stalls: Mutex::default(),
            view,
            clock,
            deadline_changed: Notify::new(),
            state_changed: Notify::new(),
            meters,
        };
        shared_lessor.on_restored();
        shared_lessor
    }

    /// Reloads the leases from the state machine after a snapshot was installed.
    pub fn on_restored(&self) {
        let mut lessor = self.lessor.lock();
        lessor.restored(self.now(), self.view.machine().leases().iter());
    }

    /// Updates the lessor with an effect of an applied entry. Must be called in log order.
    pub fn on_effect(&self, effect: &Effect) {
        match effect {
            Effect::LeaseGranted { .. } | Effect::ExpiryDropped { .. } => {
                self.lessor.lock().apply_effect(effect, self.now());
                self.meters.leases.record(effect, None);
                self.deadline_changed.notify_one();
            }
            Effect::LeaseGone { id } => {
                let now = self.now();
                let mut lessor = self.lessor.lock();
                let overdue = lessor.overdue_ms(*id, now).map(Duration::from_millis);
                lessor.apply_effect(effect, now);
                drop(lessor);

                self.meters.leases.record(effect, overdue);
                self.state_changed.notify_waiters();
            }
            Effect::LeaseCheckpointed { .. } => {
                self.lessor.lock().apply_effect(effect, self.now());
                self.state_changed.notify_waiters();
            }
            Effect::MembersChanged { .. } => self.lessor.lock().apply_effect(effect, self.now()),
            Effect::Changed(_)
            | Effect::Compacted { .. }
            | Effect::RevisionRaised { .. }
            | Effect::InternalCompacted { .. }
            | Effect::AlarmRaised(_)
            | Effect::AlarmCleared(_)
            | Effect::AuthChanged
            | Effect::MemberPublished { .. } => {}
        }
    }

    /// Returns the start of the earliest stall from which this member has not recovered yet.
    pub(super) fn stalled_since(&self) -> Option<Millis> {
        self.stalls.lock().stalled_since(self.now())
    }

    /// Stops the lease timers, and wakes waiting requests so that they see the loss of leadership.
    fn demote(&self) {
        *self.stalls.lock() = Stalls::default();
        if let Some(timers) = self.lessor.lock().demote() {
            bulk::discard(timers);
        }
        self.state_changed.notify_waiters();
    }

    pub(super) fn now(&self) -> Millis {
        Millis(self.clock.now_ms())
    }
}

/// Runs the task that tracks leases while this member leads. It proposes the removal of expired
/// leases, and checkpoints of the remaining times.
pub async fn run_expiry(leases: Leases, consensus: Consensus, peers: Peers) {
    let mut leadership = consensus.leadership();
    let mut batch_semaphore = Arc::new(Semaphore::new(1));
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let current = *leadership.borrow_and_update();
        if !current.is_leader {
            leases.shared_lessor.demote();
            if leadership.changed().await.is_err() {
                return;
            }
            continue;
        }

        // A new term needs new lease timers.
        if leases.shared_lessor.lessor.lock().term() != Some(current.term) {
            leases.shared_lessor.demote();
            let promotion = promote(&leases, &consensus, &peers, current.term);
            let promotion = promotion.map(|is_promoted| is_promoted.ok_or("the leadership is not confirmed"));
            if leases.shared_lessor.meters.duties.attempt(TASK, "timers", promotion).await.is_err() {
                // Either the leadership is lost, which the next iteration will notice, or a retry
                // may succeed.
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            // Use a new semaphore, since a batch of the previous term may still hold the old one.
            batch_semaphore = Arc::new(Semaphore::new(1));
        }

        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            _ = ticks.tick() => leases.shared_lessor.stalls.lock().tick(leases.shared_lessor.now()),
            () = start_due_batch(&leases, &batch_semaphore) => {}
        }
    }
}

/// Starts the lease timers on a newly elected leader, once all earlier entries are applied. Then
/// spawns a task that corrects the timers with the deadlines stored on the other voters. Returns
/// false if leadership cannot be confirmed or the member is stopping.
async fn promote(leases: &Leases, consensus: &Consensus, peers: &Peers, term: u64) -> bool {
    if leases.confirm_as_leader().await.is_err() {
        return false;
    }

    // Extend the timers by one election timeout, so that holders have time to find the new leader.
    let extension_ms = peers.response_timeout().as_millis() as u64;
    let applied = consensus.applied();
    let shared_lessor = leases.shared_lessor.clone();
    let limits = shared_lessor.lessor.lock().limits();

    // `inspect` pauses apply, so no grant or revocation is missed while the timers are built.
    let promotion = leases.view.inspect(move |view| {
        let applied_index = *applied.borrow();
        let now = shared_lessor.now();
        let timers =
            LeaseTimers::new(term, applied_index, now, view.machine().leases().iter(), extension_ms, &limits);

        *shared_lessor.stalls.lock() = Stalls::starting_at(now);
        shared_lessor.lessor.lock().promote_with(timers);
        applied_index
    });
    let Ok(applied_index) = promotion.await else { return false };

    leases.shared_lessor.state_changed.notify_waiters();

    let shared_lessor = leases.shared_lessor.clone();
    let consensus = consensus.clone();
    let peers = peers.clone();
    tokio::spawn(
        async move { collect_reports(&shared_lessor, &consensus, &peers, term, applied_index).await },
    );
    true
}

/// Waits until the next expiry or checkpoint has been due for [`EXPIRY_GRACE_MS`], or a deadline changes.
async fn wait_for_next_deadline(shared_lessor: &SharedLessor) {
    let deadline_changed = shared_lessor.deadline_changed.notified();
    let next_due = shared_lessor.lessor.lock().next_due();
    let Some(due) = next_due else { return deadline_changed.await };

    let wait = Duration::from_millis(due.plus(EXPIRY_GRACE_MS).since(shared_lessor.now()));
    tokio::select! {
        biased;
        () = tokio::time::sleep(wait) => {}
        () = deadline_changed => {}
    }
}

/// Waits for the next deadline, then starts one batch: it removes expired leases and writes
/// checkpoints.
async fn start_due_batch(leases: &Leases, batch_semaphore: &Arc<Semaphore>) {
    let shared_lessor = &leases.shared_lessor;
    wait_for_next_deadline(shared_lessor).await;

    let Ok(permit) = batch_semaphore.clone().acquire_owned().await else { return };
    let now = shared_lessor.now();
    let stalled_since = shared_lessor.stalls.lock().stalled_since(now);
    // A renewal would have to wait until its lease's checkpoint is applied.
    let may_checkpoint = stalled_since.is_none() && !leases.view.is_apply_delayed();

    // No `await` from here on: whatever the lessor returns must be proposed.
    let (term, expired, checkpoints) = {
        let mut lessor = shared_lessor.lessor.lock();
        let Some(term) = lessor.term() else { return };
        // Expire nothing past the start of a recent stall, because renewals may still be unread.
        let cutoff = Millis(stalled_since.unwrap_or(now).0.saturating_sub(EXPIRY_GRACE_MS));
        let checkpoints_max = if may_checkpoint { CHECKPOINTS_PER_ENTRY } else { 0 };
        let expired = lessor.expired(cutoff, EXPIRIES_PER_ENTRY);
        let checkpoints = lessor.checkpoints_due(now, checkpoints_max);
        (term, expired, checkpoints)
    };

    if !expired.is_empty() || !checkpoints.is_empty() {
        tokio::spawn(propose_due(leases.clone(), term, expired, checkpoints, permit));
    } else if !may_checkpoint {
        // Postponed checkpoints stay due, so the caller would spin without this pause.
        tokio::time::sleep(TICK).await;
    }
}

/// Proposes a batch of lease expiries and checkpoints. After a full batch, holds `permit` for as
/// long again as the proposals took (at most [`BATCH_DELAY_MAX`]), so that a mass expiry leaves
/// time for other writes.
async fn propose_due(
    leases: Leases,
    term: u64,
    expired: Vec<(LeaseId, u64)>,
    checkpoints: Vec<Checkpoint>,
    permit: OwnedSemaphorePermit,
) {
    let started = leases.shared_lessor.now();
    let is_full_batch = expired.len() == EXPIRIES_PER_ENTRY || checkpoints.len() == CHECKPOINTS_PER_ENTRY;
    tokio::join!(write_checkpoints(&leases, term, checkpoints), remove_expired(&leases, term, expired));

    if is_full_batch {
        let elapsed = Duration::from_millis(leases.shared_lessor.now().since(started));
        tokio::time::sleep(elapsed.min(BATCH_DELAY_MAX)).await;
    }
    drop(permit);
}

/// Writes checkpoints. A lost checkpoint is replaced by the next one.
async fn write_checkpoints(leases: &Leases, term: u64, checkpoints: Vec<Checkpoint>) {
    if checkpoints.is_empty() {
        return;
    }

    let remaining = checkpoints.iter().map(|checkpoint| LeaseRemaining {
        id: checkpoint.id.0,
        epoch: checkpoint.epoch,
        remaining_ttl: checkpoint.remaining_s,
    });
    let operation = Operation::LeaseCheckpoint(LeaseCheckpoint { term, leases: remaining.collect() });
    if let Err(error) = leases.writer.write_as_leader(command(operation)).await {
        tracing::debug!(?error, leases = checkpoints.len(), "cannot write lease checkpoints");
    }
}

/// Removes expired leases. If that fails, they become due again.
async fn remove_expired(leases: &Leases, term: u64, expired: Vec<(LeaseId, u64)>) {
    if expired.is_empty() {
        return;
    }

    let entries = expired.iter().map(|(id, epoch)| ExpiredLease { id: id.0, epoch: *epoch }).collect();
    let operation = Operation::LeaseExpire(LeaseExpire { term, leases: entries });
    let write = leases.writer.write_as_leader(command(operation));
    match leases.shared_lessor.meters.duties.attempt(TASK, "", write).await {
        Ok(written) => {
            if let Response::LeasesExpired { removed } = written.response {
                tracing::debug!(removed, "removed expired leases");
            }
        }
        Err(error) => {
            tracing::warn!(?error, leases = expired.len(), "cannot remove expired leases; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            let ids = expired.into_iter().map(|(id, _)| id);
            leases.shared_lessor.lessor.lock().expiry_failed(ids, leases.shared_lessor.now());
            leases.shared_lessor.deadline_changed.notify_one();
        }
    }
}
