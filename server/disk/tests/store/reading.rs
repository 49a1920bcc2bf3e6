//! Ordered reads. They merge pending and committed records, omit dropped ones, return chunks
//! without gaps, and see a fixed state in a snapshot.

use std::ops::ControlFlow;

use tenure_state::{RecordId, Records, Write};

use crate::store::fixture::*;

/// Some records are committed, others pending, and some of both are dropped. A scan returns the
/// same records as single reads.
#[test]
fn scan_merges_pending_and_committed_records() {
    let gate = Gate::new();
    let (store, _dir) = new_store_with(gate.observer());
    store.write((1..=10).map(put).collect(), applied(1)).unwrap();
    store.drained().wait().unwrap();
    let held = gate.hold(&store, put(11));
    store.write(vec![remove(1), remove(5), put(12)], applied(3)).unwrap();
    store.write(vec![remove(12), remove(10), put(13)], applied(4)).unwrap();

    let expected = [2, 3, 4, 6, 7, 8, 9, 11, 13];
    assert_eq!(revisions(&store), expected);
    for main in 1..=14 {
        let record = store.record(record_id(main)).unwrap();
        assert_eq!(record, expected.contains(&main).then(|| crate::store::fixture::record(main)), "{main}");
    }

    let mut visited = Vec::new();
    let mut visit = |id: RecordId, bytes: bytes::Bytes| {
        assert_eq!(bytes, record(id.main));
        visited.push(id.main);
        if id.main == 7 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    store.scan(record_id(3), record_id(9), &mut visit).unwrap();
    assert_eq!(visited, [3, 4, 6, 7]);
    assert_eq!(store.scanner(record_id(9), record_id(3)).unwrap().count(), 0, "an inverted range is empty");

    drop(held);
    store.drained().wait().unwrap();
    assert_eq!(revisions(&store), expected);
}

/// Successive chunks of any size make up the whole scan.
#[test]
fn scan_chunks_have_no_gaps() {
    let gate = Gate::new();
    let (store, _dir) = new_store_with(gate.observer());
    store.write((1..=20).map(put).collect(), applied(1)).unwrap();
    store.drained().wait().unwrap();
    let held = gate.hold(&store, remove(7));
    store.write((21..=30).map(put).collect(), applied(3)).unwrap();

    for (items_max, bytes_max) in
        [(1, 1), (0, 0), (3, usize::MAX), (usize::MAX, 25), (29, usize::MAX), (500, usize::MAX)]
    {
        let mut seen = Vec::new();
        let mut from = Some(FIRST);
        while let Some(start) = from {
            let chunk = store.scan_chunk(start, END, items_max, bytes_max).unwrap();
            assert!(chunk.records.len() <= items_max.max(1));
            seen.extend(chunk.records.iter().map(|(id, _)| id.main));
            from = chunk.next;
        }
        assert_eq!(seen, revisions(&store), "{items_max} {bytes_max}");
    }

    let mut scan = store.scanner(FIRST, END).unwrap();
    assert_eq!(scan.chunk(4, usize::MAX).unwrap().next, Some(record_id(5)));
    assert_eq!(
        scan.chunk(2, usize::MAX).unwrap().records[0].0,
        record_id(5),
        "the same scan goes on where it stopped"
    );
    drop(held);
}

/// Ids with the same main revision but another sub-revision or a tombstone are distinct and
/// adjacent.
#[test]
fn records_of_one_revision_stay_in_order() {
    let (store, _dir) = new_store();
    let ids = [(5, 0, false), (5, 1, true), (5, 2, false), (6, 0, true)];
    let ids = ids.map(|(main, sub, tombstone)| RecordId { main, sub, tombstone });
    let writes = ids.iter().rev().map(|at| Write::Record { at: *at, bytes: record(at.main) }).collect();
    store.write(writes, applied(1)).unwrap();

    for _ in ["pending", "committed"] {
        let seen = store.scanner(FIRST, END).unwrap().map(|item| item.unwrap().0).collect::<Vec<_>>();
        assert_eq!(seen, ids);
        assert_eq!(store.record(RecordId { tombstone: true, ..ids[0] }).unwrap(), None);
        store.drained().wait().unwrap();
    }
}

#[test]
fn record_that_was_read_is_gone_once_it_is_dropped() {
    let (store, _dir) = new_store();
    store.write(vec![put(1), put(2)], applied(1)).unwrap();
    store.drained().wait().unwrap();
    assert_eq!(store.record(record_id(1)).unwrap(), Some(record(1)));

    store.write(vec![remove(1)], applied(2)).unwrap();
    assert_eq!(store.record(record_id(1)).unwrap(), None);
    store.drained().wait().unwrap();
    assert_eq!(store.record(record_id(1)).unwrap(), None);
    assert_eq!(store.record(record_id(2)).unwrap(), Some(record(2)));
}

/// A snapshot shows the state at its creation, in other threads too, while records are written and
/// dropped and tables change. A scan shows the state at its start.
#[test]
fn snapshots_and_scans_ignore_later_writes() {
    let (store, _dir) = new_store();
    store.write((1..=1000).map(put).chain([set("key", Some("old"))]).collect(), applied(1)).unwrap();
    store.drained().wait().unwrap();
    let snapshot = store.snapshot().unwrap();
    let scan = store.scanner(FIRST, END).unwrap();
    let ahead = snapshot.records_ahead().unwrap();
    let abandoned = snapshot.records_ahead().unwrap();

    let reader = std::thread::spawn({
        let snapshot = snapshot.clone();
        move || snapshot.records().map(|item| item.unwrap().0.main).collect::<Vec<_>>()
    });
    for main in 1..=1000 {
        let more = Write::Record { at: record_id(main + 1000), bytes: vec![b'x'; 2000].into() };
        store.write(vec![remove(main), more, set("key", Some("new"))], applied(main as u64 + 1)).unwrap();
    }
    store.drained().wait().unwrap();
    drop(abandoned);

    let everything = (1..=1000).collect::<Vec<_>>();
    assert_eq!(
        ahead.map(|item| item.unwrap()).collect::<Vec<_>>(),
        everything.iter().map(|main| (record_id(*main), record(*main))).collect::<Vec<_>>()
    );
    assert_eq!(reader.join().unwrap(), everything);
    assert_eq!(snapshot.records().map(|item| item.unwrap().0.main).collect::<Vec<_>>(), everything);
    assert_eq!(scan.map(|item| item.unwrap().0.main).collect::<Vec<_>>(), everything);
    assert_eq!(snapshot.records_between(record_id(10), record_id(12)).count(), 2);
    assert_eq!(snapshot.meta().map(|item| item.unwrap()).collect::<Vec<_>>(), [("key".into(), "old".into())]);
    assert_eq!(snapshot.applied(), Some(&applied(1)));
    assert_eq!(revisions(&store), (1001..=2000).collect::<Vec<_>>());
}
