//! Runs random commands against a server and the state machine in memory, and compares the outputs
//! line by line. Known differences (`scripts/differences.md`) and commands that the server issues
//! by itself are left out.

use std::path::Path;

use bytes::Bytes;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tenure_proto::etcdserverpb::compare::TargetUnion;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::watch_create_request::FilterType;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use tenure_proto::internal::command::Operation;
use tenure_proto::mvccpb::Event;
use tenure_state::check;

use super::remote::Remote;
use super::{RESPONSE_TIMEOUT, map_parallel, start};
use tenure_harness::commands;
use tenure_harness::script::{InMemory, Peer, show};
use tenure_harness::{Launch, NEW, long, seed};

const SERVERS: u64 = 6;
/// Long enough that no lease expires during the test.
const TTL_S: i64 = 3_600;
/// Generated commands use revisions up to 40. They are shifted so that they refer to the most
/// recent ones.
const REVISIONS: i64 = 36;

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn etcd_matches_state_machine_on_random_commands() {
    compare_with(&NEW.server(), SERVERS);
}

#[test]
#[ignore = "takes too long for the default run"]
fn tenure_matches_state_machine_on_random_commands() {
    compare_with(&Launch::program_under_test(), SERVERS);
}

#[test]
fn tenure_matches_state_machine_on_one_random_sequence() {
    compare_with(&Launch::program_under_test(), 1);
}

fn compare_with(program: &Path, servers: u64) {
    let seed = seed();
    let seeds: Vec<u64> = (0..servers).map(|n| seed.wrapping_add(n)).collect();
    let commands = if long() { 3_000 } else { tenure_harness::size(150, 400) };
    let differences = map_parallel(&seeds, |runtime, seed| {
        let server = start(program);
        let remote = runtime.block_on(Remote::connect(server.endpoint(), RESPONSE_TIMEOUT));
        Comparison::new(remote).first_difference(*seed, commands)
    });

    for (seed, difference) in differences {
        assert!(difference.is_none(), "repeat with TENURE_SEED={seed}: {}", difference.unwrap());
    }
}

struct Comparison {
    core: InMemory,
    server: Remote,
    revision: i64,
    compacted: i64,
}

impl Comparison {
    fn new(server: Remote) -> Comparison {
        Comparison { core: InMemory::new(1_000), server, revision: 1, compacted: 0 }
    }

    fn first_difference(mut self, seed: u64, commands_max: usize) -> Option<String> {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let mut runner = TestRunner::new_with_rng(Config::default(), rng);
        let commands = commands::well_formed();
        let ranges = commands::ranges();

        for (_, create) in live_watches() {
            let difference = self.watch(create);
            if difference.is_some() {
                return difference;
            }
        }

        let mut executed = 0;
        while executed < commands_max {
            let offset = (self.revision - REVISIONS).max(0);
            let command = commands.new_tree(&mut runner).unwrap().current();
            let Some(operation) = command.operation.and_then(|operation| adapt_operation(operation, offset))
            else {
                continue;
            };

            executed += 1;
            let difference = self.execute(&operation);
            if difference.is_some() {
                return difference;
            }

            let mut range = ranges.new_tree(&mut runner).unwrap().current();
            shift_range(&mut range, offset);
            let difference = self.compare("a read", &range, |peer| show::get(&peer.range(range.clone())));
            if difference.is_some() {
                return difference;
            }
        }

        let from = self.compacted + 1;
        let difference = self.compare("history", &from, |peer| history(peer, from));
        difference.or_else(|| self.compare_live_watches())
    }

    fn watch(&mut self, create: WatchCreateRequest) -> Option<String> {
        let stream = format!("{create:?}");
        self.compare("a watch", &create, |peer| {
            peer.send(
                &stream,
                WatchRequest { request_union: Some(RequestUnion::CreateRequest(create.clone())) },
            );
            show::watch(&peer.receive(&stream, 1), 1)
        })
    }

    /// Compares the events received by the watchers that were opened at the start.
    fn compare_live_watches(&mut self) -> Option<String> {
        // A last put and a last deletion give each watcher a last event to wait for.
        let key = Bytes::from_static(b"b");
        let range_end = Bytes::new();
        let put = PutRequest { key: key.clone(), ..Default::default() };
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        let difference =
            self.execute(&Operation::Put(put)).or_else(|| self.execute(&Operation::DeleteRange(delete)));

        let last = self.revision;
        difference.or_else(|| {
            live_watches().into_iter().find_map(|(before_last, create)| {
                let stream = format!("{create:?}");
                self.compare("live", &create, |peer| events_up_to(peer, &stream, last - before_last))
            })
        })
    }

    fn execute(&mut self, operation: &Operation) -> Option<String> {
        let difference = self.compare("a command", operation, |peer| match operation.clone() {
            Operation::Put(put) => show::put(&peer.put(put)),
            Operation::DeleteRange(delete) => show::del(&peer.delete_range(delete)),
            Operation::Txn(txn) => show::txn(&peer.txn(txn)),
            Operation::Compact(compact) => show::compact(&peer.compact(compact)),
            Operation::LeaseGrant(grant) => {
                show::grant(&peer.lease_grant(LeaseGrantRequest { id: grant.id, ttl: grant.ttl }), false)
            }
            Operation::LeaseRevoke(revoke) => {
                show::revoke(&peer.lease_revoke(LeaseRevokeRequest { id: revoke.id }))
            }
            Operation::LeaseExpire(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::Alarm(_)
            | Operation::MemberPublish(_)
            | Operation::CompactInternal(_)
            | Operation::AutoCompact(_)
            | Operation::RevisionAges(_)
            | Operation::RecordEvents(_)
            | Operation::AuthChange(_)
            | Operation::RevisionRaise(_)
            | Operation::LevelRaise(_) => {
                unreachable!("clients cannot send this operation")
            }
        });

        self.revision = self.core.solo.revision().0;
        self.compacted = self.core.solo.machine().compacted().0;
        difference
    }

    fn compare(
        &mut self,
        description: &str,
        request: &dyn std::fmt::Debug,
        call: impl Fn(&mut dyn Peer) -> String,
    ) -> Option<String> {
        let ours = call(&mut self.core);
        let theirs = call(&mut self.server);
        (ours != theirs).then(|| format!("{description}, {request:?}\n- {ours}\n+ {theirs}"))
    }
}

/// Returns the watches to open at the start. The number is the distance from the last revision to
/// the watch's last event.
fn live_watches() -> [(i64, WatchCreateRequest); 3] {
    let everything = || WatchCreateRequest { range_end: Bytes::from_static(&[0]), ..Default::default() };
    let puts = WatchCreateRequest {
        key: Bytes::from_static(b"ab"),
        range_end: Bytes::from_static(b"c"),
        filters: vec![FilterType::Nodelete as i32],
        ..Default::default()
    };
    let deletions = WatchCreateRequest { filters: vec![FilterType::Noput as i32], ..everything() };
    [(0, everything()), (1, puts), (0, deletions)]
}

/// Returns a watch's events up to the revision `last`. They are joined, because the server may
/// choose how many it sends at once, but not which or in what order.
fn events_up_to(peer: &mut dyn Peer, stream: &str, last: i64) -> String {
    let mut events = Vec::new();
    while events.last().and_then(|event: &Event| event.kv.as_ref()).is_none_or(|kv| kv.mod_revision < last) {
        let responses = peer.receive(stream, 1);
        if responses.is_empty() {
            break;
        }
        events.extend(responses.into_iter().flat_map(|response| response.events));
    }
    show::watch(&[WatchResponse { events, ..Default::default() }], 1)
}

/// Returns all events that a new watch from revision `from` receives. `from` must be above the
/// compacted revision, at which etcd 3.5.1 has lost deletions and previous values.
fn history(peer: &mut dyn Peer, from: i64) -> String {
    let create = WatchCreateRequest {
        range_end: Bytes::from_static(&[0]),
        start_revision: from,
        prev_kv: true,
        ..Default::default()
    };
    peer.send("history", WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });

    let responses = peer.receive("history", 2);
    responses.iter().map(|response| show::watch(std::slice::from_ref(response), 1)).collect()
}

/// Shifts the command to the current revisions. Returns `None` if clients cannot send it or if etcd
/// is known to answer differently.
fn adapt_operation(operation: Operation, offset: i64) -> Option<Operation> {
    match operation {
        Operation::Put(_) | Operation::DeleteRange(_) => Some(operation),
        Operation::Txn(mut txn) => {
            shift_txn(&mut txn, offset);
            if has_delete(&txn) {
                clear_ignore_flags(&mut txn);
            }
            // Most generated transactions have duplicate keys and would be refused at once.
            check::txn(&txn, 128).is_ok().then_some(Operation::Txn(txn))
        }
        Operation::Compact(mut compact) => {
            shift_revision(&mut compact.revision, offset);
            (compact.revision > 0).then_some(Operation::Compact(compact))
        }
        Operation::LeaseGrant(mut grant) => {
            grant.ttl = TTL_S;
            (grant.id != 0).then_some(Operation::LeaseGrant(grant))
        }
        Operation::LeaseRevoke(_) => Some(operation),
        Operation::LeaseExpire(_)
        | Operation::LeaseCheckpoint(_)
        | Operation::Alarm(_)
        | Operation::MemberPublish(_)
        | Operation::CompactInternal(_)
        | Operation::AutoCompact(_)
        | Operation::RevisionAges(_)
        | Operation::RecordEvents(_)
        | Operation::AuthChange(_)
        | Operation::RevisionRaise(_)
        | Operation::LevelRaise(_) => None,
    }
}

fn shift_txn(txn: &mut TxnRequest, offset: i64) {
    for compare in &mut txn.compare {
        let operand = &mut compare.target_union;
        if let Some(TargetUnion::CreateRevision(revision) | TargetUnion::ModRevision(revision)) = operand {
            shift_revision(revision, offset);
        }
    }

    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => {
                shift_range(range, offset);
                range.revision = range.revision.max(0);
            }
            Some(Request::RequestTxn(nested)) => shift_txn(nested, offset),
            _ => {}
        }
    }
}

fn has_delete(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(nested)) => has_delete(nested),
        _ => false,
    })
}

/// Clears `ignore_value` and `ignore_lease` in all puts. etcd crashes if a put keeps the value or
/// lease of a key that the same transaction deletes.
fn clear_ignore_flags(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestPut(put)) => (put.ignore_value, put.ignore_lease) = (false, false),
            Some(Request::RequestTxn(nested)) => clear_ignore_flags(nested),
            _ => {}
        }
    }
}

fn shift_range(range: &mut RangeRequest, offset: i64) {
    shift_revision(&mut range.revision, offset);
    shift_revision(&mut range.min_mod_revision, offset);
    shift_revision(&mut range.max_mod_revision, offset);
    shift_revision(&mut range.min_create_revision, offset);
    shift_revision(&mut range.max_create_revision, offset);

    // Tenure refuses unknown numbers here, but etcd 3.5.1 crashes.
    range.sort_order %= 3;
    range.sort_target %= 5;
}

fn shift_revision(revision: &mut i64, offset: i64) {
    if *revision > 0 {
        *revision += offset;
    }
}
