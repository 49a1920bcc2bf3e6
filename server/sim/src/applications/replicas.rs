//! A database whose replicas commit on a majority of the listed ones, and rely on the election's quorum alone. A former
//! primary keeps writing, and the others keep following it, until their final readings.

use std::collections::{BTreeMap, BTreeSet};

use tenure_client::Candidate;

use super::context::Context;
use super::elections::Election;
use super::instances::instance_id;

/// The epoch in which each entry was written.
type Log = Vec<i64>;

#[derive(Default)]
pub struct Replicas {
    /// By host.
    replicas: BTreeMap<usize, Replica>,
    /// By epoch.
    primaries: BTreeMap<i64, Primary>,
    /// The list of which a majority has acknowledged the latest commit.
    pub confirmed_list: BTreeSet<usize>,
    /// The ended epochs of the vacancies for which the operator has accepted a loss.
    pub accepted_losses: BTreeSet<i64>,
}

#[derive(Default)]
struct Replica {
    log: Log,
    /// It follows no term up to this one.
    ended_epoch: i64,
}

struct Primary {
    host: usize,
    log: Log,
    /// The listed hosts, as it has last read them in its term.
    list: BTreeSet<usize>,
    /// The hosts that have stored the log up to each length.
    copies: BTreeMap<usize, BTreeSet<usize>>,
    /// Length of the acknowledged part.
    committed: usize,
}

impl Replicas {
    /// Checks that each primary has what earlier ones have acknowledged, even after its election.
    pub fn check(&self) -> Result<(), String> {
        let mut committed: &[i64] = &[];
        for (epoch, Primary { host, log, committed: length, .. }) in &self.primaries {
            if self.accepted_losses.contains(&(epoch - 1)) {
                committed =
                    &committed[..committed.iter().zip(log).take_while(|(one, other)| one == other).count()];
            }
            if !log.starts_with(committed) {
                return Err(format!(
                    "host {host} leads epoch {epoch} with {log:?}, which lacks {committed:?}"
                ));
            }
            committed = &log[..committed.len().max(*length)];
        }
        Ok(())
    }

    /// Lets a primary write an entry, or a standby copy the log of the latest primary. After the faults,
    /// all learn of the latest term.
    fn step(&mut self, host: usize, is_calm: bool) {
        let replica = self.replicas.entry(host).or_default();
        let own_epoch = replica.log.last().copied().filter(|epoch| *epoch > replica.ended_epoch && !is_calm);
        let Some(epoch) = own_epoch.or_else(|| self.primaries.keys().last().copied()) else { return };
        let Some(primary) = self.primaries.get_mut(&epoch).filter(|_| epoch > replica.ended_epoch) else {
            return;
        };

        if primary.host == host {
            primary.log.push(epoch);
        }
        replica.log.clone_from(&primary.log);

        let copies = primary.copies.entry(primary.log.len()).or_default();
        copies.extend([primary.host, host]);
        if 2 * copies.intersection(&primary.list).count() > primary.list.len() {
            primary.committed = primary.log.len();
            self.confirmed_list.clone_from(&primary.list);
        }
    }

    /// Stops following the terms up to `ended_epoch`, and returns the position. A later epoch outranks
    /// any length.
    fn rank(&mut self, host: usize, ended_epoch: i64) -> i64 {
        let replica = self.replicas.entry(host).or_default();
        replica.ended_epoch = replica.ended_epoch.max(ended_epoch);
        replica.log.last().map_or(0, |epoch| (epoch << 32) + replica.log.len() as i64)
    }
}

/// Makes the candidate report the position of the replica on `host`.
pub fn with_ranks(
    candidate: Candidate,
    context: &Context,
    election: &'static Election,
    host: usize,
) -> Candidate {
    let context = context.clone();
    let read = move |ended_epoch: i64| {
        let context = context.clone();
        async move {
            context.pause(150).await;
            let rank = context.record().replicas.entry(election.name).or_default().rank(host, ended_epoch);
            context.pause(150).await;
            Ok::<_, !>(Some(rank))
        }
    };
    candidate.final_rank_with(read.clone()).rank_with(move || read(0))
}

/// Makes the replica on `host` the primary of `epoch`, which starts with an entry of its own.
pub fn promote(context: &Context, election: &Election, host: usize, epoch: i64) {
    let mut record = context.record();
    let replicas = record.replicas.entry(election.name).or_default();
    let replica = replicas.replicas.entry(host).or_default();
    if epoch <= replica.ended_epoch || replica.log.last() > Some(&epoch) {
        return;
    }

    replica.log.push(epoch);
    let log = replica.log.clone();
    let primary = Primary { host, log, list: BTreeSet::new(), copies: BTreeMap::new(), committed: 0 };
    replicas.primaries.insert(epoch, primary);
}

/// Tells the primary of `epoch` the election's list, late and for as long as the caller waits.
pub async fn follow_list(context: &Context, election: &Election, epoch: i64) {
    loop {
        if let Ok(state) = context.client.election(election.name).leader().await {
            let ids = state.policy.and_then(|policy| policy.replicas).unwrap_or_default().ids;
            let mut record = context.record();
            if let Some(primary) = record.replicas.entry(election.name).or_default().primaries.get_mut(&epoch)
            {
                primary.list =
                    election.candidates.clone().filter(|host| ids.contains(&instance_id(*host))).collect();
            }
        }
        context.pause(if context.is_calm() { 100 } else { 2_000 }).await;
        if context.is_calm() && !context.record().is_relisting {
            return;
        }
    }
}

/// Writes or copies at random times, so that the replicas lag by different amounts.
pub async fn replicate(context: Context, election: &Election) {
    while !context.is_calm() || context.record().is_relisting {
        context.pause(if context.one_in(4) && !context.is_calm() { 2_000 } else { 200 }).await;
        let is_calm = context.is_calm();
        context.record().replicas.entry(election.name).or_default().step(context.index, is_calm);
    }
}
