//! An operator who changes the replicas and the quorum of an election as docs/guides/elect-a-primary.md says,
//! and accepts losses as `tenure doctor` advises.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_proto::tenure::v1::election_leader_response::Pause;
use tenure_proto::tenure::v1::election_policy::Replicas;
use tenure_proto::tenure::v1::{ElectionPolicy, ElectionPolicyRequest, TransferRequest};

use super::context::Context;
use super::elections::{ELECTIONS, Election};
use super::instances::instance_id;

static ELECTION: &Election = &ELECTIONS[3];
/// Time after the faults in which every delayed request has arrived.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// Adds or removes one replica at a time, and lists all again after the faults.
pub async fn change_lists(context: Context) {
    let all: Vec<usize> = ELECTION.candidates.clone().collect();
    let mut list: BTreeSet<usize> = all.iter().copied().collect();

    while !context.is_calm() {
        context.pause(200).await;
        let host = all[context.below(all.len() as u64) as usize];
        if !is_confirmed(&context, &list) || (list.len() == 2 && list.contains(&host)) {
            continue;
        }

        if !list.remove(&host) {
            list.insert(host);
        }
        if !set_list(&context, &list, usize::from(context.one_in(4))).await {
            // A late copy of the request must not undo a further change.
            while !context.is_calm() {
                context.pause(200).await;
            }
            tokio::time::sleep(DELAY_MAX).await;
        }
    }

    loop {
        while !set_list(&context, &list, 0).await {
            context.pause(200).await;
        }
        let Some(host) = all.iter().find(|host| !list.contains(host)) else { break };
        while !is_confirmed(&context, &list) {
            context.pause(50).await;
        }
        list.insert(*host);
    }
    context.record().is_relisting = false;
}

fn is_confirmed(context: &Context, list: &BTreeSet<usize>) -> bool {
    context.record().replicas.entry(ELECTION.name).or_default().confirmed_list == *list
}

/// Sets the list, with a quorum that exceeds its majority by up to `surplus`. Returns whether that succeeded.
async fn set_list(context: &Context, list: &BTreeSet<usize>, surplus: usize) -> bool {
    let policy = ElectionPolicy {
        replicas: Some(Replicas { ids: list.iter().copied().map(instance_id).collect() }),
        quorum: Some((list.len() / 2 + 1 + surplus).min(list.len()) as i64),
        // The term may have ended since its commit on the current list.
        confirmed: true,
        ..ElectionPolicy::default()
    };
    let request = ElectionPolicyRequest { name: ELECTION.name.into(), set: Some(policy) };
    context.client.admin().election_policy(request).await.is_ok()
}

/// Ends some vacancies without the quorum, in favour of the best candidate that has reported.
pub async fn accept_losses(context: Context) {
    while !context.is_calm() {
        context.pause(6_000).await;
        let Ok(state) = context.client.election(ELECTION.name).leader().await else { continue };
        let target = state.candidates.iter().find(|one| !one.report_missing);
        let Some(target) = target.filter(|_| state.pause() == Pause::Quorum) else { continue };

        let epoch = state.term.as_ref().map_or(0, |term| term.epoch);
        context.record().replicas.entry(ELECTION.name).or_default().accepted_losses.insert(epoch);
        let request = TransferRequest {
            name: ELECTION.name.into(),
            transfer_id: format!("loss-{epoch}"),
            to_candidate_id: target.id.clone(),
            epoch: Some(epoch),
            accept_loss: true,
            ..TransferRequest::default()
        };
        context.expect("accepting a loss", context.client.admin().transfer(request).next().await);
    }
}
