//! Damaged stores. They are refused with a cause and a remedy, or fail permanently once the damage
//! is found, but never panic.

use std::assert_matches;
use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tempfile::TempDir;
use tenure_disk::store::{OpenError, Store, StoreEvent, StoreOptions};
use tenure_state::{Records, Write};

use crate::store::fixture::*;

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Writes the contents of a closed store to tables, by a commit that finds the memtables full.
fn flush_tables(dir: &Path) {
    let store = Store::open(dir, StoreOptions { memtable_bytes: 1, ..options() }).unwrap();
    store.write(Vec::new(), store.applied().unwrap()).unwrap();
    store.sync().unwrap();
}

/// Creates a closed store whose records 1..=`last` are in tables.
fn written_as_tables(last: i64) -> TempDir {
    let (store, dir) = new_store();
    let long = |main| Write::Record { at: record_id(main), bytes: vec![main as u8; 1000].into() };
    store.write((1..=last).map(long).collect(), applied(1)).unwrap();
    drop(store);

    flush_tables(dir.path());
    dir
}

fn open_error(dir: &Path) -> OpenError {
    let error = Store::open(dir, options()).unwrap_err();
    let text = error.to_string();
    assert!(text.contains(dir.to_str().unwrap()) && text.lines().count() == 1, "{text}");
    error
}

/// Asserts that the store is refused for damage to `file`, also at a second attempt.
fn assert_damaged(dir: &Path, file: &Path) {
    for _ in 0..2 {
        let error = open_error(dir);
        assert_matches!(error, OpenError::Rebuildable { .. });
        assert!(error.to_string().contains(file.to_str().unwrap()), "{}: {error}", file.display());
    }
}

/// Removes the record of the last sync, as a power cut can.
fn forget_sync(dir: &Path) {
    fs::remove_file(journal_of(dir).with_file_name("synced")).unwrap();
}

fn journal_of(dir: &Path) -> PathBuf {
    files_below(dir).into_iter().find(|path| path.extension().is_some_and(|end| end == "jnl")).unwrap()
}

/// Overwrites a record in the journal with zeros, as if its page had been lost. The journal
/// continues after it.
fn lose_record(dir: &Path, main: i64) -> PathBuf {
    let journal = journal_of(dir);
    let mut bytes = fs::read(&journal).unwrap();
    let record = record(main);
    let offset = bytes.windows(record.len()).position(|window| window == record).unwrap();
    bytes[offset..offset + record.len()].fill(0);
    fs::write(&journal, bytes).unwrap();
    journal
}

/// A page of the journal reached the disk as zeros although later pages are there, as can happen in
/// a power cut. Unless that page had been synced, the store opens with all whole batches before it
/// and reports the repair.
#[test]
fn torn_journal_is_truncated_to_last_complete_batch() {
    let (store, dir) = new_store();
    for main in 1..=99 {
        store.write(vec![put(main)], applied(main as u64)).unwrap();
        store.drained().wait().unwrap();
    }
    drop(store);
    let journal = lose_record(dir.path(), 70);
    assert_damaged(dir.path(), &journal);
    forget_sync(dir.path());

    let events = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&events);
    let observer = Arc::new(move |event| recorded.lock().unwrap().push(event));
    let store = Store::open(dir.path(), StoreOptions { observer, ..options() }).unwrap();

    let kept = fs::metadata(&journal).unwrap().len();
    assert_eq!(*events.lock().unwrap(), [StoreEvent::Repaired { file: journal, kept }]);
    assert_eq!(store.applied(), Some(applied(69)));
    assert_eq!(revisions(&store), (1..=69).collect::<Vec<_>>());

    store.write(vec![put(70)], applied(70)).unwrap();
    drop(store);
    assert_eq!(revisions(&open(dir.path())), (1..=70).collect::<Vec<_>>());
}

/// The lost page is in a part that had been synced, as later tables prove. No power cut causes
/// that, and opening the store would silently lose records. The store reports that it can be
/// rebuilt, and after it has been set aside a new one opens.
#[test]
fn damage_in_synced_journal_requires_a_rebuild() {
    let parent = TempDir::new().unwrap();
    let dir = parent.path().join("store");
    let store = open(&dir);
    for main in 11..=99 {
        store.write(vec![put(main)], applied(main as u64)).unwrap();
        store.drained().wait().unwrap();
    }
    drop(store);
    flush_tables(&dir);
    forget_sync(&dir);
    assert_damaged(&dir, &lose_record(&dir, 50));

    let aside = Store::set_aside(&dir).unwrap();
    assert_eq!(aside, parent.path().join("store.aside"));
    let store = open(&dir);
    assert_eq!(store.applied(), None);
    assert_matches!(Store::set_aside(&dir).unwrap_err(), OpenError::Locked { .. }, "not while it is open");

    drop(store);
    Store::set_aside(&dir).unwrap();
    assert_matches!(
        Store::open(&aside, options()).map(|store| store.applied()),
        Ok(None),
        "only the newest is kept"
    );
}

/// The end of the journal is missing. The store opens with a prefix, and `applied` tells which.
#[test]
fn truncated_journal_recovers_a_prefix_of_the_writes() {
    let (store, dir) = new_store();
    for main in 1..=100 {
        store.write(vec![put(main)], applied(main as u64)).unwrap();
        store.drained().wait().unwrap();
    }
    drop(store);

    let journal = journal_of(dir.path());
    let bytes = fs::read(&journal).unwrap();
    let offset = bytes.windows(9).position(|window| window == b"record 70").unwrap();
    fs::write(&journal, &bytes[..offset + 4]).unwrap();
    forget_sync(dir.path());

    let store = open(dir.path());
    assert_eq!(store.applied(), Some(applied(69)));
    assert_eq!(revisions(&store), (1..=69).collect::<Vec<_>>());
}

#[test]
fn open_store_is_locked() {
    let (_store, dir) = new_store();
    assert_matches!(open_error(dir.path()), OpenError::Locked { .. });
}

/// If CURRENT is missing or invalid, the store does not guess and removes nothing.
#[test]
fn missing_or_invalid_current_file_is_rejected() {
    let (store, dir) = new_store();
    store.write(vec![put(1)], applied(1)).unwrap();
    drop(store);

    let current = dir.path().join("CURRENT");
    for invalid in [&b""[..], b"state-0000", b"state-7\n", b"../state-0000\n", b"\xff\xfe\n", b"state-0007\n"]
    {
        fs::write(&current, invalid).unwrap();
        assert_matches!(open_error(dir.path()), OpenError::Rebuildable { .. }, "{invalid:?}");
    }

    fs::remove_file(&current).unwrap();
    assert_matches!(open_error(dir.path()), OpenError::Rebuildable { .. });

    fs::write(&current, b"state-0000\n").unwrap();
    assert_eq!(revisions(&open(dir.path())), [1]);
}

/// After a crash during the creation of the first database there is no CURRENT, and the remains are
/// known to be empty.
#[test]
fn unfinished_first_database_is_recreated() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("state-0000.unfinished"), b"").unwrap();
    fs::create_dir_all(dir.path().join("state-0000")).unwrap();
    fs::write(dir.path().join("state-0000/0.jnl"), b"half").unwrap();

    let store = open(dir.path());
    store.write(vec![put(1)], applied(1)).unwrap();
    drop(store);

    assert!(!dir.path().join("state-0000.unfinished").exists());
    assert_eq!(revisions(&open(dir.path())), [1]);
}

#[test]
fn missing_or_changed_database_file_requires_a_rebuild() {
    let dir = written_as_tables(1);
    let database = dir.path().join("state-0000");
    let mut files = vec![database.join("version")];
    for keyspace in ["keyspaces/0", "keyspaces/1", "keyspaces/2"].map(|name| database.join(name)) {
        let list = format!("v{}", fs::read(keyspace.join("current")).unwrap()[0]);
        let tables = files_below(&keyspace.join("tables"));
        files.extend([keyspace.join("current"), keyspace.join(list), tables.into_iter().max().unwrap()]);
    }

    for file in &files {
        let original = fs::read(file).unwrap();
        fs::remove_file(file).unwrap();
        assert_damaged(dir.path(), file);

        let mut changed = original.clone();
        changed[original.len() / 2] ^= 1;
        fs::write(file, changed).unwrap();
        assert_damaged(dir.path(), file);
        fs::write(file, original).unwrap();
    }
    assert_eq!(revisions(&open(dir.path())), [1]);
}

/// A copy that has lost its journal is refused even without the record of the last sync.
#[test]
fn copy_without_its_journal_requires_a_rebuild() {
    let dir = written_as_tables(10);
    start_reclaim(&open(dir.path()), 0).recv().unwrap().unwrap();
    let journal = journal_of(dir.path());
    forget_sync(dir.path());

    fs::write(&journal, "").unwrap();
    assert_damaged(dir.path(), &journal);
    fs::remove_file(&journal).unwrap();
    assert_damaged(dir.path(), &journal.with_file_name("*.jnl"));
}

#[test]
#[ignore = "takes too long for the default run"]
fn full_journal_is_deleted_after_the_next_write_and_verified_until_then() {
    let (store, dir) = new_store();
    let full = journal_of(dir.path());
    let link = dir.path().join("link");
    fs::hard_link(&full, &link).unwrap();

    // fjall compresses larger records, and starts a journal after 64 MB.
    let write = |main: i64| Write::Record { at: record_id(main), bytes: vec![1; 4_000].into() };
    let mut last = 0;
    while !full.with_file_name("1.jnl").exists() {
        store.write((last + 1..=last + 20).map(write).collect(), applied(1)).unwrap();
        store.sync().unwrap();
        last += 20;
    }
    store.write(vec![set("key", Some("value"))], applied(2)).unwrap();
    drop(store);
    assert!(!full.exists());

    // As after a crash just before its deletion.
    fs::rename(link, &full).unwrap();
    let file = fs::File::options().write(true).open(&full).unwrap();
    file.write_all_at(b"damage", 1 << 20).unwrap();
    assert_damaged(dir.path(), &full);

    fs::remove_file(&full).unwrap();
    assert_eq!(revisions(&open(dir.path())).len() as i64, last);
}

/// A block is damaged while the store is open. The read that finds it fails, and from then on every call fails
/// with the same error.
#[test]
fn corrupt_block_fails_the_store() {
    let last = 4000;
    let dir = written_as_tables(last);
    let events = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&events);
    let observer = Arc::new(move |event| recorded.lock().unwrap().push(event));
    let store = Store::open(dir.path(), StoreOptions { observer, ..options() }).unwrap();

    for table in files_below(&dir.path().join("state-0000/keyspaces/1/tables")) {
        let file = fs::File::options().write(true).open(table).unwrap();
        file.write_all_at(&[b'!'; 5000], file.metadata().unwrap().len() / 2).unwrap();
    }

    let mut ahead = store.snapshot().unwrap().records_ahead().unwrap();
    let mut scan = store.scanner(FIRST, END).unwrap();
    let fatal = ahead.find_map(Result::err).unwrap();
    assert!(ahead.next().is_none(), "a read-ahead ends after its error");
    assert_eq!(scan.find_map(Result::err).as_ref(), Some(&fatal));
    assert!(fatal.0.contains("state-0000/keyspaces/1/tables/") && fatal.0.lines().count() == 1, "{fatal}");
    assert!(scan.next().is_none(), "a scan ends after its error");

    assert_eq!(store.health(), Err(fatal.clone()));
    assert_eq!(store.write(vec![put(last + 1)], applied(9999)), Err(fatal.clone()));
    assert_eq!(store.record(record_id(1)), Err(fatal.clone()));
    assert_eq!(store.meta(b"").unwrap_err(), fatal);
    assert_eq!(block_on(store.capacity()), Err(fatal.clone()));
    assert_eq!(block_on(store.drained()), Err(fatal.clone()));
    assert_eq!(store.drained().wait(), Err(fatal.clone()));
    assert_eq!(store.sync(), Err(fatal.clone()));
    assert_eq!(store.snapshot().map(drop), Err(fatal.clone()));
    let broken = events.lock().unwrap().iter().filter(|event| matches!(event, StoreEvent::Broken(_))).count();
    assert_eq!(broken, 1);
}

/// Tables can no longer be written, as on a full disk. A writer gets an error and does not wait
/// forever.
#[test]
fn table_write_failure_fails_the_store() {
    let (store, dir) = new_store();
    fs::remove_dir_all(dir.path().join("state-0000/keyspaces/1/tables")).unwrap();

    let fatal = (1..=10_000).find_map(|main| {
        let write = Write::Record { at: record_id(main), bytes: vec![b'x'; 10_000].into() };
        block_on(store.capacity()).and_then(|()| store.write(vec![write], applied(main as u64))).err()
    });

    let fatal = fatal.unwrap();
    assert_eq!(store.health(), Err(fatal.clone()));
    assert_eq!(store.drained().wait(), Err(fatal));
}

/// The store uses this key of the metadata itself, so the value would be lost at the next
/// commit. Writing it is a bug, and the store stops.
#[test]
fn reserved_metadata_key_is_rejected() {
    let (store, _dir) = new_store();
    store
        .write(
            vec![Write::Meta { key: Bytes::from_static(b"applied"), value: Some(Bytes::new()) }],
            applied(1),
        )
        .unwrap();

    assert!(store.drained().wait().is_err());
    assert!(store.health().is_err());
}

/// fjall's checksum does not cover a batch's sequence number, which decides the order of writes.
#[test]
fn damaged_sequence_number_in_journal_recovers_a_prefix_of_the_writes() {
    const TRAILER: &[u8] = b"FJL\x03";
    // The batch, and its number after the damage.
    for (batch, seqno) in [(1, 1 << 40), (3, 0), (3, 1 << 40), (5, 0), (5, 1 << 63), (5, u64::MAX)] {
        let (store, dir) = new_store();
        for main in 1..=5 {
            store.write(vec![put(main)], applied(main as u64)).unwrap();
            store.drained().wait().unwrap();
        }
        drop(store);

        let journal = journal_of(dir.path());
        let file = fs::File::options().read(true).write(true).open(journal).unwrap();
        let mut bytes = Vec::new();
        (&file).take(4096).read_to_end(&mut bytes).unwrap();
        let mut starts =
            (0..bytes.len()).filter(|offset| *offset == 0 || bytes[..*offset].ends_with(TRAILER));
        // The number follows a tag and a count.
        file.write_all_at(&u64::to_le_bytes(seqno), starts.nth(batch - 1).unwrap() as u64 + 5).unwrap();
        forget_sync(dir.path());

        let store = open(dir.path());
        let kept = revisions(&store).len() as i64;
        assert_eq!(revisions(&store), (1..=kept).collect::<Vec<_>>());
        assert_eq!(store.applied(), (kept > 0).then(|| applied(kept as u64)), "batch {batch} as {seqno}");

        store.write(vec![put(kept + 1)], applied(99)).unwrap();
        drop(store);
        assert_eq!(open(dir.path()).applied(), Some(applied(99)), "batch {batch} as {seqno}");
    }
}
