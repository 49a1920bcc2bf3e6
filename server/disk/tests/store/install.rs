//! Replacing the store by a snapshot. The replacement is complete or has no effect, whatever
//! happens meanwhile, and does not disturb readers.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tenure_disk::store::Store;
use tenure_state::{Records, Write};

use crate::store::fixture::*;

fn databases(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| name.starts_with("state-")).collect();
    names.sort();
    names
}

/// Waits until only the databases `names` are left. The old one is removed by its last user, which
/// may be another thread.
fn await_databases(dir: &Path, names: &[&str]) {
    let deadline = Instant::now() + Duration::from_mins(1);
    while databases(dir) != names {
        assert!(Instant::now() < deadline, "{:?}", databases(dir));
        thread::yield_now();
    }
}

/// Installs a snapshot with the records 101..=`last` and two values of metadata.
fn install(store: &Store, last: i64) {
    let mut installer = store.begin_install().unwrap();
    installer.meta(Bytes::from_static(b"alarm"), Bytes::from_static(b"1")).unwrap();
    for main in 101..=last {
        installer.record(record_id(main), record(main)).unwrap();
    }
    installer.meta(Bytes::from_static(b"user"), Bytes::from_static(b"2")).unwrap();
    installer.finish(applied(500)).unwrap();
}

/// All previous content is gone and the whole snapshot is there. Further writes are added to it,
/// and a restart changes nothing.
#[test]
fn install_replaces_all_content() {
    let (store, dir) = new_store();
    store.write((1..=50).map(put).chain([set("old", Some("x"))]).collect(), applied(1)).unwrap();
    assert_eq!(store.record(record_id(1)).unwrap(), Some(record(1)));
    install(&store, 30_000);

    let check = |store: &Store, last: i64, index: u64| {
        assert_eq!(revisions(store), (101..=last).collect::<Vec<_>>());
        assert_eq!(store.record(record_id(1)).unwrap(), None);
        assert_eq!(store.record(record_id(777)).unwrap(), Some(record(777)));
        assert_eq!(store.meta(b"").unwrap().len(), 2);
        assert_eq!(store.applied(), Some(applied(index)));
    };
    check(&store, 30_000, 500);
    assert_eq!(store.snapshot().unwrap().applied(), Some(&applied(500)));
    assert_eq!(store.sync().unwrap(), Some(applied(500)));

    store.write(vec![put(30_001)], applied(501)).unwrap();
    check(&store, 30_001, 501);
    store.drained().wait().unwrap();
    check(&store, 30_001, 501);

    drop(store);
    await_databases(dir.path(), &["state-0001"]);
    check(&open(dir.path()), 30_001, 501);
}

/// An empty snapshot is valid.
#[test]
fn empty_install_empties_the_store() {
    let (store, dir) = new_store();
    store.write(vec![put(1)], applied(1)).unwrap();

    store.begin_install().unwrap().finish(applied(9)).unwrap();
    assert!(revisions(&store).is_empty());

    drop(store);
    let store = open(dir.path());
    assert!(revisions(&store).is_empty());
    assert_eq!(store.applied(), Some(applied(9)));
}

/// Writes that are pending during the installation belong to the old store. Callers that wait for
/// them are released.
#[test]
fn install_drops_pending_writes() {
    let gate = Gate::new();
    let (store, _dir) = new_store_with(gate.observer());
    let held = gate.hold(&store, put(1));
    store.write(vec![put(2)], applied(2)).unwrap();
    let drained = store.drained();

    let mut installer = store.begin_install().unwrap();
    installer.record(record_id(101), record(101)).unwrap();
    installer.finish(applied(500)).unwrap();
    block_on(drained).unwrap();
    assert_eq!(revisions(&store), [101]);

    drop(held);
    store.write(vec![put(102)], applied(501)).unwrap();
    store.drained().wait().unwrap();
    assert_eq!(revisions(&store), [101, 102]);
    assert_eq!(store.snapshot().unwrap().applied(), Some(&applied(501)));
}

/// Readers of the old store can read it to the end. Its files are removed with the last reader.
#[test]
fn open_readers_see_old_content_after_install() {
    let (store, dir) = new_store();
    for main in 1..=3000 {
        store
            .write(vec![Write::Record { at: record_id(main), bytes: vec![b'x'; 1000].into() }], applied(1))
            .unwrap();
    }
    store.drained().wait().unwrap();

    let snapshot = store.snapshot().unwrap();
    let mut scan = store.scanner(FIRST, END).unwrap();
    assert_eq!(scan.next().unwrap().unwrap().0, record_id(1));

    install(&store, 200);
    assert_eq!(databases(dir.path()), ["state-0000", "state-0001"]);
    assert_eq!(scan.filter(Result::is_ok).count(), 2999);
    assert_eq!(snapshot.records().filter(Result::is_ok).count(), 3000);

    drop(snapshot);
    await_databases(dir.path(), &["state-0001"]);
    store.health().unwrap();
}

/// An installation that is abandoned or gets invalid data leaves the store unchanged and no files
/// behind.
#[test]
fn abandoned_install_leaves_no_files() {
    let (store, dir) = new_store();
    store.write(vec![put(1)], applied(1)).unwrap();

    let mut installer = store.begin_install().unwrap();
    assert!(store.begin_install().is_err(), "one at a time");
    for main in 101..=20_000 {
        installer.record(record_id(main), record(main)).unwrap();
    }
    assert!(installer.record(record_id(20_000), record(1)).is_err());
    assert!(installer.record(record_id(5), record(5)).is_err());
    installer.meta(Bytes::from_static(b"b"), Bytes::new()).unwrap();
    assert!(installer.meta(Bytes::from_static(b"a"), Bytes::new()).is_err());
    assert!(installer.meta(Bytes::from_static(b"applied"), Bytes::new()).is_err());

    drop(installer);
    assert_eq!(databases(dir.path()), ["state-0000"]);
    assert_eq!(revisions(&store), [1]);

    install(&store, 110);
    install(&store, 120);
    await_databases(dir.path(), &["state-0002"]);
}

/// After a crash before the switch, a partly filled database is beside the live one. After a crash
/// later, the old database is. In both cases it is removed.
#[test]
fn crash_during_install_leaves_old_or_new_store() {
    let (store, dir) = new_store();
    store.write(vec![put(1)], applied(1)).unwrap();
    drop(store);

    fs::create_dir_all(dir.path().join("state-0001/keyspaces")).unwrap();
    fs::write(dir.path().join("state-0001/0.jnl"), b"half").unwrap();
    fs::write(dir.path().join("CURRENT.tmp"), b"state-00").unwrap();
    let store = open(dir.path());
    assert_eq!(revisions(&store), [1]);
    assert_eq!(databases(dir.path()), ["state-0000"]);
    assert!(!dir.path().join("CURRENT.tmp").exists());

    install(&store, 110);
    drop(store);
    fs::create_dir_all(dir.path().join("state-0000/keyspaces")).unwrap();
    let store = open(dir.path());
    assert_eq!(revisions(&store), (101..=110).collect::<Vec<_>>());
    assert_eq!(databases(dir.path()), ["state-0001"]);
}
