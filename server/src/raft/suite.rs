//! Runs openraft's storage test suite on our log and our state machine.

use std::sync::Arc;
use std::time::Duration;

use openraft::testing::log::{StoreBuilder, Suite};
use tenure_disk::Files;
use tenure_disk::store::{Store, StoreOptions};
use tenure_disk::wal::{Wal, WalOptions};
use tenure_state::{Effect, Machine, Position};

use super::apply::{ApplyListener, StateMachine};
use super::durable::DurabilityRecorder;
use super::log::Log;
use super::log_holds::LogHolds;
use super::own_vote::OwnVote;
use super::sole_voter::SoleVoter;
use super::types::{LeaderTerm, Reply, TypeConfig};
use super::view::View;
use crate::metrics::Meters;

/// A listener that ignores everything.
pub struct NoListener;

impl ApplyListener for NoListener {
    fn on_applied(&self, _at: Position, _effects: Vec<Effect>) {}

    fn on_restored(&self) {}

    fn on_new_term(&self, _term: LeaderTerm) {}

    fn on_reply(&self, _number: u64, _reply: Reply) {}

    fn on_skipped(&self, _number: u64) {}
}

struct Builder;

impl StoreBuilder<TypeConfig, Log, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, Log, StateMachine), openraft::StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options =
            WalOptions { segment_bytes: 1 << 16, first_segment_bytes: 1 << 14, ..WalOptions::default() };
        let wal = Wal::open(Arc::new(Files), &dir.path().join("wal"), options).expect("an empty log opens");
        let store =
            Store::open(&dir.path().join("state"), StoreOptions::default()).expect("an empty store opens");
        let view = Arc::new(View::new(Machine::new(1 << 20), store));

        // The suite applies entries that it never wrote to the log.
        let all_durable = DurabilityRecorder::new(u64::MAX, LeaderTerm::default()).durable();
        let listener = Arc::new(NoListener);
        let holds = LogHolds::default();
        let meters = Meters::unregistered();
        let log = Log::new(wal, SoleVoter::new(1), OwnVote::new(Duration::ZERO));
        let machine = StateMachine::new(log.clone(), view, listener, 1 << 20, holds, all_durable, meters)
            .expect("the state machine loads from an empty store");

        Ok((dir, log, machine))
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn storage_passes_the_openraft_test_suite() {
    Suite::<TypeConfig, Log, StateMachine, Builder, tempfile::TempDir>::test_all(Builder)
        .await
        .expect("the suite passes");
}
