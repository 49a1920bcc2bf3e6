//! Fuzzes the repair of the store's journal. It may only remove the end of the file, and must
//! report that. The input is tried as it is, and with correct checksums.

#![no_main]

#[allow(dead_code)]
#[path = "../../disk/src/store"]
mod store {
    mod journal;
    mod open_error;

    /// A substitute for the store's module.
    mod directory {
        pub fn sync_directory(_: &std::path::Path) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// Repairs the journal. Returns the remaining length, if it was cut.
    pub fn repair(dir: &std::path::Path) -> Option<u64> {
        journal::repair(dir).unwrap().cut
    }
}

use bytes::Bytes;
use tenure_disk::store::{Store, StoreOptions};
use tenure_fuzz::{scratch_dir, within_memory, write_seeds};
use tenure_state::{RecordId, Write};

const START_BYTES: usize = 13;
const END_BYTES: usize = 13;
const TRAILER: &[u8] = b"FJL\x03";

libfuzzer_sys::fuzz_target!(init: write_seeds([seed()]), |input: &[u8]| {
    check(input);
    check(&with_checksums(input));
});

/// Returns the journal of a store after three writes.
fn seed() -> Vec<u8> {
    let dir = scratch_dir();
    let store = Store::open(&dir, StoreOptions::default()).unwrap();
    for main in 2..5 {
        let at = RecordId { main, sub: 0, tombstone: false };
        store.write(vec![Write::Record { at, bytes: Bytes::from("value") }], Bytes::from("applied")).unwrap();
        store.drained().wait().unwrap();
    }
    drop(store);

    let mut journal = std::fs::read(dir.join("state-0000/0.jnl")).unwrap();
    journal.truncate(4096);
    journal.truncate(journal.iter().rposition(|byte| *byte != 0).unwrap() + 1);
    assert_eq!(with_checksums(&journal), journal);
    journal
}

/// Takes every trailer for the end of a batch, and corrects the checksum before it.
fn with_checksums(input: &[u8]) -> Vec<u8> {
    let mut journal = input.to_vec();
    let mut start = 0;
    for end in 0..=input.len() {
        if end >= start + START_BYTES + END_BYTES && input[..end].ends_with(TRAILER) {
            let checksum = xxhash_rust::xxh3::xxh3_64(&input[start + START_BYTES..end - END_BYTES]);
            journal[end - END_BYTES + 1..end - TRAILER.len()].copy_from_slice(&checksum.to_le_bytes());
            start = end;
        }
    }
    journal
}

fn check(journal: &[u8]) {
    let dir = scratch_dir();
    let path = dir.join("0.jnl");
    std::fs::write(&path, journal).unwrap();

    // The repair has three buffers of 256 KiB.
    let cut = within_memory((800 << 10) + 4 * journal.len(), || store::repair(&dir));
    let kept = std::fs::read(&path).unwrap();
    let removed = journal.strip_prefix(&kept[..]).expect("the repair only truncates");
    assert!(kept.is_empty() || kept.ends_with(TRAILER));
    assert_eq!(cut, removed.iter().any(|byte| *byte != 0).then_some(kept.len() as u64));

    // The next start finds nothing to repair.
    assert_eq!(store::repair(&dir), None);
    assert_eq!(std::fs::read(&path).unwrap(), kept);
}
