//! Decides which members of earlier clusters a recovered cluster stops.
//!
//! `--force-new-cluster` replaces the member's cluster. A restore replaces that of its backup if it
//! takes over a peer URL, unless it is declared a rehearsal, and the one that `--replaces` names. A
//! recovered cluster never seeks out those members: it responds to calls.

use std::collections::BTreeSet;

use tenure_proto::internal::{ReplacedCluster, Timeline};

use crate::ids::{ClusterId, MemberId};

/// Number of replaced clusters that a timeline remembers.
pub(super) const PREDECESSORS_MAX: usize = 16;

/// Joins the records of replaced clusters, the latest first, without repeating a cluster.
pub(super) fn merge(records: impl IntoIterator<Item = ReplacedCluster>) -> Vec<ReplacedCluster> {
    let mut seen = BTreeSet::new();
    records.into_iter().filter(|record| seen.insert(record.cluster)).take(PREDECESSORS_MAX).collect()
}

/// Returns whether a member of `cluster` must stop, because its call for `target` has reached
/// `receiver`, a member of `timeline`.
///
/// A cluster that calls a member which a forced member's data lacks has carried on since, and may have
/// the better data. It is only reported.
pub fn replaces(timeline: &Timeline, receiver: MemberId, cluster: ClusterId, target: MemberId) -> bool {
    let mut replaced = timeline.replaced.iter().filter(|replaced| replaced.cluster == cluster.0);
    // A timeline of version 0.3.0 lists no members. Its forced member has kept its id.
    let is_forced_member = receiver == target && timeline.predecessors.contains(&cluster.0);

    is_forced_member
        || replaced.any(|replaced| replaced.has_other_members || replaced.members.contains(&target.0))
}
