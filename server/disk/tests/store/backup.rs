//! A backup can be read back unchanged, and a damaged one is always detected. Any bit may be
//! flipped and the file may end at any byte; the reader reports where it noticed the damage.

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tenure_disk::backup::{self, Item, ReadError, Reader, Summary};
use tenure_disk::store::{Store, StoreOptions};
use tenure_state::{RecordId, Write};

const HEAD: &[u8] = b"opaque header";
const MAGIC: &[u8] = b"TENURE BACKUP 1\n";

fn record_id(main: i64) -> RecordId {
    RecordId { main, sub: 0, tombstone: main % 5 == 0 }
}

/// Returns a backup of a store with this many records of this size, and the items in it.
fn create_backup(records: i64, record_bytes: usize) -> (Vec<u8>, Vec<Item>) {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), StoreOptions::default()).unwrap();

    let mut items = Vec::new();
    for main in 2..2 + records {
        let bytes = Bytes::from(vec![main as u8; record_bytes]);
        items.push(Item::Record(record_id(main), bytes.clone()));
        store.write(vec![Write::Record { at: record_id(main), bytes }], Bytes::from_static(b"1")).unwrap();
    }
    for (key, value) in [("la", "lease"), ("ma", ""), ("mb", "member")] {
        let key = Bytes::from_static(key.as_bytes());
        let value = Bytes::from_static(value.as_bytes());
        items.push(Item::Meta(key.clone(), value.clone()));
        store.write(vec![Write::Meta { key, value: Some(value) }], Bytes::from_static(b"2")).unwrap();
    }
    store.drained().wait().unwrap();

    let mut file = Vec::new();
    let send = |piece: Bytes| {
        file.extend_from_slice(&piece);
        true
    };
    backup::write(&store.snapshot().unwrap(), HEAD, send).unwrap();
    (file, items)
}

fn read(file: &[u8]) -> Result<(Bytes, Vec<Item>, Summary), ReadError> {
    let mut reader = Reader::open(file)?;
    let items = reader.by_ref().collect::<Result<Vec<_>, _>>()?;
    Ok((reader.head().clone(), items, reader.summary().expect("a complete backup has a summary").clone()))
}

/// Returns a file of these frames with a correct checksum, as the writer appends it.
fn with_checksum(frames: &[Frame<'_>]) -> Vec<u8> {
    let mut file = MAGIC.to_vec();
    for (kind, body) in frames {
        file.extend_from_slice(&(body.len() as u32).to_be_bytes());
        file.push(*kind);
        file.extend_from_slice(body);
    }

    file.resize(file.len().next_multiple_of(512), 0);
    let digest = Sha256::digest(&file);
    file.extend_from_slice(&digest);
    file
}

/// Kind and body of a frame.
type Frame<'a> = (u8, &'a [u8]);

fn read_error(file: &[u8]) -> String {
    read(file).expect_err("it must be refused").to_string()
}

#[test]
fn backup_round_trips() {
    for (records, record_bytes) in [(0, 0), (1, 0), (9, 10), (40, 30_000), (2, 3 << 20)] {
        let (file, items) = create_backup(records, record_bytes);
        let (head, found, summary) = read(&file).unwrap();
        assert_eq!((head.as_ref(), found), (HEAD, items));
        assert_eq!((summary.records, summary.pairs, summary.size), (records as u64, 3, file.len() as u64));
        assert_eq!(summary.sha256, file[file.len() - 32..]);
        assert_eq!(file.len() % 512, 32, "etcdctl checks the size");
    }
}

#[test]
fn backup_with_any_flipped_bit_is_rejected() {
    let (mut file, _) = create_backup(9, 10);
    for index in 0..file.len() {
        for bit in [1, 1 << 7] {
            file[index] ^= bit;
            match read(&file) {
                Err(ReadError::NotABackup) => {
                    assert!(index < MAGIC.len(), "byte {index} is not part of the magic")
                }
                Err(ReadError::Damaged { offset, .. }) => {
                    assert!(offset <= file.len() as u64, "byte {index}: {offset} lies outside")
                }
                other => panic!("a flip in byte {index} was not detected: {other:?}"),
            }
            file[index] ^= bit;
        }
    }

    read(&file).unwrap();
}

#[test]
fn backup_truncated_at_any_length_is_rejected() {
    let (file, _) = create_backup(9, 10);
    for length in 0..file.len() {
        match read(&file[..length]) {
            Err(ReadError::NotABackup) => assert!(length < MAGIC.len()),
            Err(ReadError::Damaged { offset, .. }) => {
                assert_eq!(offset, length as u64, "the error has the offset of the truncation")
            }
            other => panic!("truncation at {length} was not detected: {other:?}"),
        }
    }
}

/// Invalid content with a correct checksum.
#[test]
fn invalid_content_with_valid_checksum_is_rejected() {
    let record = |main: i64| [&record_id(main).encode()[..], &1u32.to_be_bytes(), b"x"].concat();
    let end = |records: u64, pairs: u64| [records.to_be_bytes(), pairs.to_be_bytes()].concat();
    let three = record(3);
    let two = record(2);
    let long = [&record_id(2).encode()[..], &9u32.to_be_bytes(), b"x"].concat();
    let pair = |key: &[u8]| [&(key.len() as u32).to_be_bytes()[..], key, &0u32.to_be_bytes()].concat();

    let cases: [(&[Frame<'_>], &str); 11] = [
        (&[(2, &two), (4, &end(1, 0))], "the header frame is missing"),
        (&[(1, b""), (4, &end(1, 0))], "0 records and 0 pairs were read"),
        (&[(1, b""), (2, &three), (2, &two), (4, &end(2, 0))], "is out of order"),
        (&[(1, b""), (2, &two), (2, &two), (4, &end(2, 0))], "is out of order"),
        (&[(1, b""), (3, &pair(b"b")), (3, &pair(b"a")), (4, &end(0, 2))], "is out of order"),
        (&[(1, b""), (3, &pair(b"applied")), (4, &end(0, 1))], "is out of order"),
        (&[(1, b""), (3, &pair(b"a")), (2, &two), (4, &end(1, 1))], "unexpected frame"),
        (&[(1, b""), (1, b"again"), (4, &end(0, 0))], "unexpected frame"),
        (&[(1, b""), (9, b"?"), (4, &end(0, 0))], "unknown frame kind 9"),
        (&[(1, b""), (2, &long), (4, &end(1, 0))], "field length 9 exceeds the 1 bytes left in the frame"),
        (&[(1, b""), (2, b""), (4, &end(0, 0))], "empty frame"),
    ];

    for (frames, reason) in cases {
        let text = read_error(&with_checksum(frames));
        assert!(text.contains(reason), "{text}, not {reason}");
    }

    let good = with_checksum(&[(1, b""), (2, &two), (4, &end(1, 0))]);
    read(&good).unwrap();
    assert!(read_error(&[&good[..], b"!"].concat()).contains("unexpected data after the checksum"));
}

/// The reader allocates memory only for data that is there, whatever length a frame claims.
#[test]
fn oversized_frame_length_is_rejected() {
    let file = [MAGIC, &u32::MAX.to_be_bytes(), &[1]].concat();
    assert!(read_error(&file).contains("exceeds the maximum"));
    let file = [MAGIC, &(200u32 << 20).to_be_bytes(), &[1]].concat();
    assert!(read_error(&file).contains("unexpected end of file in a frame"));
}

#[test]
fn file_that_is_not_a_backup_is_rejected() {
    assert!(read_error(b"").contains("is not a Tenure backup"));
    assert!(read_error(&[0; 4096]).contains("is not a Tenure backup"));
}
