//! No bytes in the log and no request may make a replica panic or stop. Each command is applied or
//! refused, and what is then stored loads as the same state.

use proptest::prelude::*;
use prost::Message;
use tenure_harness::commands;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{RequestOp, TxnRequest, WatchCreateRequest, WatchRequest};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenure_state::solo::{Settings, Solo};
use tenure_state::{Effort, Scan, check, level, txn};

use super::steps;

/// Applies a command and everything that follows from it. The test fails by a panic.
fn apply_and_reload(solo: &mut Solo, command: &Command) {
    // Only a leader of a later version proposes an unknown level, and this version must then stop.
    if matches!(&command.operation, Some(Operation::LevelRaise(raise)) if raise.level > level::LATEST) {
        return;
    }

    solo.apply(command);
    solo.advance(1_000);

    let stored = solo.memory().load(usize::MAX).unwrap();
    let mut swept = stored.clone();
    swept.sweep(None, usize::MAX);
    assert_eq!(stored.revision(), solo.revision());
    assert_eq!(stored.leases(), solo.machine().leases());
    assert_eq!(stored.alarms(), solo.machine().alarms());
    assert_eq!(swept.index().live_keys(), solo.machine().index().live_keys());
    assert_eq!(swept.index().live_bytes(), solo.machine().index().live_bytes());
}

/// Checks a transaction as the API does before proposing it, and compares reads in steps with reads
/// at once.
fn check_reads(solo: &Solo, command: &Command) {
    let Some(Operation::Txn(request)) = &command.operation else { return };
    let _ = check::txn(request, 128);
    if txn::is_read_only(request) {
        let at_once = txn::read(solo.machine(), request, solo.memory()).unwrap();
        let in_steps = steps::read_txn(request, solo.machine(), solo.memory());
        assert_eq!(at_once, in_steps);
    }

    for op in request.success.iter().chain(&request.failure) {
        let Some(Request::RequestRange(range)) = &op.request else { continue };
        let _ = check::range(range);
        let at_once = solo.machine().range(range, solo.memory()).unwrap();
        let Ok(scan) = Scan::new(range, solo.machine()) else {
            assert!(at_once.is_err());
            continue;
        };
        assert_eq!(at_once.unwrap(), steps::read(scan, solo.machine(), solo.memory(), Effort(1)).0);
    }
}

fn watch_everything(solo: &mut Solo) -> tenure_state::StreamId {
    let stream = solo.open_stream();
    let create = WatchCreateRequest {
        range_end: vec![0].into(),
        start_revision: 1,
        prev_kv: true,
        ..Default::default()
    };
    solo.watch(stream, &WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    stream
}

fn server(record_bytes_max: usize) -> Solo {
    Solo::new(Settings { record_bytes_max, ..Settings::default() })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(32, 256)))]

    #[test]
    fn malformed_commands_do_not_panic(commands in prop::collection::vec(commands::hostile(), 1..40), budget in 0..400usize) {
        let mut solo = server(budget);
        let stream = watch_everything(&mut solo);
        for command in &commands {
            check_reads(&solo, command);
            apply_and_reload(&mut solo, command);
            solo.pull(stream);
        }

        let swept = solo.sweep(None, usize::MAX);
        prop_assert!(swept.is_none());
    }

    #[test]
    fn random_bytes_do_not_panic(entries in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 1..20)) {
        let mut solo = server(0);
        for bytes in &entries {
            if let Ok(command) = Command::decode(&bytes[..]) {
                apply_and_reload(&mut solo, &command);
            }
        }
    }

    /// Commands with a changed byte can be decoded more often than random bytes.
    #[test]
    fn corrupted_commands_do_not_panic(
        commands in prop::collection::vec((commands::hostile(), any::<prop::sample::Index>(), any::<u8>()), 1..40),
    ) {
        let mut solo = server(100);
        for (command, offset, byte) in &commands {
            let mut bytes = command.encode_to_vec();
            if !bytes.is_empty() {
                let offset = offset.index(bytes.len());
                bytes[offset] = *byte;
            }
            if let Ok(command) = Command::decode(&bytes[..]) {
                apply_and_reload(&mut solo, &command);
            }
        }
    }
}

/// Every transaction that passes the check must be decodable as part of a log entry.
#[test]
fn deepest_accepted_txn_can_be_decoded() {
    let mut txn = TxnRequest::default();
    while check::txn(&txn, 128).is_ok() {
        let command = Command { operation: Some(Operation::Txn(txn.clone())), ..Default::default() };
        Command::decode(&command.encode_to_vec()[..]).unwrap();
        apply_and_reload(&mut server(0), &command);

        txn = TxnRequest {
            success: vec![RequestOp { request: Some(Request::RequestTxn(txn)) }],
            ..TxnRequest::default()
        };
    }
}

/// A request with 100,000 puts and as many deletions is checked quickly. Comparing each pair would
/// take minutes.
#[test]
fn wide_txn_is_checked_in_subquadratic_time() {
    let key = |n: u32| bytes::Bytes::from(n.to_be_bytes().to_vec());
    let leaves = |txns: u32, operation: &dyn Fn(u32) -> Request| {
        let nested = (0..txns).map(|txn| {
            let operations = (0..100).map(|n| RequestOp { request: Some(operation(txn * 100 + n)) });
            let nested = TxnRequest { success: operations.collect(), ..Default::default() };
            RequestOp { request: Some(Request::RequestTxn(nested)) }
        });
        let txn = TxnRequest { success: nested.collect(), ..Default::default() };
        RequestOp { request: Some(Request::RequestTxn(txn)) }
    };

    let delete = |n: u32| {
        Request::RequestDeleteRange(tenure_proto::etcdserverpb::DeleteRangeRequest {
            key: key(2 * n),
            range_end: key(2 * n + 1),
            prev_kv: false,
        })
    };
    let put = |n: u32| {
        Request::RequestPut(tenure_proto::etcdserverpb::PutRequest {
            key: key(2 * n + 1),
            ..Default::default()
        })
    };

    // This transaction exceeds the limit on operations, which is therefore disabled here.
    let txn = TxnRequest { success: vec![leaves(1_000, &delete), leaves(1_000, &put)], ..Default::default() };
    assert_eq!(check::txn(&txn, usize::MAX), Ok(()));
}
