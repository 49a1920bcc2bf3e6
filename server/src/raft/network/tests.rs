//! Messages from peers: valid ones pass unchanged, and invalid ones are refused. A snapshot
//! replaces the whole state or nothing.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use prost::Message;
use tenure_data::entry::Proposal;
use tenure_data::ids::{ClusterId, MemberId};
use tenure_disk::Files;
use tenure_disk::store::{Store, StoreOptions};
use tenure_disk::wal::{self, Wal, WalOptions};
use tenure_grpc::internal::replication_client::ReplicationClient;
use tenure_proto::internal::{
    AppendRequest, Applied, EntryRun, LogPosition, RaftVote, SnapshotPiece, SnapshotRecords,
    append_response::Outcome, snapshot_piece::Piece,
};
use tenure_proto::mvccpb::KeyValue;
use tenure_state::{Machine, RecordId, Revision, Write};

use super::chunks::{Assembled, SnapshotAssembler, SnapshotSplitter};
use super::message;
use crate::peers::Peers;
use crate::raft::snapshot::{self, Data, StateLoader};
use crate::raft::suite::NoListener;
use crate::raft::types::TypeConfig;
use crate::raft::{Consensus, Options, View};
use crate::runtime::offload::Large;
use crate::transport::net::Tcp;

const VOTE: RaftVote = RaftVote { term: 7, node: 3, committed: true };

/// Returns a payload that passes for a command until it is applied.
fn payload(number: u8) -> Bytes {
    Bytes::copy_from_slice(&[0x12, 1, number])
}

fn request() -> AppendRequest {
    AppendRequest {
        vote: Some(VOTE),
        previous: Some(LogPosition { term: 5, node: 1, index: 10 }),
        runs: vec![
            EntryRun { term: 5, node: 1, first: 11, payloads: vec![payload(11), payload(12)] },
            EntryRun { term: 7, node: 3, first: 13, payloads: vec![payload(13)] },
        ],
        committed: Some(LogPosition { term: 5, node: 1, index: 12 }),
        silent: false,
        round_trip_us: None,
    }
}

#[test]
fn entries_round_trip_without_copying() {
    let sent = request();
    let decoded: AppendEntriesRequest<TypeConfig> = message::decode_append_request(sent.clone()).unwrap();

    let indexes: Vec<_> =
        decoded.entries.iter().map(|entry| (entry.log_id.leader_id.term, entry.log_id.index)).collect();
    assert_eq!(indexes, [(5, 11), (5, 12), (7, 13)]);
    let EntryPayload::Normal(Proposal(first)) = &decoded.entries[0].payload else {
        panic!("expected a command")
    };
    assert_eq!(first.as_ptr(), sent.runs[0].payloads[0].as_ptr());
    assert_eq!(message::encode_append_request(decoded), sent);
}

#[test]
fn append_request_needs_no_response_only_without_entries() {
    let decode = |request| message::decode_append_request(request).unwrap();
    assert!(!message::encode_next_append_request(decode(request())).silent);
    assert!(
        message::encode_next_append_request(decode(AppendRequest { runs: Vec::new(), ..request() })).silent
    );
}

#[test]
fn invalid_append_request_is_rejected() {
    type Corruption = fn(&mut AppendRequest);
    let cases: [(&str, Corruption); 9] = [
        ("no vote", |message| message.vote = None),
        ("uncommitted vote", |message| message.vote = Some(RaftVote { committed: false, ..VOTE })),
        ("a gap", |message| message.runs[0].first = 12),
        ("a gap between runs", |message| message.runs[1].first = 14),
        ("an earlier leader after a later one", |message| message.runs[1].term = 4),
        ("entries from a leader newer", |message| message.runs[1].term = 8),
        ("commit of a later leader", |message| {
            message.committed = Some(LogPosition { term: 8, node: 3, index: 12 })
        }),
        ("index overflow", |message| {
            message.previous = Some(LogPosition { term: 5, node: 1, index: u64::MAX })
        }),
        ("invalid payload", |message| message.runs[0].payloads[0] = Bytes::from_static(b"\xff\xff")),
    ];

    for (case, corrupt) in cases {
        let mut request = request();
        corrupt(&mut request);
        assert!(message::decode_append_request(request).is_err(), "{case}");
    }
}

fn store(dir: &tempfile::TempDir, name: &str) -> Store {
    Store::open(&dir.path().join(name), StoreOptions::default()).unwrap()
}

fn applied(index: u64, revision: i64) -> Applied {
    let position = Some(LogPosition { term: 5, node: 1, index });
    Applied { position, membership_position: position, revision, ..Applied::default() }
}

/// Returns a store that holds keys of the revisions 2 to `last`.
async fn populated_store(dir: &tempfile::TempDir, last: i64) -> Store {
    let store = store(dir, "source");
    let record = |main| {
        let key = Bytes::from(format!("key {main}"));
        let value = Bytes::from(vec![0; 1000]);
        let record = KeyValue { key, value, create_revision: main, mod_revision: main, version: 1, lease: 0 };
        let at = RecordId::first_of(Revision(main));
        Write::Record { at, bytes: record.encode_to_vec().into() }
    };

    let applied = applied(500, last).encode_to_vec().into();
    store.write((2..=last).map(record).collect(), applied).unwrap();
    store.drained().await.unwrap();
    store
}

fn split(source: &Store) -> (Applied, Vec<SnapshotPiece>) {
    let mut splitter = SnapshotSplitter::new(&source.snapshot().unwrap(), VOTE).unwrap();
    let Some(SnapshotPiece { piece: Some(Piece::Head(head)) }) = splitter.next_chunk().unwrap() else {
        panic!("the first chunk must be the header")
    };
    (head.applied.unwrap(), std::iter::from_fn(|| splitter.next_chunk().unwrap()).collect())
}

/// Installs the snapshot in `chunks`. Returns false if they end before it is complete.
fn assemble_and_install(view: &View, applied: Applied, chunks: Vec<SnapshotPiece>) -> std::io::Result<bool> {
    let mut assembler = SnapshotAssembler::new(StateLoader::begin(view, applied, 1 << 20)?);
    for chunk in chunks {
        match assembler.add(chunk)? {
            Assembled::Incomplete(incomplete) => assembler = incomplete,
            Assembled::Complete(received) => {
                snapshot::install(view, Data::Received(Large::new(received)), 1 << 20)?;
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[tokio::test]
async fn snapshot_is_installed_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let (head, sent) = split(&populated_store(&dir, 2_000).await);
    assert!(sent.len() > 4, "expected more than 4 chunks, got {}", sent.len());
    let target = View::new(Machine::new(1 << 20), store(&dir, "target"));
    let untouched = |view: &View| view.machine().revision() < Revision(2) && view.store().applied().is_none();

    type Corruption = fn(&mut Vec<SnapshotPiece>);
    let cases: [(&str, Corruption); 5] = [
        ("truncated stream", |chunks| drop(chunks.pop())),
        ("missing chunk", |chunks| drop(chunks.remove(1))),
        ("duplicate chunk", |chunks| chunks.insert(1, chunks[0].clone())),
        ("unknown chunk type", |chunks| chunks[1].piece = None),
        ("modified record", |chunks| {
            let Some(Piece::Records(SnapshotRecords { records })) = &mut chunks[0].piece else { panic!() };
            let changed =
                KeyValue { value: "other".into(), ..KeyValue::decode(records[3].bytes.clone()).unwrap() };
            records[3].bytes = changed.encode_to_vec().into();
        }),
    ];

    for (case, corrupt) in cases {
        let mut chunks = sent.clone();
        corrupt(&mut chunks);
        assert!(
            !assemble_and_install(&target, head.clone(), chunks).is_ok_and(|is_complete| is_complete),
            "{case}"
        );
        assert!(untouched(&target), "{case}");
    }

    assert!(assemble_and_install(&target, head, sent).unwrap());
    assert_eq!(target.machine().revision(), Revision(2_000));
    assert_eq!(target.store().snapshot().unwrap().records().count(), 1_999);
}

/// The state and the log are separate files. After a crash between their updates, the member must
/// not report missing files.
#[tokio::test]
async fn start_recovers_from_crash_between_install_and_purge() {
    for installed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(Arc::new(Files), &dir.path().join("wal"), WalOptions::default()).unwrap();
        let store = store(&dir, "state");
        let applied = Applied { installed, ..applied(500, 9) };
        store.write(Vec::new(), applied.encode_to_vec().into()).unwrap();
        let view = Arc::new(View::new(Machine::new(1 << 20), store));

        let started = Consensus::start(options(), wal.clone(), view, Arc::new(NoListener), peers(2)).await;

        assert_eq!(started.is_ok(), installed);
        if let Ok(consensus) = started {
            assert_eq!(wal.state().last_purged, Some(wal::LogId { term: 5, node: 1, index: 500 }));
            consensus.stop().await;
        }
    }
}

#[tokio::test]
async fn silent_request_gets_a_response_only_if_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(Arc::new(Files), &dir.path().join("wal"), WalOptions::default()).unwrap();
    let view = Arc::new(View::new(Machine::new(1 << 20), store(&dir, "state")));
    let follower = Consensus::start(options(), wal, view, Arc::new(NoListener), peers(2)).await.unwrap();

    let request = |(term, silent)| {
        let vote = Some(RaftVote { term, ..VOTE });
        AppendRequest { vote, silent, ..AppendRequest::default() }
    };
    let requests = [(7, false), (7, true), (7, false), (6, true)].map(request);
    let sent = peers(VOTE.node).request_to(2, futures::stream::iter(requests));
    let responses = ReplicationClient::new(follower.replication()).append(sent).await.unwrap().into_inner();

    let outcomes: Vec<_> = responses.map(|response| response.unwrap().outcome.unwrap()).collect().await;
    assert_matches!(
        outcomes[..],
        [Outcome::Nothing(_), Outcome::Nothing(_), Outcome::Later(_)],
        "{outcomes:?}"
    );
    follower.stop().await;
}

fn peers(local_id: u64) -> Peers {
    Peers::new(ClusterId(1), MemberId(local_id), Arc::new(Tcp::default()), std::time::Duration::from_secs(1))
}

fn options() -> Options {
    Options {
        member: 2,
        heartbeat_ms: 100,
        election_ms: 1_000,
        snapshot_entries: 1_000,
        kept_entries: 100,
        kept_bytes: u64::MAX,
        pre_vote: true,
        priority: 0,
        record_bytes_max: 1 << 20,
        meters: crate::metrics::Meters::unregistered(),
    }
}
