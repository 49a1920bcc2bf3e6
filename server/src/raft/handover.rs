//! Decides whether a leader that still sends heartbeats should hand over, and to which voter. It
//! does so only if another leader would do better, so load that slows all members causes no
//! election.

use tenure_proto::internal::DiskReport;

use super::disks::Disk;

/// A follower's disk is better if its recent waits are shorter than the leader's by this factor.
const SPEEDUP_MIN: u64 = 4;

/// Another voter that responds to heartbeats.
#[derive(Clone, Copy, Debug)]
pub struct Voter {
    pub id: u64,
    pub matched: u64,
    pub disks: DiskReport,
    /// It cannot connect to the leader.
    pub disconnected: bool,
    pub priority: u32,
}

/// The cluster as its leader sees it.
pub struct Cluster {
    pub election_ms: u64,
    pub quorum: usize,
    /// Index that the store is writing.
    pub storing: u64,
    pub disks: DiskReport,
    pub voters: Vec<Voter>,
}

impl Cluster {
    /// Chooses a successor for a leader whose `disk` is stalled. Returns `None` unless a voter has
    /// a much faster disk and enough members can vote to elect it.
    pub fn successor_for_disk(&self, disk: Disk) -> Option<u64> {
        let wait_ms = disk.wait_ms(&self.disks);
        let is_better = |Voter { disks, .. }: &&Voter| match disk {
            Disk::Log => disks.log_peak_ms <= wait_ms / SPEEDUP_MIN,
            // A follower that has not reached the write yet may take just as long for it.
            Disk::Store => disks.store_peak_ms <= wait_ms / SPEEDUP_MIN && disks.stored >= self.storing,
        };

        // A leader whose log is stalled cannot save its vote for the successor.
        let votes = self.able_to_vote() + usize::from(disk != Disk::Log);
        if votes < self.quorum {
            return None;
        }
        self.best_successor(self.voters.iter().filter(is_better))
    }

    /// Chooses a successor if no quorum can connect to the leader. The other voters must form a
    /// quorum by themselves, because their vote requests may not reach the leader.
    pub fn successor_for_network(&self) -> Option<u64> {
        let connected = 1 + self.voters.iter().filter(|voter| !voter.disconnected).count();
        self.best_successor(self.voters.iter())
            .filter(|_| connected < self.quorum && self.able_to_vote() >= self.quorum)
    }

    /// Counts the other voters that have no log write pending for `wait_ms` or longer.
    pub fn writing_within(&self, wait_ms: u64) -> usize {
        self.voters.iter().filter(|voter| voter.disks.log_wait_ms < wait_ms).count()
    }

    /// Returns the number of other voters whose log is not stalled, so that they can save a vote.
    fn able_to_vote(&self) -> usize {
        self.writing_within(Disk::Log.limit_ms(self.election_ms))
    }

    /// Returns the best voter without a stalled disk: connected ones first, then the longest log,
    /// which is sure to win the election, then the highest priority.
    fn best_successor<'a>(&self, voters: impl Iterator<Item = &'a Voter>) -> Option<u64> {
        voters
            .filter(|voter| Disk::stalled(&voter.disks, self.election_ms).is_none())
            .max_by_key(|voter| (!voter.disconnected, voter.matched, voter.priority))
            .map(|voter| voter.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(disks: DiskReport, followers: DiskReport) -> Cluster {
        let voters =
            [2, 3].map(|id| Voter { id, matched: id, disks: followers, disconnected: false, priority: 0 });
        Cluster { election_ms: 1_000, quorum: 2, storing: 50, disks, voters: voters.into() }
    }

    #[test]
    fn handover_requires_a_caught_up_successor_with_a_faster_store() {
        let leader = DiskReport { store_wait_ms: 5_000, ..DiskReport::default() };
        for (stored, store_peak_ms, successor) in [(49, 0, None), (50, 4_000, None), (50, 100, Some(3))] {
            let follower = DiskReport { stored, store_peak_ms, ..DiskReport::default() };
            assert_eq!(cluster(leader, follower).successor_for_disk(Disk::Store), successor);
        }
    }

    #[test]
    fn handover_prefers_higher_priority_among_equally_long_logs() {
        let mut cluster =
            cluster(DiskReport { log_wait_ms: 9_000, ..DiskReport::default() }, DiskReport::default());
        cluster.voters[0].priority = 1;
        assert_eq!(cluster.successor_for_disk(Disk::Log), Some(3));

        cluster.voters[0].matched = cluster.voters[1].matched;
        assert_eq!(cluster.successor_for_disk(Disk::Log), Some(2));
    }

    #[test]
    fn leader_stays_if_the_others_cannot_elect_a_successor() {
        let mut cluster =
            cluster(DiskReport { log_wait_ms: 9_000, ..DiskReport::default() }, DiskReport::default());
        cluster.voters.pop();
        cluster.voters[0].disconnected = true;

        assert_eq!(cluster.successor_for_disk(Disk::Log), None);
        assert_eq!(cluster.successor_for_network(), None);
    }
}
