//! Fuzzes the verification of backups, up to the rebuilt state and its hash. The input is tried as
//! a file, and as frames to which the correct counts and checksum are appended.

#![no_main]

use sha2::{Digest, Sha256};
use tenure_data::backup::VerifiedBackup;
use tenure_disk::backup::{Item, MAGIC, Reader};
use tenure_fuzz::{within_memory, write_seeds};

const RELEASED: &[u8] = include_bytes!("../../tests/durability/released/format-3/backup.db");
/// Kinds of frames.
const HEAD: u8 = 1;
const RECORDS: u8 = 2;
const META: u8 = 3;
const END: u8 = 4;

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    check(input);
    check(&complete(input));
});

fn prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[..], &[kind], body].concat()
}

/// Splits a released backup into small ones.
fn seeds() -> Vec<Vec<u8>> {
    let reader = Reader::open(RELEASED).unwrap();
    let start = [MAGIC.to_vec(), frame(HEAD, reader.head())].concat();
    let frames: Vec<Vec<u8>> = reader
        .map(|item| match item.unwrap() {
            Item::Record(id, bytes) => frame(RECORDS, &[&id.encode()[..], &prefixed(&bytes)].concat()),
            Item::Meta(key, value) => frame(META, &[prefixed(&key), prefixed(&value)].concat()),
        })
        .collect();

    let mut seeds: Vec<_> = frames.chunks(6).map(|chunk| [start.clone(), chunk.concat()].concat()).collect();
    seeds.push(complete(&seeds[0]));
    assert!(VerifiedBackup::verify(&complete(&seeds[0])[..]).is_ok());
    seeds
}

/// Appends the end frame, the padding and the checksum.
fn complete(frames: &[u8]) -> Vec<u8> {
    let mut counts = [0_u64; 2];
    for item in Reader::open(frames).into_iter().flatten().flatten() {
        counts[usize::from(matches!(item, Item::Meta(..)))] += 1;
    }

    let mut file = [frames, &frame(END, counts.map(u64::to_be_bytes).as_flattened())].concat();
    file.resize(file.len().next_multiple_of(512), 0);
    let digest = Sha256::digest(&file);
    file.extend_from_slice(&digest);
    file
}

fn check(file: &[u8]) {
    let result = within_memory((1 << 20) + 100 * file.len(), || VerifiedBackup::verify(file));
    let Ok(backup) = result else { return };

    assert_eq!(backup.summary.size, file.len() as u64);
    assert_eq!(backup.summary.sha256[..], Sha256::digest(&file[..file.len() - 32])[..]);
    backup.hash(file).expect("a verified backup has a hash");
}
