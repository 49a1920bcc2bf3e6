//! The invariants, one per file. Some are checked at every step, others at the end of a run. They
//! see only the state and the journal, not the faults.

mod acknowledged_kept;
mod applied_once;
mod election_safety;
mod headers_never_go_back;
mod lease_keys_together;
mod linearizable;
mod log_matching;
mod no_early_expiry;
mod no_late_acknowledgement;
mod no_late_end;
mod replicas_agree;
mod watch_complete;

use prost::Message;
use tenure_disk::wal::Wal;

use crate::journal::Journal;
use crate::member::{Desk, Member};
use crate::truth::Truth;
use crate::watching::Watching;

/// Everything that the invariants can see.
pub struct Scene<'a> {
    pub now_ms: u64,
    /// One entry per member. `None` while its node is not running.
    pub sights: &'a [Option<Sight>],
    pub truth: &'a Truth,
    pub journal: &'a Journal,
    pub watchers: &'a [Watching],
}

impl Scene<'_> {
    pub fn living(&self) -> impl Iterator<Item = &Sight> {
        self.sights.iter().flatten()
    }
}

/// Access to a member's state during one of its runs.
pub struct Sight {
    pub member: usize,
    pub life: u64,
    pub desk: Desk,
    pub wal: Wal,
    pub serving: bool,
    pub paused: bool,
}

impl Sight {
    pub fn refresh(probe: &mut Option<Sight>, member: &Member) {
        if probe.as_ref().is_some_and(|probe| member.life.is_none() || probe.life != member.lives) {
            *probe = None;
        }

        match probe {
            Some(probe) => {
                probe.serving = member.serving();
                probe.paused = member.paused();
            }
            None => {
                let (Some(handles), Some(wal)) = (member.desk(), member.wal()) else { return };
                *probe = Some(Sight {
                    member: member.index,
                    life: member.lives,
                    desk: handles,
                    wal,
                    serving: false,
                    paused: false,
                });
            }
        }
    }

    /// Returns the index of the last log entry that its state includes.
    pub fn applied(&self) -> u64 {
        let bytes = self.desk.view.store().applied().unwrap_or_default();
        let applied = tenure_proto::internal::Applied::decode(bytes).unwrap_or_default();
        applied.position.map_or(0, |position| position.index)
    }
}

pub trait Invariant {
    /// Returns the invariant in a few words.
    fn law(&self) -> &'static str;

    /// Checks the invariant at every step.
    fn look(&mut self, _context: &Scene<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Checks the invariant at the end, when the cluster is quiescent.
    fn conclude(&mut self, _context: &Scene<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Returns the number of leaders seen, for the summary. 0 if the invariant does not count them.
    fn leaders(&self) -> usize {
        0
    }

    /// Returns the number of checked leases that were abandoned before a change of leader. 0 if the
    /// invariant does not count them.
    fn judged(&self) -> usize {
        0
    }
}

pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(election_safety::ElectionSafety::default()),
        Box::new(log_matching::LogMatching::default()),
        Box::new(replicas_agree::ReplicasAgree::default()),
        Box::new(applied_once::AppliedOnce::default()),
        Box::new(acknowledged_kept::AcknowledgedKept),
        Box::new(headers_never_go_back::HeadersNeverGoBack::default()),
        Box::new(linearizable::Linearizable),
        Box::new(watch_complete::WatchComplete),
        Box::new(lease_keys_together::LeaseKeysTogether::default()),
        Box::new(no_early_expiry::NoEarlyExpiry),
        Box::new(no_late_acknowledgement::NoLateAcknowledgement),
        Box::new(no_late_end::NoLateEnd::default()),
    ]
}
