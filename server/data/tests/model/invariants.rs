//! The invariants of a recovery:
//!
//! 1. Members that serve under one cluster id share one history. Every recovery draws a new id.
//! 2. At most one cluster serves.
//! 3. No recovery starts beside a reachable quorum.
//! 4. A quorum stops only for a forced successor that could not reach it.
//! 5. The revision and the auth revision exceed all lost ones.
//! 6. A client's token and login never reappear under the id that it has pinned. This follows from 1
//!    and 5; the client libraries test that they notice another id.
//!
//! Only the limits in docs/operations/recovery.md are excused, each by a function below.

use crate::world::{Directory, Host, Hosts, Model, Phase, State, members};

/// Revisions and auth revisions that a cluster may have used before it was lost.
const LOST_REVISIONS: i64 = 1_000_000;
const LOST_AUTH_REVISIONS: u64 = 1_000;

/// Limit: an empty member that is told that it is alone queries no one, and founds a cluster.
fn is_empty_and_alone(model: &Model, index: usize, host: &Host) -> bool {
    host.directory == Directory::Empty && model.configured(index, host) == 1 << index
}

/// Limit: two clusters can serve if a member of each could not query the other, because it was cut
/// off or off. A member that keeps its data never queries.
fn missed_each_other(state: &State, first: Hosts, second: Hosts) -> bool {
    let missed = |from: usize, to: usize| state.hosts[from].missed & (1 << to) != 0;
    members(first).any(|a| members(second).any(|b| missed(a, b) && missed(b, a)))
}

/// Checks invariant 2, and with it 4: a forced member stops only a cluster that serves beside it.
pub fn check_state(model: &Model, state: &State) -> Result<(), String> {
    let serving = model.serving_clusters(state);
    for (position, &(first, first_hosts)) in serving.iter().enumerate() {
        for &(second, second_hosts) in &serving[position + 1..] {
            let mut hosts = members(first_hosts | second_hosts);
            let is_excused = hosts.any(|index| is_empty_and_alone(model, index, &state.hosts[index]))
                || missed_each_other(state, first_hosts, second_hosts);
            if !is_excused {
                let is_forced = model.clusters[first].is_forced || model.clusters[second].is_forced;
                let invariants = if is_forced { "invariants 2 and 4" } else { "invariant 2" };
                return Err(format!("{invariants}: hosts {first_hosts:b} and {second_hosts:b} both serve"));
            }
        }
    }
    Ok(())
}

/// Checks invariant 3 for the host `index`, which has decided to enter `cluster`.
pub fn check_decision(model: &Model, state: &State, index: usize, cluster: usize) -> Result<(), String> {
    if is_empty_and_alone(model, index, &state.hosts[index]) {
        return Ok(());
    }

    let is_reachable = |hosts: Hosts| members(hosts).all(|other| state.can_reach(index, other));
    let id = |cluster: usize| model.clusters[cluster].timeline.cluster;
    let serving = model.serving_clusters(state);
    match serving.iter().find(|(other, hosts)| id(*other) != id(cluster) && is_reachable(*hosts)) {
        Some((_, hosts)) => Err(format!("invariant 3: host {index} starts beside the quorum {hosts:b}")),
        None => Ok(()),
    }
}

/// Checks invariants 1 and 5 for a host that enters `cluster`.
pub fn check_entry(model: &Model, host: &Host, cluster: usize) -> Result<(), String> {
    let entered = &model.clusters[cluster];
    if entered.origin == Directory::Empty || entered.round == 0 && host.directory == Directory::Empty {
        return Ok(());
    }
    if host.directory != Directory::Empty && host.directory != entered.origin {
        return Err(format!("invariant 1: two histories, {:?} and {:?}", host.directory, entered.origin));
    }

    for lost in model.clusters.iter().filter(|lost| lost.round < entered.round) {
        if lost.timeline.cluster == entered.timeline.cluster {
            return Err(format!("invariant 1: the id {:x} is used again", lost.timeline.cluster));
        }
        if entered.timeline.revision <= lost.timeline.revision + LOST_REVISIONS {
            return Err(format!("invariant 5: the revision {} was used before", entered.timeline.revision));
        }
        if entered.timeline.auth_revision <= lost.timeline.auth_revision + LOST_AUTH_REVISIONS {
            return Err(format!(
                "invariant 5: the auth revision {} was used before",
                entered.timeline.auth_revision
            ));
        }
    }
    Ok(())
}

/// Checks that the documented procedure has ended in one cluster, with the backup's data and with
/// every host that took part.
pub fn check_recovered(model: &Model, state: &State) -> Result<(), String> {
    let took_part = |index: &usize| *index + 1 < model.count || state.hosts[*index].missed != Hosts::MAX;
    let expected: Hosts = (0..model.count).filter(took_part).map(|index| 1 << index).sum();
    let is_restored = |cluster: usize| {
        model.clusters[cluster].round == 2 && model.clusters[cluster].origin == Directory::Backup(0)
    };

    match model.serving_clusters(state)[..] {
        [(cluster, hosts)] if is_restored(cluster) && hosts == expected => {}
        ref serving => return Err(format!("the documented procedure ends with the clusters {serving:?}")),
    }
    if (0..model.count).any(|index| state.hosts[index].phase != Phase::Running) {
        return Err("the documented procedure ends with a member that does not run".to_owned());
    }
    Ok(())
}
