//! Fuzzes the reader of etcd's database file. The checksums of the meta pages and of a snapshot
//! are corrected first. Every key of a file that opens must be readable.

#![no_main]
#![allow(dead_code)]

#[path = "../../../clients/cli/src/failure.rs"]
mod failure;

#[path = "../../../clients/cli/src/output"]
mod output {
    pub mod progress;
}

#[path = "../../../clients/cli/src/commands/backup/migrate"]
mod migrate {
    mod bolt;
    pub mod etcd_file;

    /// A substitute for the command line's module.
    mod accounts {
        #[derive(Default)]
        pub struct Accounts {
            pub roles: Vec<tenure_proto::authpb::Role>,
            pub users: Vec<tenure_proto::authpb::User>,
            pub auth_enabled: bool,
        }
    }
}

use migrate::etcd_file::EtcdFile;
use prost::Message;
use sha2::{Digest, Sha256};
use tenure_fuzz::{scratch_dir, within_memory, write_seeds};
use tenure_proto::mvccpb::KeyValue;

const PAGE_BYTES: usize = 512;
/// Flags of pages.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;

libfuzzer_sys::fuzz_target!(
    init: {
        assert_eq!(check(&seed()), Some(1));
        write_seeds([seed(), [seed(), vec![0; 32]].concat()]);
    },
    |input: &[u8]| { check(input); }
);

fn page(number: u64, flags: u16, count: usize, body: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &flags.to_le_bytes(), &(count as u16).to_le_bytes(), &[0; 4], body].concat()
}

fn leaf(number: u64, are_buckets: bool, pairs: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut elements = Vec::new();
    let mut data = Vec::new();
    for (key, value) in pairs {
        let distance = 16 * pairs.len() - elements.len() + data.len();
        for field in [usize::from(are_buckets), distance, key.len(), value.len()] {
            elements.extend((field as u32).to_le_bytes());
        }
        data.extend([*key, *value].concat());
    }
    page(number, LEAF, pairs.len(), &[elements, data].concat())
}

/// Returns a database with the smallest page size: a tree of keys, and inline buckets.
fn seed() -> Vec<u8> {
    let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
    // Magic and version, page size, root, sequence, free list, page count, transaction.
    let meta = |number| page(number, META, 0, &words(&[0x2_ed0c_daed, 512, 2, 0, 0, 6, number]));
    let inline = |key: &[u8], value: &[u8]| [words(&[0, 0]), leaf(0, false, &[(key, value)])].concat();
    let pair =
        |key: &'static str| KeyValue { key: key.into(), lease: 7, ..KeyValue::default() }.encode_to_vec();
    let revision = |main: u64, suffix: &[u8]| [&main.to_be_bytes()[..], b"_", &[0; 8], suffix].concat();

    let buckets: [(&[u8], &[u8]); 6] = [
        (b"auth", &inline(b"authEnabled", &[1])),
        (b"authRoles", &inline(b"r", b"\x0a\x01r")),
        (b"authUsers", &inline(b"u", b"\x0a\x01u")),
        (b"key", &words(&[3, 0])),
        (b"lease", &inline(b"7", b"\x08\x07\x10\x3c")),
        (b"members", &inline(b"1f", b"{}")),
    ];
    let pages = [
        meta(0),
        meta(1),
        leaf(2, true, &buckets),
        page(3, BRANCH, 2, &words(&[0, 4, 0, 5])),
        leaf(4, false, &[(&revision(2, b""), &pair("a")), (&revision(3, b""), &pair("b"))]),
        leaf(5, false, &[(&revision(4, b"t"), &pair("a"))]),
    ];
    pages.into_iter().flat_map(|page| page.into_iter().chain([0; PAGE_BYTES]).take(PAGE_BYTES)).collect()
}

fn with_checksums(input: &[u8]) -> Vec<u8> {
    let mut file = input.to_vec();
    for page in file.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().take(2) {
        let fnv1a = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = page[16..72].iter().fold(0xcbf2_9ce4_8422_2325, fnv1a);
        page[72..80].copy_from_slice(&checksum.to_le_bytes());
    }

    if file.len() % PAGE_BYTES == 32 {
        let (data, checksum) = file.split_at_mut(input.len() - 32);
        checksum.copy_from_slice(&Sha256::digest(data));
    }
    file
}

/// Returns the number of keys, or `None` if the file is refused.
fn check(input: &[u8]) -> Option<u64> {
    let path = scratch_dir().join("db");
    std::fs::write(&path, with_checksums(input)).unwrap();

    // The checksum of a snapshot is computed with two buffers of 1 MiB.
    let buffer_bytes = if input.len() % PAGE_BYTES == 32 { 2 << 20 } else { 0 };
    let bytes_max = buffer_bytes + (16 << 10) + 50 * input.len();
    let file = within_memory(bytes_max, || EtcdFile::open(&path)).ok()?;

    let pairs = file.read_page(b"", b"\0", usize::MAX).unwrap();
    assert!(pairs.is_sorted_by(|left, right| left.key < right.key));
    assert_eq!(pairs.len() as u64, file.count(b"", b"\0"));
    assert!(pairs.iter().map(Message::encoded_len).sum::<usize>() <= 5 * input.len());
    Some(pairs.len() as u64)
}
