//! Renewals at the leader. A renewal waits for a leadership confirmation and for replication to a
//! majority. It waits for apply only if an unapplied entry may affect its lease.

use std::time::Duration;

use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{LeaseCheckpoint, LeaseRemaining};
use tenure_state::{LeaseId, Lessor, Millis, Renewal};

use super::{Leases, command};
use crate::node::error::Error;
use crate::planted::{self, Bug};
use crate::raft::Unavailable;

/// Maximum time that a batch of renewals waits for apply on behalf of some of them.
const APPLY_WAIT: Duration = Duration::from_millis(10);

/// Renewals for which leadership has been confirmed.
struct ConfirmedRenewals<'a> {
    ids: &'a [LeaseId],
    /// The TTLs to report, as far as they are decided.
    ttls: Vec<Option<i64>>,
    term: u64,
    arrived_at: Millis,
    /// Index up to which entries may have been acknowledged before the renewals arrived.
    read_index: u64,
}

/// The events that undecided renewals wait for.
#[derive(Default)]
struct Blockers {
    /// This index must be applied.
    index: Option<u64>,
    /// These checkpoints must be reset to the full TTL.
    checkpoints: Vec<LeaseRemaining>,
    removals: bool,
}

impl Leases {
    /// Renews leases as the leader. Returns each TTL in seconds, or `None` if the lease is blocked
    /// by an unapplied entry, a checkpoint reset or an expiry in progress.
    pub(in crate::node) async fn renew_as_leader(&self, ids: &[LeaseId]) -> Result<Vec<Option<i64>>, Error> {
        let mut renewals = self.confirm_with_quorum(ids).await?;

        // Apply is usually only just behind, so wait briefly and retry the renewals that it blocks.
        if let Some(index) = self.try_renew(&mut renewals)?.index
            && tokio::time::timeout(APPLY_WAIT, self.read_index.wait_applied(index)).await.is_ok()
        {
            self.try_renew(&mut renewals)?;
        }
        Ok(renewals.ttls)
    }

    /// Renews leases as the leader, waiting for checkpoint resets, unapplied entries and expiries
    /// in progress. Returns each TTL in seconds, or 0 if the lease does not exist.
    pub(in crate::node) async fn renew_waiting_as_leader(&self, ids: &[LeaseId]) -> Result<Vec<i64>, Error> {
        let renew = async {
            let mut renewals = self.confirm_with_quorum(ids).await?;
            loop {
                // Subscribe before checking, so that no notification is missed.
                let state_changed = self.shared_lessor.state_changed.notified();
                let blockers = self.try_renew(&mut renewals)?;

                if !blockers.checkpoints.is_empty() {
                    self.reset_checkpoints(renewals.term, blockers.checkpoints).await?;
                } else if let Some(index) = blockers.index {
                    tokio::select! {
                        biased;
                        applied = self.read_index.wait_applied(index) => applied?,
                        () = state_changed => {}
                    }
                } else if blockers.removals {
                    state_changed.await;
                } else {
                    debug_assert!(renewals.ttls.iter().all(Option::is_some));
                    return Ok(renewals.ttls.into_iter().flatten().collect());
                }
            }
        };
        tokio::time::timeout(self.timeout, renew).await.unwrap_or(Err(Unavailable::TimedOut.into()))
    }

    /// Confirms leadership and, concurrently, replicates the renewals to a majority of voters. Both
    /// must succeed before a renewal is acknowledged.
    async fn confirm_with_quorum<'a>(&self, ids: &'a [LeaseId]) -> Result<ConfirmedRenewals<'a>, Error> {
        // After a stall, the request may have been waiting in a socket since the stall began.
        let arrived_at = self.shared_lessor.stalled_since().unwrap_or_else(|| self.shared_lessor.now());
        self.wait_until_promoted().await?;

        let term = {
            let mut lessor = self.shared_lessor.lessor.lock();
            lessor.renewals_arrived(ids, arrived_at, self.shared_lessor.now());
            lessor.term().ok_or(Unavailable::LeaderChanged)?
        };

        // Fault injection for tests: the planted bug skips both confirmations.
        let mut read_index = 0;
        if !planted::is(Bug::RenewUnproven) {
            (read_index, ()) =
                tokio::try_join!(self.read_index.confirm_leadership(), self.broadcast.replicate(ids))?;
        }

        Ok(ConfirmedRenewals { ids, ttls: vec![None; ids.len()], term, arrived_at, read_index })
    }

    /// Renews each pending lease that is not blocked, filling in its TTL. Returns the blockers. A
    /// lease that does not exist gets the TTL 0. Fails if the leadership has changed.
    fn try_renew(&self, renewals: &mut ConfirmedRenewals<'_>) -> Result<Blockers, Unavailable> {
        let applied = self.read_index.applied();
        let mut lessor = self.shared_lessor.lessor.lock();
        if lessor.term() != Some(renewals.term) {
            return Err(Unavailable::LeaderChanged);
        }

        let now = self.shared_lessor.now();
        let mut blockers = Blockers::default();
        let mut renewed = 0;
        for (id, ttl) in renewals.ids.iter().zip(&mut renewals.ttls).filter(|(_, ttl)| ttl.is_none()) {
            // An entry that is not applied yet could change the outcome, so wait for the read index.
            if applied < renewals.read_index && self.may_be_outdated(&lessor, *id, applied) {
                blockers.index = Some(renewals.read_index);
                continue;
            }

            match lessor.renew(*id, renewals.arrived_at, now) {
                Renewal::Renewed { ttl_s } => {
                    *ttl = Some(ttl_s);
                    renewed += 1;
                }
                Renewal::Unknown => *ttl = Some(0),
                Renewal::Expiring => blockers.removals = true,
                Renewal::ResetCheckpoint { epoch, ttl_s } => {
                    blockers.checkpoints.push(LeaseRemaining { id: id.0, epoch, remaining_ttl: ttl_s });
                }
                Renewal::NotLeader => return Err(Unavailable::LeaderChanged),
            }
        }

        self.shared_lessor.meters.leases.renewed(renewed);
        Ok(blockers)
    }

    /// Returns whether an unapplied entry may grant or revoke lease `id`. A faster follower may
    /// already have acknowledged such an entry to a client.
    fn may_be_outdated(&self, lessor: &Lessor, id: LeaseId, applied: u64) -> bool {
        !lessor.tracks(id) || self.consensus.revocations().last(id) > applied
    }

    /// Resets the checkpoints of these leases to the full TTL. Uses one log entry for all, because
    /// many leases are renewed at once after a change of leader or a long silence.
    async fn reset_checkpoints(&self, term: u64, leases: Vec<LeaseRemaining>) -> Result<(), Error> {
        let operation = Operation::LeaseCheckpoint(LeaseCheckpoint { term, leases: leases.clone() });
        let position = self.writer.commit_as_leader(command(operation)).await?;
        if position.term != term {
            return Err(Unavailable::LeaderChanged.into());
        }

        // Wait for apply unless the commit alone guarantees that every reset takes effect.
        let mut are_all_reset = true;
        {
            let mut lessor = self.shared_lessor.lessor.lock();
            for lease in &leases {
                are_all_reset &= lessor.reset_committed(term, LeaseId(lease.id), lease.epoch);
            }
        }
        if !are_all_reset {
            self.read_index.wait_applied(position.index).await?;
        }
        Ok(())
    }
}
