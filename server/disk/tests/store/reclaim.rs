//! Reclaiming space: the files shrink, and no reader, writer or install notices the copy.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::mpsc::TryRecvError;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tempfile::TempDir;
use tenure_disk::store::{ReclaimError, Store};
use tenure_disk::usage;
use tenure_state::Write;

use crate::store::fixture::*;

const RECORDS: i64 = 2_000;

fn put_large(main: i64) -> Write {
    Write::Record { at: record_id(main), bytes: vec![main as u8; 4_000].into() }
}

/// Returns a store whose copy takes several steps.
fn filled_store() -> (Store, TempDir) {
    let (store, dir) = new_store();
    for main in 1..=RECORDS {
        store.write(vec![put_large(main)], applied(1)).unwrap();
    }
    store.drained().wait().unwrap();
    (store, dir)
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(1);
    while !condition() {
        assert!(Instant::now() < deadline, "the condition was not reached");
        thread::yield_now();
    }
}

#[test]
fn files_of_dropped_records_are_deleted_after_their_last_reader() {
    let (store, dir) = filled_store();
    let before = usage::used_bytes(dir.path());
    let snapshot = store.snapshot().unwrap();
    store.write((1..=RECORDS).filter(|main| main % 10 != 0).map(remove).collect(), applied(2)).unwrap();

    start_reclaim(&store, 0).recv().unwrap().unwrap();
    assert!(store.has_replaced_files());
    assert_eq!(snapshot.records().map(Result::unwrap).count(), RECORDS as usize);

    drop(snapshot);
    wait_until(|| !store.has_replaced_files());
    let after = usage::used_bytes(dir.path());
    assert!(after < before / 4, "{before} -> {after}");
    assert_eq!(revisions(&store), (10..=RECORDS).step_by(10).collect::<Vec<_>>());
}

#[test]
fn changes_before_and_behind_the_position_of_the_copy_are_kept() {
    let (store, dir) = filled_store();
    let key = |number: i64| Bytes::from(format!("key {number}"));
    let mut records: Vec<i64> = (1..=RECORDS).collect();
    let mut meta: BTreeMap<_, _> =
        (0..1_000).map(|number| (key(number), Bytes::from(vec![0; 4_000]))).collect();
    let pairs = meta.clone().into_iter().map(|(key, value)| Write::Meta { key, value: Some(value) });
    store.write(pairs.collect(), applied(1)).unwrap();

    // Each round waits for its commit, so many rounds show that commits continue during a copy.
    let mut round = 0;
    for _ in 0..20 {
        let outcome = start_reclaim(&store, 0);
        while outcome.try_recv().map(Result::unwrap) == Err(TryRecvError::Empty) {
            round += 1;
            let dropped = records.remove(round as usize * 761 % records.len());
            records.push(RECORDS + round);
            let changed = key(round * 337 % 1_000);
            let deleted = key(round * 613 % 1_000);
            meta.insert(changed.clone(), record(round));
            meta.remove(&deleted);

            let writes = vec![
                remove(dropped),
                put_large(RECORDS + round),
                Write::Meta { key: changed, value: Some(record(round)) },
                Write::Meta { key: deleted, value: None },
            ];
            store.write(writes, applied(round as u64)).unwrap();
            store.drained().wait().unwrap();
        }
        if round > 50 {
            break;
        }
    }
    assert!(round > 50, "only {round} commits");

    drop(store);
    let store = open(dir.path());
    assert_eq!(store.applied(), Some(applied(round as u64)));
    assert!(revisions(&store) == records);
    assert!(store.meta(b"").unwrap() == Vec::from_iter(meta));
}

#[test]
fn failed_copy_leaves_the_store_usable() {
    let (store, dir) = new_store();
    store.write(vec![put(1)], applied(1)).unwrap();
    let too_large = start_reclaim(&store, 1 << 60).recv().unwrap();
    assert_matches!(too_large, Err(ReclaimError::NoSpace { .. }));

    let obstacle = dir.path().join("state-0001");
    std::fs::write(&obstacle, "").unwrap();
    let blocked = start_reclaim(&store, 0).recv().unwrap();
    assert_matches!(blocked, Err(ReclaimError::Failed(_)));

    std::fs::remove_file(obstacle).unwrap();
    store.write(vec![put(2)], applied(2)).unwrap();
    start_reclaim(&store, 0).recv().unwrap().unwrap();
    assert_eq!(revisions(&store), [1, 2]);
}

#[test]
fn install_takes_precedence_over_a_copy() {
    let (store, dir) = filled_store();
    let running = start_reclaim(&store, 0);
    wait_until(|| dir.path().join("state-0001").exists());

    let mut installer = store.begin_install().unwrap();
    assert_matches!(running.recv().unwrap(), Ok(_) | Err(ReclaimError::Interrupted));
    assert_eq!(start_reclaim(&store, 0).recv().unwrap(), Err(ReclaimError::Interrupted));
    installer.record(record_id(7), record(7)).unwrap();
    installer.finish(applied(9)).unwrap();

    drop(store);
    assert_eq!(revisions(&open(dir.path())), [7]);
}
