//! State of the store after a crash: always a prefix of what was written, in whole batches, and
//! `applied` tells which.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use bytes::Bytes;
use tempfile::TempDir;
use tenure_disk::store::{Store, StoreOptions};
use tenure_state::Write;

use crate::store::fixture::*;

/// Environment variable with the directory in which a test's child process writes.
const DIRECTORY: &str = "STORE_CRASH_DIRECTORY";

/// Returns batch `index`. It puts three records, may drop an older one, and records its index in
/// the metadata.
fn batch(index: u64) -> Vec<Write> {
    let main = index as i64;
    let put = |sub| Write::Record {
        at: tenure_state::RecordId { main, sub, tombstone: false },
        bytes: vec![index as u8; 500].into(),
    };
    let note = Write::Meta { key: Bytes::from_static(b"note"), value: Some(applied(index)) };
    let mut writes = vec![put(0), put(1), put(2), note];
    if index.is_multiple_of(3) {
        writes.push(Write::DropRecord {
            at: tenure_state::RecordId { main: main / 3, sub: 1, tombstone: false },
        });
    }
    writes
}

/// Checks that the store holds exactly the effect of its first batches. Returns their number.
fn check_prefix(store: &Store) -> u64 {
    let Some(text) = store.applied() else {
        assert!(revisions(store).is_empty());
        return 0;
    };
    let index: u64 = std::str::from_utf8(&text).unwrap().parse().unwrap();
    assert_eq!(store.meta(b"note").unwrap(), [(Bytes::from_static(b"note"), text)]);

    let dropped = |main: i64, sub: u32| sub == 1 && main as u64 * 3 <= index;
    let expected = (1..=index as i64).flat_map(|main| [0, 1, 2].map(|sub| (main, sub)));
    let expected = expected.filter(|(main, sub)| !dropped(*main, *sub)).collect::<Vec<_>>();

    let mut seen = Vec::new();
    for item in store.scanner(FIRST, END).unwrap() {
        let (id, record) = item.unwrap();
        assert_eq!(record, vec![id.main as u8; 500]);
        seen.push((id.main, id.sub));
    }
    assert!(seen == expected, "{index} batches, {} records for {}", seen.len(), expected.len());
    index
}

/// Writes without end, syncs from time to time, and records in a file which batch it has synced.
fn write_until_killed(dir: &Path) -> ! {
    let store = open(&dir.join("store"));
    let mut index = check_prefix(&store);
    loop {
        index += 1;
        block_on(store.capacity()).unwrap();
        store.write(batch(index), applied(index)).unwrap();
        if index.is_multiple_of(700) {
            start_reclaim(&store, 0);
        }
        if index.is_multiple_of(400) {
            let synced = store.sync().unwrap().unwrap();
            fs::write(dir.join("synced.tmp"), synced).unwrap();
            fs::rename(dir.join("synced.tmp"), dir.join("synced")).unwrap();
        }
    }
}

fn spawn_child(dir: &Path) -> Child {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args(["--exact", "store::crash::killed_process_leaves_a_prefix", "--test-threads=1"])
        .env(DIRECTORY, dir);
    child.stdout(Stdio::null()).spawn().unwrap()
}

fn synced(dir: &Path) -> u64 {
    fs::read_to_string(dir.join("synced")).map_or(0, |text| text.parse().unwrap())
}

/// The process is killed without warning, several times with the same directory, while tables are
/// written and merged, and the database is copied.
#[test]
fn killed_process_leaves_a_prefix() {
    // The child process runs this test again.
    if let Some(dir) = std::env::var_os(DIRECTORY) {
        write_until_killed(Path::new(&dir));
    }

    let dir = TempDir::new().unwrap();
    for _round in 0..tenure_harness::size(2, 4) {
        let before = synced(dir.path());
        let mut child = spawn_child(dir.path());
        while synced(dir.path()) < before + 1200 {
            assert!(child.try_wait().unwrap().is_none(), "the child exited early");
            thread::yield_now();
        }
        child.kill().unwrap();
        child.wait().unwrap();

        let store = open(&dir.path().join("store"));
        let index = check_prefix(&store);
        assert!(index >= synced(dir.path()), "synced batches after {index} were lost");
    }
}

/// Copies the files of an open store, as a crash at that moment would leave them. The memory for
/// tables is large enough that none is written meanwhile. Copying takes time, so files that come
/// and go during it would not belong to one moment.
#[test]
fn copy_of_open_store_can_be_opened() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
    for index in 1..=2000 {
        store.write(batch(index), applied(index)).unwrap();
    }
    store.drained().wait().unwrap();

    let copy = TempDir::new().unwrap();
    copy_all(dir.path(), copy.path());
    assert_eq!(check_prefix(&open(copy.path())), 2000);
    assert_eq!(check_prefix(&store), 2000);
}

/// After a power cut, any of the journal's pages written since the last sync may be missing. The
/// store opens with a prefix that holds everything synced, and accepts further writes.
#[test]
fn store_survives_loss_of_unsynced_pages() {
    const PAGE: usize = 4096;
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
    let journal = dir.path().join("state-0000/0.jnl");
    let written = || fs::read(&journal).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1;

    let mut index = 0;
    let mut commits = 0;
    let mut write = |last: u64| {
        while index < last {
            // A commit takes one to twenty pages, so its end may be on disk without its middle.
            for _ in 0..=commits % 50 {
                index += 1;
                store.write(batch(index), applied(index)).unwrap();
            }
            commits += 1;
            store.drained().wait().unwrap();
        }
        index
    };

    let synced_index = write(300);
    store.sync().unwrap();
    let synced = written();
    let last = write(900);
    let end = written();
    let bytes = fs::read(&journal).unwrap()[..end].to_vec();

    let mut kept = Vec::new();
    for seed in 0..tenure_harness::size(9_u64, 24) {
        let copy = TempDir::new().unwrap();
        copy_all(dir.path(), copy.path());
        let mut torn = bytes.clone();
        let pages =
            (synced / PAGE..=end / PAGE).map(|page| (page * PAGE).max(synced)..((page + 1) * PAGE).min(end));
        let mut rng = seed;
        for page in pages {
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            // Between one page in two and one in five hundred is lost, depending on the seed.
            if (rng >> 33).is_multiple_of(2 << (seed % 9)) {
                torn[page].fill(0);
            }
        }
        fs::write(copy.path().join("state-0000/0.jnl"), torn).unwrap();

        let store = open(copy.path());
        let found = check_prefix(&store);
        assert!((synced_index..=last).contains(&found), "seed {seed}: {found} of {synced_index}..={last}");
        kept.push(found);

        for index in found + 1..=found + 10 {
            store.write(batch(index), applied(index)).unwrap();
        }
        drop(store);
        assert_eq!(
            check_prefix(&open(copy.path())),
            found + 10,
            "seed {seed}: writes after the repair survive"
        );
    }

    kept.sort_unstable();
    kept.dedup();
    assert!(kept.len() > tenure_harness::size(2, 5), "the losses differ: {kept:?}");
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_all(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
