//! The ability of this member to serve its clients, as `monitor.rs` determines it.

use std::fmt;

use super::disks::Disk;
use super::types::LeaderTerm;

/// The health of this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The reason why clients should use another member.
    pub impairment: Option<Impairment>,
    /// A disk that has been stalled for so long that it is not merely slow.
    pub hung_disk: Option<Disk>,
    /// This member has lacked a committed entry for several seconds.
    pub is_lagging: bool,
    /// The leader is silent. On the leader: no quorum responds.
    pub(super) silent: bool,
    /// The cluster continues without this member, although its leader is not silent.
    pub(super) left_behind: bool,
    /// The latest leader, while the log is stalled or lacks its vote. openraft reports a leader only
    /// after it has saved that.
    pub(super) unsaved_leader: Option<LeaderTerm>,
}

/// Reason why a member cannot serve its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    DiskStalled(Disk),
    NoLeader,
    LeaderUnreachable,
    QuorumStalled,
    SnapshotFailed,
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Impairment::DiskStalled(disk) => write!(f, "the disk of the {} is stalled", disk.name()),
            Impairment::NoLeader => f.write_str("the cluster has no leader, or did not respond in time"),
            Impairment::LeaderUnreachable => f.write_str("this member cannot connect to the leader"),
            Impairment::SnapshotFailed => {
                f.write_str("this member cannot store the snapshot that it needs to catch up")
            }
            Impairment::QuorumStalled => {
                f.write_str("cannot commit writes because too many followers have stalled disks")
            }
        }
    }
}
