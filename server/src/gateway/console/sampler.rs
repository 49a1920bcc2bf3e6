//! Records this member's activity for the console's charts and times. Nothing here needs a quorum.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

use super::activity::Activity;
use crate::metrics::Grpc;
use crate::node::{DatabaseSize, Node};
use crate::raft::{Consensus, View};
use crate::runtime::clock::Clock;

/// Precision of the times of revisions.
const TICK: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL_MS: u64 = 5_000;
/// A longer gap between two ticks means that the process was paused.
const TICK_GAP_MAX_MS: u64 = 3_000;
/// Time in which a member that was cut off or paused may still apply old revisions.
const CATCH_UP_MS: u64 = 2_000;

pub struct Sampler {
    pub(super) view: Arc<View>,
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    grpc: Arc<Grpc>,
    activity: Mutex<Activity>,
}

impl Sampler {
    pub fn new(node: &Node, grpc: Arc<Grpc>) -> Sampler {
        Sampler {
            view: node.view.clone(),
            consensus: node.consensus.clone(),
            clock: node.clock.clone(),
            grpc,
            activity: Mutex::default(),
        }
    }

    /// Records this member's activity until `stop` completes.
    pub async fn record_until(self: Arc<Self>, stop: impl Future<Output = ()>) {
        tokio::select! {
            () = stop => {}
            () = self.record_leaders() => {}
            () = self.record_revisions() => {}
            () = self.record_samples() => {}
        }
    }

    async fn record_leaders(&self) {
        let mut leadership = self.consensus.leadership();
        loop {
            self.activity.lock().record_leader(self.clock.unix_ms(), self.leader());
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Records the time of each tick's revision, or 0 (unknown) while this member may be behind.
    async fn record_revisions(&self) {
        let mut previous_ms = self.clock.now_ms();
        let mut caught_up_at_ms = 0;
        loop {
            // A member that catches up applies revisions long after they were written.
            let now_ms = self.clock.now_ms();
            if self.leader().is_none() || now_ms - previous_ms > TICK_GAP_MAX_MS {
                caught_up_at_ms = now_ms + CATCH_UP_MS;
            }
            previous_ms = now_ms;

            let unix_ms = if now_ms >= caught_up_at_ms { self.clock.unix_ms() } else { 0 };
            let revision = self.view.machine().revision().0;
            self.activity.lock().record_revision(unix_ms, revision);
            tokio::time::sleep(TICK).await;
        }
    }

    /// Samples the requests and the size of the data every [`SAMPLE_INTERVAL_MS`]. Never returns.
    async fn record_samples(&self) {
        loop {
            let started_ms = self.clock.now_ms();
            tokio::time::sleep(Duration::from_millis(SAMPLE_INTERVAL_MS)).await;

            let calls = self.grpc.take_prompt_calls();
            let interval_ms = self.clock.now_ms() - started_ms;
            let data_bytes = DatabaseSize::of(&self.view.machine()).total;
            self.activity.lock().record_sample(self.clock.unix_ms(), interval_ms, &calls, data_bytes);
        }
    }

    /// Returns the leader, unless this member has lost it.
    fn leader(&self) -> Option<u64> {
        let leadership = *self.consensus.leadership().borrow();
        leadership.leader.filter(|_| !leadership.lost)
    }

    /// Builds the body of `/ui/activity`.
    pub(super) fn activity(&self) -> Value {
        self.activity.lock().to_json()
    }

    /// Returns the time of each revision in Unix milliseconds, or 0 if it is unknown.
    pub(super) fn times(&self, revisions: &[i64]) -> Vec<u64> {
        let activity = self.activity.lock();
        revisions.iter().map(|revision| activity.time_of(*revision)).collect()
    }
}
