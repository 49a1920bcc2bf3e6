//! Decides which members of earlier clusters a recovered cluster stops.
//!
//! `--force-new-cluster` replaces the member's cluster. A restore replaces the one that `--replaces`
//! names, and that of its backup unless it is declared a rehearsal. With those it replaces their
//! earlier recoveries, as when one backup is restored twice. A recovered cluster never seeks out the
//! replaced members: it responds to calls.
//!
//! A restore that takes over no peer URL of the backup may be a copy that nobody has declared. It
//! stops only a caller which lists a member of the backup at the restore's own peer URL, as after a move.

use std::collections::BTreeSet;

use tenure_proto::internal::{ReplacedCluster, Timeline};

use crate::ids::{ClusterId, MemberId};
use crate::urls::Address;

/// Number of replaced clusters that a timeline remembers.
pub(super) const PREDECESSORS_MAX: usize = 16;

/// Joins the records of replaced clusters, the latest first, without repeating a cluster.
pub(super) fn merge(records: impl IntoIterator<Item = ReplacedCluster>) -> Vec<ReplacedCluster> {
    let mut seen = BTreeSet::new();
    records.into_iter().filter(|record| seen.insert(record.cluster)).take(PREDECESSORS_MAX).collect()
}

/// Returns the clusters that a restore at `members` replaces: those that were `declared`, and the
/// `lineage` of its backup, whose members were at `former`.
pub fn replaced_by_restore(
    declared: Vec<ReplacedCluster>,
    lineage: Vec<ReplacedCluster>,
    former: &[Address],
    members: &[Address],
) -> Vec<ReplacedCluster> {
    let is_in_place = former.iter().any(|former| members.iter().any(|member| member.overlaps(former)));
    let weaken = |replaced: ReplacedCluster| {
        if is_in_place {
            replaced
        } else {
            ReplacedCluster { has_other_members: false, is_presumed: true, ..replaced }
        }
    };
    merge(declared.into_iter().chain(lineage.into_iter().map(weaken)))
}

/// Returns the IDs of the clusters that `timeline` replaces, whose clients must follow it.
pub fn replaced_clusters(timeline: &Timeline) -> BTreeSet<u64> {
    let restored_over = timeline.replaced.iter().map(|replaced| replaced.cluster);
    restored_over.chain(timeline.predecessors.iter().copied()).collect()
}

/// Returns whether a member of `cluster` must stop, because its call for `target` has reached
/// `receiver`, a member of `timeline`. `called` is the target's address; only the caller knows it.
///
/// A cluster that calls a member which a forced member's data lacks has carried on since, and may have
/// the better data. It is only reported.
pub fn replaces(
    timeline: &Timeline,
    receiver: MemberId,
    cluster: ClusterId,
    target: MemberId,
    called: Option<&Address>,
) -> bool {
    // An outdated lookup or a reused IP address can lead a call to any host.
    let mut own = timeline.members.iter().map(|node| Address::parse(&node.peer_urls));
    let is_addressed = called.is_some_and(|called| own.any(|own| own.overlaps(called)));
    let mut replaced = timeline
        .replaced
        .iter()
        .filter(|replaced| replaced.cluster == cluster.0 && (is_addressed || !replaced.is_presumed));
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
