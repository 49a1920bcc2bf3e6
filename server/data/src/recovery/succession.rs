//! Decides which members of earlier clusters a recovered cluster stops.
//!
//! That needs the operator's consent, by `--replaces` or `--force-new-cluster`, because a rehearsal
//! looks like a recovery. A recovered cluster never seeks out those members: it responds to calls.

use tenure_proto::internal::{ReplacedCluster, Timeline};

use crate::ids::{ClusterId, MemberId};

/// Number of replaced clusters that a timeline remembers.
pub(super) const PREDECESSORS_MAX: usize = 16;

/// Returns the record of a recovery that replaces `cluster`, which had itself replaced `earlier`.
pub fn replaced_clusters(
    cluster: ClusterId,
    members: impl Iterator<Item = u64>,
    earlier: &[ReplacedCluster],
) -> Vec<ReplacedCluster> {
    let latest = ReplacedCluster { cluster: cluster.0, members: members.collect() };
    std::iter::once(latest).chain(earlier.iter().cloned()).take(PREDECESSORS_MAX).collect()
}

/// Returns whether a member of `cluster` must stop, because its call for `target` has reached
/// `receiver`, a member of `timeline`.
///
/// A cluster that calls a member which the recovered data lacks has carried on since, and may have
/// the better data. It is only reported.
pub fn replaces(timeline: &Timeline, receiver: MemberId, cluster: ClusterId, target: MemberId) -> bool {
    let mut replaced = timeline.replaced.iter().filter(|replaced| replaced.cluster == cluster.0);
    // A timeline of version 0.3.0 lists no members. Its forced member has kept its id.
    let is_forced_member = receiver == target && timeline.predecessors.contains(&cluster.0);

    is_forced_member || replaced.any(|replaced| replaced.members.contains(&target.0))
}
