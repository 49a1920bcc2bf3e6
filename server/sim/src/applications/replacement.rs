//! Replaces a member while other faults continue. The operator removes it and adds its address again,
//! and it returns with an empty disk and a new id.

use std::collections::BTreeMap;
use std::ops::Range;

use tenure_data::data_dir::{Identity, Origin};
use tenure_data::ids::MemberId;
use tenure_proto::etcdserverpb;
use tenured::runtime::ids::Rng;
use tokio::sync::oneshot;

use super::context::Context;
use super::process::Host;
use crate::member::{CrashKind, Member};
use crate::network::Network;

pub struct Replacement {
    member: usize,
    stage: Stage,
}

enum Stage {
    /// If `is_lost`, the member's disk fails at that time. Otherwise it runs until it is removed.
    Planned {
        at_ms: u64,
        is_lost: bool,
    },
    Removing {
        old: Identity,
        removed: oneshot::Receiver<()>,
    },
    Adding {
        old: Identity,
        added: oneshot::Receiver<Vec<etcdserverpb::Member>>,
    },
    Done,
}

impl Replacement {
    /// Plans a replacement for half of the clusters that can lose a member.
    pub fn plan(members: usize, period_ms: Range<u64>, rng: &mut Rng) -> Option<Replacement> {
        let at_ms = period_ms.start + rng.below(period_ms.end - period_ms.start);
        let stage = Stage::Planned { at_ms, is_lost: rng.below(2) == 0 };
        let member = rng.below(members as u64) as usize;
        (members >= 3 && rng.below(2) == 0).then_some(Replacement { member, stage })
    }

    pub fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Removing { .. } | Stage::Adding { .. })
    }

    /// Takes the next step if it is due, and returns its description.
    pub fn step(
        &mut self,
        now_ms: u64,
        members: &mut [Member],
        operator: &mut Host,
        rng: &mut Rng,
    ) -> Option<String> {
        let member = &mut members[self.member];
        let peer_urls = vec![format!("http://{}", Network::address(member.index))];

        let (stage, event) = match &mut self.stage {
            Stage::Planned { at_ms, is_lost } if now_ms >= *at_ms => {
                let old = member.identity.clone()?;
                if *is_lost {
                    member.erase(CrashKind::PowerCut { seed: 0 });
                }
                let (done, removed) = oneshot::channel();
                operator.spawn(move |context| remove(context, old.member.0, done));
                (
                    Stage::Removing { old, removed },
                    if *is_lost { "has lost its disk" } else { "is to be removed" },
                )
            }
            Stage::Removing { old, removed } => {
                removed.try_recv().ok()?;
                member.erase(CrashKind::Killed);
                let (done, added) = oneshot::channel();
                operator.spawn(move |context| add(context, peer_urls, done));
                (Stage::Adding { old: old.clone(), added }, "was removed")
            }
            Stage::Adding { old, added } => {
                let listed = added.try_recv().ok()?;
                let id = MemberId(listed.iter().find(|listed| listed.peer_urls == peer_urls)?.id);
                let first_members: BTreeMap<_, _> =
                    listed.into_iter().map(|one| (one.id, one.peer_urls)).collect();
                member.identity =
                    Some(Identity { member: id, origin: Origin::Joined, first_members, ..old.clone() });
                member.start(now_ms, Rng::seeded(rng.next_u64()));
                (Stage::Done, "was added again")
            }
            Stage::Planned { .. } | Stage::Done => return None,
        };

        self.stage = stage;
        Some(format!("member {} {event}", member.index + 1))
    }
}

async fn remove(context: Context, id: u64, done: oneshot::Sender<()>) {
    let members = context.client.members();
    while !members.list().await.is_ok_and(|listed| listed.iter().all(|member| member.id != id)) {
        // The cluster refuses this while too few members are connected.
        let _ = members.remove(id).await;
        context.pause(200).await;
    }
    let _ = done.send(());
}

/// Adds a member, and sends the list of members that includes it.
async fn add(context: Context, peer_urls: Vec<String>, done: oneshot::Sender<Vec<etcdserverpb::Member>>) {
    let members = context.client.members();
    loop {
        let is_learner = false;
        let _ = members.add(peer_urls.clone(), is_learner).await;
        if let Ok(listed) = members.list().await
            && listed.iter().any(|member| member.peer_urls == peer_urls)
        {
            return drop(done.send(listed));
        }
        context.pause(200).await;
    }
}
