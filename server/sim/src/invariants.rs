//! The invariants, one per file. Some are checked at every step, others at the end of a run. They
//! see only the state and the journal, not the faults.

mod client_history;
mod election_safety;
mod lease_keys_together;
mod log_matching;
mod monotonic_revisions;
mod no_early_expiry;
mod no_late_acknowledgement;
mod no_late_end;
pub mod recipes;
mod replicas_agree;

use bytes::Bytes;
use prost::Message;
use tenure_disk::wal::Wal;

use crate::applications::Record;
use crate::history::History;
use crate::journal::Journal;
use crate::member::{Member, MemberHandles};
use crate::watcher::Watcher;

/// Everything that the invariants can see.
pub struct CheckContext<'a> {
    pub now_ms: u64,
    /// One entry per member. `None` while its node is not running.
    pub probes: &'a [Option<MemberProbe>],
    pub history: &'a History,
    pub journal: &'a Journal,
    pub watchers: &'a [Watcher],
    /// Empty in a run without applications.
    pub applications: &'a Record,
}

impl CheckContext<'_> {
    pub fn running(&self) -> impl Iterator<Item = &MemberProbe> {
        self.probes.iter().flatten()
    }
}

/// Access to a member's state during one of its runs.
pub struct MemberProbe {
    pub member: usize,
    pub run: u64,
    pub handles: MemberHandles,
    pub wal: Wal,
    pub serving: bool,
    pub paused: bool,
    /// The member's applied log index.
    pub applied: u64,
    /// The record from which `applied` was decoded. It rarely changes between two steps.
    applied_record: Bytes,
}

impl MemberProbe {
    /// Updates a member's probe. Drops the probe if the member's process has exited or restarted,
    /// and creates a new one once the node is running.
    pub fn refresh(probe: &mut Option<MemberProbe>, member: &Member) {
        if probe.as_ref().is_some_and(|probe| member.process.is_none() || probe.run != member.runs) {
            *probe = None;
        }

        match probe {
            Some(probe) => {
                probe.serving = member.serving();
                probe.paused = member.is_paused();
            }
            None => {
                let (Some(handles), Some(wal)) = (member.handles(), member.wal()) else { return };
                *probe = Some(MemberProbe {
                    member: member.index,
                    run: member.runs,
                    handles,
                    wal,
                    serving: false,
                    paused: false,
                    applied: 0,
                    applied_record: Bytes::new(),
                });
            }
        }

        if let Some(probe) = probe {
            probe.read_applied();
        }
    }

    fn read_applied(&mut self) {
        let record = self.handles.view.store().applied().unwrap_or_default();
        if record != self.applied_record {
            let applied = tenure_proto::internal::Applied::decode(&*record).unwrap_or_default();
            self.applied = applied.position.map_or(0, |position| position.index);
            self.applied_record = record;
        }
    }
}

pub trait Invariant {
    /// Returns a short description of the invariant, for failure reports.
    fn name(&self) -> &'static str;

    /// Checks the invariant at every step.
    fn check_step(&mut self, _context: &CheckContext<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Checks the invariant at the end, when the cluster is quiescent.
    fn check_final(&mut self, _context: &CheckContext<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Returns the number of leaders seen, for the summary. 0 if the invariant does not count them.
    fn leaders(&self) -> usize {
        0
    }

    /// Returns the number of stored grants and terms. 0 if the invariant does not count them.
    fn grants(&self) -> usize {
        0
    }

    /// Returns the number of checked leases that were abandoned before a change of leader. 0 if the
    /// invariant does not count them.
    fn abandoned_leases(&self) -> usize {
        0
    }
}

pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(election_safety::ElectionSafety::default()),
        Box::new(log_matching::LogMatching::default()),
        Box::new(replicas_agree::ReplicasAgree::default()),
        Box::new(monotonic_revisions::MonotonicRevisions::default()),
        Box::new(lease_keys_together::LeaseKeysTogether),
        Box::new(no_early_expiry::NoEarlyExpiry),
        Box::new(no_late_acknowledgement::NoLateAcknowledgement),
        Box::new(client_history::ClientHistory::default()),
        Box::new(no_late_end::NoLateEnd::default()),
    ]
}
