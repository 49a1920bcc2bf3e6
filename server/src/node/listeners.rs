//! Passes the effects of applied commands to the parts of the node that follow them.

use std::sync::Arc;

use futures::future::BoxFuture;
use tenure_state::{Effect, Position};

use super::api_conflicts::ApiConflicts;
use super::forwarding::PendingProposals;
use super::leases::SharedLessor;
use super::members::MembershipTracker;
use super::peer_secret::PeerSecret;
use super::{Recorder, Settings, Sweeper, View, Watches};
use crate::peers::Peers;
use crate::raft::{ApplyListener, LeaderTerm, Reply};
use crate::runtime::clock::Clock;

pub(super) struct ApplyListeners {
    pub recorder: Recorder,
    pub watches: Watches,
    pub shared_lessor: Arc<SharedLessor>,
    pub sweeper: Sweeper,
    pub pending: Arc<PendingProposals>,
    pub membership: MembershipTracker,
    pub peer_secret: PeerSecret,
    pub api_conflicts: Arc<ApiConflicts>,
}

impl ApplyListeners {
    pub fn new(
        settings: &Settings,
        view: &Arc<View>,
        clock: &Arc<dyn Clock>,
        peers: &Peers,
        recorder: Recorder,
        sweeper: &Sweeper,
        pending: &Arc<PendingProposals>,
    ) -> Arc<ApplyListeners> {
        let lessor = SharedLessor::new(view.clone(), settings.lessor, clock.clone(), settings.meters.clone());
        let peer_secret = PeerSecret { view: view.clone(), peers: peers.clone() };
        peer_secret.refresh();

        Arc::new(ApplyListeners {
            recorder,
            watches: Watches::new(
                view.clone(),
                settings.recent_change_bytes_max,
                settings.watch_memory_bytes,
            ),
            shared_lessor: Arc::new(lessor),
            sweeper: sweeper.clone(),
            membership: MembershipTracker::new(settings.member, view.clone(), peers.clone()),
            pending: pending.clone(),
            peer_secret,
            api_conflicts: Arc::new(ApiConflicts::new(view.clone(), clock.clone())),
        })
    }
}

impl ApplyListener for ApplyListeners {
    fn on_applied(&self, _at: Position, effects: Vec<Effect>) {
        self.recorder.on_applied(&effects);
        for effect in effects {
            self.shared_lessor.on_effect(&effect);
            self.sweeper.on_effect(&effect);
            if let Effect::Changed(change) = &effect {
                self.shared_lessor.meters.changes.record(change);
                self.api_conflicts.on_change(change);
            }
            if matches!(effect, Effect::MembersChanged { .. }) {
                self.membership.refresh();
            }
            if matches!(effect, Effect::AuthChanged) {
                self.peer_secret.refresh();
            }
            self.watches.on_effect(effect);
        }
    }

    fn wait_for_capacity(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.watches.wait_for_capacity())
    }

    fn on_restored(&self) {
        self.shared_lessor.on_restored();
        self.membership.refresh();
        self.peer_secret.refresh();
        self.sweeper.on_restored();
        self.api_conflicts.on_restored();
        self.recorder.on_restored();
        self.watches.on_restored();
        self.pending.on_restored();
    }

    fn on_new_term(&self, leader_term: LeaderTerm) {
        self.pending.on_new_term(leader_term);
    }

    fn on_reply(&self, number: u64, reply: Reply) {
        self.pending.complete(number, reply);
    }

    fn on_skipped(&self, number: u64) {
        self.pending.on_skipped(number);
    }
}
