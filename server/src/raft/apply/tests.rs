//! Tests a crash between the steps of a large entry.

use std::path::Path;

use futures::FutureExt;
use openraft::EntryPayload;
use openraft::storage::EntryResponder;
use tenure_data::entry::{Proposal, ProposalTrailer};
use tenure_disk::store::{Store, StoreOptions};
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, LevelRaise, LogPosition};
use tenure_state::{ProposalId, level};

use super::*;
use crate::raft::durable::DurabilityRecorder;
use crate::raft::suite::NoListener;
use crate::raft::types::Entry;

const KEYS: u64 = 3_000;
const CACHE_BYTES: usize = 1 << 20;

fn open(dir: &Path) -> StateMachine {
    let store = Store::open(dir, StoreOptions::default()).unwrap();
    let machine = tenure_data::load::machine(&store, CACHE_BYTES).unwrap();

    StateMachine::new(
        crate::raft::log::tests::log(0),
        Arc::new(View::new(machine, store)),
        Arc::new(NoListener),
        CACHE_BYTES,
        LogHolds::default(),
        DurabilityRecorder::new(u64::MAX, LeaderTerm::default()).durable(),
        Meters::unregistered(),
    )
    .unwrap()
}

/// Returns the entry at `index` that holds a follower's proposal `number`.
fn forwarded(index: u64, number: u64, operation: Operation) -> EntryResponder<TypeConfig> {
    let mut proposal = Proposal::encode(Command { operation: Some(operation), ..Command::default() }, 0);
    ProposalTrailer::append_id(ProposalId { member: 2, run: 7, number, floor: 1 }, &mut proposal);

    let log_id = codec::decode_log_id(&LogPosition { term: 1, node: 1, index });
    (Entry { log_id, payload: EntryPayload::Normal(Proposal(proposal.into())) }, None)
}

fn put(index: u64) -> EntryResponder<TypeConfig> {
    let request = PutRequest { key: format!("a{index}").into(), ..PutRequest::default() };
    forwarded(index, index, Operation::Put(request))
}

/// Returns a copy of the one proposal that deletes all keys.
fn delete_all(index: u64) -> EntryResponder<TypeConfig> {
    let request = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    forwarded(index, KEYS + 2, Operation::DeleteRange(request))
}

fn live_keys(state: &StateMachine) -> u64 {
    state.view.machine().index().live_keys() as u64
}

#[tokio::test]
async fn large_forwarded_entry_is_applied_once_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut state = open(dir.path());
    let raise = Operation::LevelRaise(LevelRaise { level: level::LATEST, members: Vec::new() });
    state.apply_entries(vec![forwarded(1, 1, raise)]).await.unwrap();
    state.apply_entries((2..=KEYS).map(put).collect()).await.unwrap();

    // The put's batch reaches the store, and the deletion stops after its first step.
    state.budget = entries::YIELD_BUDGET;
    assert!(state.apply_entries(vec![put(KEYS + 1), delete_all(KEYS + 2)]).now_or_never().is_none());
    state.view.store().drained().await.unwrap();
    drop(state);

    let mut state = open(dir.path());
    assert_eq!(live_keys(&state), KEYS);
    state.apply_entries(vec![delete_all(KEYS + 2)]).await.unwrap();
    assert_eq!(live_keys(&state), 0);

    state.apply_entries(vec![put(KEYS + 3), delete_all(KEYS + 4)]).await.unwrap();
    assert_eq!(live_keys(&state), 1, "the second copy is skipped");
}
