//! Decides which members of earlier clusters a recovered cluster stops.
//!
//! `--force-new-cluster` replaces the member's cluster. A restore replaces that of its backup if it
//! takes over a peer URL, unless it is declared a rehearsal, and the one that `--replaces` names. With
//! those it replaces their earlier recoveries, as when one backup is restored twice. A recovered
//! cluster never seeks out the replaced members: it responds to calls.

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

/// Returns whether the members of the recovered cluster `own` must stop, because they have found
/// `timeline` at a peer's address. Only they know what `own` was recovered from.
pub fn supersedes(timeline: &Timeline, own: Option<&Timeline>) -> bool {
    own.is_some_and(|own| {
        let is_ancestor = |cluster: u64| {
            cluster == own.source_cluster || own.replaced.iter().any(|replaced| replaced.cluster == cluster)
        };
        let mut restored_over = timeline.replaced.iter().filter(|replaced| replaced.has_other_members);
        timeline.unix_ms > own.unix_ms && restored_over.any(|replaced| is_ancestor(replaced.cluster))
    })
}
