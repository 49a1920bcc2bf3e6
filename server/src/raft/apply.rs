//! Applies committed entries to the state. Each entry goes to the machine, its writes to the store,
//! and its effects to the listener. Only then does the proposer get the response.

mod entries;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use prost::Message;
use tenure_data::entry::Proposal;
use tenure_proto::internal;
use tenure_state::{Effect, Effort, Position};
use tokio::sync::watch;

use super::codec;
use super::durable::Durable;
use super::log::Log;
use super::log_holds::LogHolds;
use super::snapshot::{self, Data, SnapshotBuilder};
use super::types::{LeaderTerm, LogId, Reply, StoredMembership, TypeConfig};
use super::view::View;
use crate::metrics::{Meters, Stopwatch};
use crate::runtime::simulation;

/// Maximum number of entries that are taken from the log at a time.
const ENTRIES_PER_CHUNK: usize = 256;

/// Listener for applied entries. Its methods are called in the log's order, before the proposers
/// get their responses, and must not block.
pub trait ApplyListener: Send + Sync + 'static {
    fn on_applied(&self, at: Position, effects: Vec<Effect>);

    /// Waits until the listener has capacity for further effects.
    fn wait_for_capacity(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Called after a snapshot was installed. Effects of the entries it covers are not reported.
    fn on_restored(&self);

    /// Called on reaching the first entry of a new leader. Proposals sent to earlier leaders that
    /// are still unapplied will never be applied.
    fn on_new_term(&self, leader_term: LeaderTerm);

    /// Reports the result of this member's forwarded proposal `number`.
    fn on_reply(&self, number: u64, reply: Reply);

    /// Reports that an entry with this member's proposal `number` was skipped.
    fn on_skipped(&self, number: u64);
}

/// openraft's state machine, which wraps the state of `tenure_state` and the store.
pub struct StateMachine {
    pub(super) view: Arc<View>,
    listener: Arc<dyn ApplyListener>,
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    pub(super) record_bytes_max: usize,
    log: Log,
    /// The leadership whose entries are being applied.
    leader_term: LeaderTerm,
    /// Index of the last applied entry, published after its effects.
    applied_index: watch::Sender<u64>,
    /// The work that is left before the apply task yields.
    budget: Effort,
    /// The entry of the current batch whose first step took the most work, with that work.
    costliest: Option<(usize, Proposal)>,
    holds: LogHolds,
    durable: Durable,
    meters: Arc<Meters>,
}

impl StateMachine {
    /// Creates a state machine that resumes from the last applied entry recorded in the store.
    pub fn new(
        log: Log,
        view: Arc<View>,
        listener: Arc<dyn ApplyListener>,
        record_bytes_max: usize,
        holds: LogHolds,
        durable: Durable,
        meters: Arc<Meters>,
    ) -> io::Result<StateMachine> {
        let (applied, membership) = match view.store().applied() {
            Some(bytes) => {
                let stored = internal::Applied::decode(bytes).map_err(io::Error::other)?;
                let log_id = stored.position.as_ref().map(codec::decode_log_id);
                (log_id, codec::decode_stored_membership(&stored)?)
            }
            None => (None, StoredMembership::default()),
        };

        Ok(StateMachine {
            view,
            listener,
            applied,
            membership,
            record_bytes_max,
            budget: entries::YIELD_BUDGET,
            costliest: None,
            holds,
            durable,
            meters,
            log,
            leader_term: applied.as_ref().map(leader_term).unwrap_or_default(),
            applied_index: watch::Sender::new(applied.map_or(0, |applied| applied.index)),
        })
    }

    /// Returns a receiver for the index of the last applied entry.
    pub fn applied_index(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    /// Notifies the listener if `log_id` is the first entry of a new leader.
    fn enter_leader_term(&mut self, log_id: &LogId) {
        let leader_term = leader_term(log_id);
        if leader_term > self.leader_term {
            self.leader_term = leader_term;
            self.listener.on_new_term(leader_term);
        }
    }

    /// Publishes the index of the last applied entry, once its effects are reported.
    fn publish_applied(&mut self) {
        if let Some(log_id) = self.applied {
            self.enter_leader_term(&log_id);
            let previous = self.applied_index.send_replace(log_id.index);
            debug_assert!(previous <= log_id.index);
        }
    }

    /// Encodes the last applied log ID and the membership. The revision fields are left unset.
    fn encode_applied(&self) -> internal::Applied {
        internal::Applied {
            position: self.applied.as_ref().map(codec::encode_log_id),
            membership_position: self.membership.log_id().as_ref().map(codec::encode_log_id),
            membership: Some(codec::encode_membership(self.membership.membership())),
            ..internal::Applied::default()
        }
    }
}

fn leader_term(id: &LogId) -> LeaderTerm {
    let leader = id.committed_leader_id();
    LeaderTerm { term: leader.term, member: leader.node_id }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Data;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    /// Applies committed entries in chunks. Each chunk waits until the store and the listener have
    /// capacity, and until its entries are durable in the local log.
    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut chunks = entries.ready_chunks(ENTRIES_PER_CHUNK);
        while let Some(chunk) = chunks.next().await {
            let mut chunk = chunk.into_iter().collect::<io::Result<Vec<_>>>()?;
            if let Some((last, _)) = chunk.last() {
                if self.log.sole_voter.leads_others(leader_term(&last.log_id).member) {
                    // Let the replication tasks send the commit index first, because the
                    // followers' clients wait for it.
                    tokio::task::yield_now().await;
                }
                // The store must not get ahead of this member's durable log.
                self.durable.wait(last.log_id.index).await?;
            }

            while !chunk.is_empty() {
                self.view.store().capacity().await.map_err(io::Error::other)?;
                self.listener.wait_for_capacity().await;
                let count = self.log.load_commands(&mut chunk).await?;
                debug_assert!(count > 0);
                let rest = chunk.split_off(count);

                let stopwatch = Stopwatch::start();
                self.apply_entries(std::mem::replace(&mut chunk, rest)).await?;
                let costliest = self.costliest.take();
                let command = || Some(costliest?.1.command(0).ok()?.0);
                self.meters.apply.record_batch(count, stopwatch.elapsed(), command);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // A new snapshot would purge the log that the receiving follower needs next.
        if !self.holds.allows_snapshot() && !force {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // No entry is being applied, so once the store has caught up, it is exactly at
        // `applied`. If the store has failed, taking the snapshot fails too.
        let _ = self.view.store().drained().await;
        SnapshotBuilder::new(self.view.clone(), self.applied, self.membership.clone()).await
    }

    async fn install_snapshot(&mut self, meta: &snapshot::Meta, data: Data) -> io::Result<()> {
        // Wait until the truncation of conflicting entries is durable. If a crash restored those
        // entries after the install, the member could not restart.
        self.durable.wait_for_truncations().await?;

        let _guard = self.view.write_lock.clone().lock_owned().await;
        let view = self.view.clone();
        let record_bytes_max = self.record_bytes_max;
        simulation::blocking(move || snapshot::install(&view, data, record_bytes_max))
            .await
            .map_err(io::Error::other)??;

        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.listener.on_restored();
        self.publish_applied();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<snapshot::Snapshot>> {
        if self.applied.is_none() {
            return Ok(None);
        }
        self.get_snapshot_builder().await.current().map(Some)
    }
}
