//! A snapshot replaces entries that were cut off before it. These tests check that a member still
//! starts after a crash between the two steps.

use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_disk::store::{Store, StoreOptions};
use tenure_disk::wal::{self, Wal, WalOptions, Workers};
use tenure_disk::{FakeDisk, Loss};
use tenure_proto::internal::VoterSet;
use tenure_state::Write;

use super::*;
use crate::metrics::Meters;
use crate::peers::Peers;
use crate::raft::apply::StateMachine;
use crate::raft::log::Log;
use crate::raft::log_holds::LogHolds;
use crate::raft::own_vote::OwnVote;
use crate::raft::sole_voter::SoleVoter;
use crate::raft::suite::NoListener;
use crate::raft::{Consensus, Options};
use crate::transport::net::Tcp;

const MEMBER: u64 = 1;
const RECORD_BYTES_MAX: usize = 1 << 20;

fn id(term: u64, index: u64) -> wal::LogId {
    wal::LogId { term, node: 2, index }
}

fn open_log(disk: &FakeDisk, workers: Workers) -> Wal {
    let options =
        WalOptions { segment_bytes: 1 << 16, first_segment_bytes: 1 << 14, workers, ..WalOptions::default() };
    Wal::open(Arc::new(disk.clone()), Path::new("/log"), options).unwrap()
}

/// Returns a log whose entries up to 150 are of the first term.
fn follower_log(disk: &FakeDisk, workers: Workers) -> Wal {
    let wal = open_log(disk, workers);
    // The bytes are the encoding of a blank entry.
    let blank = codec::encode_entry(&codec::decode_entry(id(1, 1), vec![0x08, 1].into()).unwrap());
    wal.append((0..=150).map(|index| (id(1, index), blank.clone())).collect(), |outcome| outcome.unwrap());
    wal.save_vote(wal::Vote { term: 2, node: 2, committed: true }, |outcome| outcome.unwrap());
    wal.work();
    wal
}

/// Returns the leader's state as of entry 100 of the second term.
fn leader_snapshot(dir: &Path) -> Snapshot {
    let store = Store::open(dir, StoreOptions::default()).unwrap();
    let position = internal::LogPosition { term: 2, node: 2, index: 100 };
    let applied = internal::Applied {
        position: Some(position),
        membership_position: Some(position),
        membership: Some(internal::Membership {
            configs: vec![VoterSet { ids: vec![MEMBER, 2] }],
            nodes: [MEMBER, 2].map(|id| internal::Node { id, ..Default::default() }).into(),
        }),
        revision: 1,
        ..Default::default()
    };

    let write = Write::Meta { key: Bytes::from_static(b"~"), value: None };
    store.write(vec![write], applied.encode_to_vec().into()).unwrap();
    store.drained().wait().unwrap();
    Snapshot { meta: meta(&applied).unwrap(), snapshot: Data::Local(store.snapshot().unwrap()) }
}

fn view(dir: &Path) -> Arc<View> {
    let store = Store::open(dir, StoreOptions::default()).unwrap();
    let machine = tenure_data::load::machine(&store, RECORD_BYTES_MAX).unwrap();
    Arc::new(View::new(machine, store))
}

fn machine(view: &Arc<View>, log: &Log) -> StateMachine {
    let holds = LogHolds::default();
    let meters = Meters::unregistered();
    let view = view.clone();

    StateMachine::new(log.clone(), view, Arc::new(NoListener), RECORD_BYTES_MAX, holds, log.durable(), meters)
        .unwrap()
}

async fn start(disk: &FakeDisk, state: &Path) -> Consensus {
    let peers = Peers::new(ClusterId(1), MemberId(MEMBER), Arc::new(Tcp::default()), Duration::from_secs(1));
    let options = Options {
        member: MEMBER,
        heartbeat_ms: 100,
        election_ms: 1_000,
        snapshot_entries: 1_000,
        kept_entries: 10,
        kept_bytes: u64::MAX,
        pre_vote: true,
        priority: 0,
        record_bytes_max: RECORD_BYTES_MAX,
        meters: Meters::unregistered(),
    };

    let wal = open_log(disk, Workers::Threads);
    Consensus::start(options, wal, view(state), Arc::new(NoListener), peers).await.unwrap()
}

/// Returns the index of the last log entry, once consensus has reported one.
async fn last_log_index(consensus: &Consensus) -> u64 {
    for _ in 0..1_000 {
        match consensus.progress().last {
            0 => tokio::time::sleep(Duration::from_millis(10)).await,
            last => return last,
        }
    }
    panic!("Raft did not start within 10 s");
}

/// Cuts the power when the truncation before a snapshot is queued but not yet written.
#[tokio::test]
async fn install_waits_for_the_preceding_truncation() {
    let disk = FakeDisk::default();
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let snapshot = leader_snapshot(&dir.path().join("leader"));
    let mut log =
        Log::new(follower_log(&disk, Workers::Manual), SoleVoter::new(MEMBER), OwnVote::new(Duration::ZERO));

    {
        let view = view(&state);
        let mut machine = machine(&view, &log);
        log.truncate_after(Some(codec::from_disk_id(id(1, 50)))).await.unwrap();
        let mut installing = Box::pin(machine.install_snapshot(&snapshot.meta, snapshot.snapshot));
        assert!(installing.as_mut().now_or_never().is_none(), "the truncation is not written yet");
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(installing.as_mut().now_or_never().is_none(), "the truncation is still not written");
        assert_eq!(view.store().applied(), None, "the snapshot must not be installed yet");
    }

    let crashed = disk.fork();
    crashed.cut_power(Loss::Everything);

    let consensus = start(&crashed, &state).await;
    assert_eq!(last_log_index(&consensus).await, 150);
    consensus.stop().await;
    drop(log);
}

/// Earlier versions left such a log, because they did not wait for the truncation.
#[tokio::test]
async fn log_conflicting_with_installed_snapshot_is_truncated() {
    let disk = FakeDisk::default();
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let snapshot = leader_snapshot(&dir.path().join("leader"));
    let log =
        Log::new(follower_log(&disk, Workers::Caller), SoleVoter::new(MEMBER), OwnVote::new(Duration::ZERO));
    machine(&view(&state), &log).install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();

    drop(log);
    disk.cut_power(Loss::Everything);

    let consensus = start(&disk, &state).await;
    assert_eq!((last_log_index(&consensus).await, *consensus.applied().borrow()), (100, 100));
    assert_eq!(consensus.voters(), [MEMBER, 2]);
    consensus.stop().await;
}
