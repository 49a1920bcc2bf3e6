//! Reads an etcd snapshot file: the newest value of each existing key, the leases, and users with
//! their roles. It interprets etcd's data; `bolt` reads the file format.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::Path;

use prost::Message;
use sha2::{Digest, Sha256};
use tenure_client::LeaseTtl;
use tenure_client::proto::authpb::{Role, User};
use tenure_client::proto::mvccpb::KeyValue;

use super::accounts::Accounts;
use super::bolt::{self, Bolt, Error};
use crate::failure::Failure;
use crate::output::progress;

/// Size of the checksum that `etcdctl snapshot save` appends. Without it, the file's length is a
/// multiple of the page size.
const CHECKSUM_BYTES: u64 = 32;
const PAGE_BYTES_MIN: u64 = 512;
/// Size of a revision as etcd stores it: main revision, `_`, and sub revision. `TOMBSTONE` follows
/// if the key was deleted.
const REVISION_BYTES: usize = 17;
const TOMBSTONE: u8 = b't';

/// A snapshot file. Keys are held in memory; values are read from the file when needed.
pub struct EtcdFile {
    bolt: Bolt,
    keys: BTreeMap<Vec<u8>, RecordLocation>,
    leases: BTreeMap<i64, LeaseTtl>,
    /// The newest revision in the file.
    pub revision: i64,
    /// The file ends with a checksum, as a snapshot does. A copied database has none.
    pub has_checksum: bool,
    pub accounts: Accounts,
}

/// The position of a key's newest record in the file.
struct RecordLocation {
    offset: u64,
    length: usize,
    lease: i64,
}

/// The Protocol Buffers message `leasepb.Lease`.
#[derive(Clone, PartialEq, prost::Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

impl EtcdFile {
    /// Returns whether the file begins like an etcd database or snapshot.
    pub fn has_magic(path: &Path) -> bool {
        has_bytes_at(path, bolt::MAGIC_OFFSET, &bolt::MAGIC_BYTES)
    }

    /// Opens an etcd snapshot or database file and indexes its keys. The error has advice if `path`
    /// is a Tenure backup or a directory.
    pub fn open(path: &Path) -> Result<EtcdFile, Failure> {
        if has_bytes_at(path, 0, tenure_disk::backup::MAGIC) {
            return Err(Failure::damaged(format!(
                "{0} is a Tenure backup, not an etcd snapshot; restore it with `tenure snapshot restore {0}`",
                path.display()
            )));
        }
        if path.is_dir() {
            return Err(Failure::failed(format!(
                "{0} is a directory; stop etcd and pass the database file {0}/member/snap/db",
                path.display()
            )));
        }

        EtcdFile::read(path).map_err(|error| {
            let text = format!("cannot use the etcd snapshot {}: {error}", path.display());
            match error {
                Error::Io(_) => Failure::failed(text),
                Error::UnknownFormat | Error::Damaged(_) => Failure::damaged(text),
            }
        })
    }

    /// Verifies the checksum, if the file has one, and reads everything but the values into memory.
    fn read(path: &Path) -> Result<EtcdFile, Error> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        // A database consists of whole pages, so any remainder is the appended checksum.
        let has_checksum = bytes % PAGE_BYTES_MIN == CHECKSUM_BYTES;
        let data_bytes = if has_checksum { bytes - CHECKSUM_BYTES } else { bytes };
        if has_checksum {
            verify_checksum(&file, data_bytes)?;
        }

        let bolt = Bolt::open(file, data_bytes)?;
        if !bolt.has_bucket("key") {
            return Err(Error::Damaged("not an etcd database: the key bucket is missing".into()));
        }

        let (keys, revision) = read_keys(&bolt)?;
        let leases = read_leases(&bolt, &keys)?;
        let accounts = read_accounts(&bolt)?;
        Ok(EtcdFile { bolt, keys, leases, revision, has_checksum, accounts })
    }

    pub fn count(&self, start: &[u8], end: &[u8]) -> u64 {
        self.range(start, end).count() as u64
    }

    /// Reads the pairs in `[start, end)` in key order, stopping once their size reaches `bytes`.
    pub fn read_page(&self, start: &[u8], end: &[u8], bytes: usize) -> Result<Vec<KeyValue>, Failure> {
        let mut pairs = Vec::new();
        let mut budget = bytes;
        for (key, location) in self.range(start, end) {
            let pair =
                self.bolt.read(location.offset, location.length).and_then(|record| decode_pair(&record));
            let name = key.escape_ascii();
            pairs.push(pair.map_err(|error| Failure::damaged(format!("cannot read key {name}: {error}")))?);

            budget = budget.saturating_sub(location.length);
            if budget == 0 {
                break;
            }
        }
        Ok(pairs)
    }

    pub fn leases(&self) -> Vec<i64> {
        self.leases.keys().copied().collect()
    }

    pub fn lease(&self, id: i64) -> Option<&LeaseTtl> {
        self.leases.get(&id)
    }

    /// Returns the keys in a range. An `end` of `\0` means no upper limit, as in etcd's API.
    fn range(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &RecordLocation)> {
        let upper = if end == [0] { Bound::Unbounded } else { Bound::Excluded(end) };

        // `BTreeMap::range` panics on reversed bounds, so they are replaced by an empty range.
        let is_empty = matches!(upper, Bound::Excluded(end) if end <= start);
        let upper = if is_empty { Bound::Excluded(start) } else { upper };
        self.keys.range::<[u8], _>((Bound::Included(start), upper))
    }
}

fn has_bytes_at(path: &Path, offset: u64, expected: &[u8]) -> bool {
    let mut found = vec![0; expected.len()];
    path.is_file()
        && File::open(path).is_ok_and(|file| file.read_exact_at(&mut found, offset).is_ok())
        && found == expected
}

/// Checks that the file ends with the SHA-256 of its first `data_bytes` bytes.
fn verify_checksum(file: &File, data_bytes: u64) -> Result<(), Error> {
    let bar = progress::ByteProgress::start("verifying", data_bytes);
    let mut input = bar.wrap_reader(BufReader::with_capacity(1 << 20, file));
    let mut hasher = Sha256::new();
    let mut chunk = vec![0; 1 << 20];

    let mut remaining = data_bytes;
    while remaining > 0 {
        let limit = chunk.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        let count = input.read(&mut chunk[..limit])?;
        if count == 0 {
            return Err(Error::Damaged("the file was truncated during the read".into()));
        }
        hasher.update(&chunk[..count]);
        remaining -= count as u64;
    }

    let mut stored_checksum = [0; CHECKSUM_BYTES as usize];
    input.read_exact(&mut stored_checksum)?;
    if hasher.finalize()[..] == stored_checksum {
        Ok(())
    } else {
        Err(Error::Damaged("SHA-256 checksum mismatch".into()))
    }
}

/// Returns the newest record of each key that is not deleted, and the newest revision.
fn read_keys(bolt: &Bolt) -> Result<(BTreeMap<Vec<u8>, RecordLocation>, i64), Error> {
    let mut keys = BTreeMap::new();
    let mut newest = 0;
    bolt.for_each("key", |record| {
        let is_tombstone = record.key.len() == REVISION_BYTES + 1 && record.key[REVISION_BYTES] == TOMBSTONE;
        if record.key.len() != REVISION_BYTES && !is_tombstone {
            return Err(Error::Damaged(format!("invalid revision {}", record.key.escape_ascii())));
        }

        // The record's key starts with the main revision in big-endian order.
        let revision = record.key[..8].iter().fold(0, |value, byte| value << 8 | i64::from(*byte));
        newest = newest.max(revision);

        // Records are sorted by revision, so later ones overwrite earlier ones.
        let pair = decode_pair(record.value)?;
        if is_tombstone {
            keys.remove(&pair.key[..]);
        } else {
            let location =
                RecordLocation { offset: record.offset, length: record.value.len(), lease: pair.lease };
            keys.insert(pair.key.to_vec(), location);
        }
        Ok(())
    })?;
    Ok((keys, newest))
}

/// Reads all leases and attaches their keys.
fn read_leases(
    bolt: &Bolt,
    keys: &BTreeMap<Vec<u8>, RecordLocation>,
) -> Result<BTreeMap<i64, LeaseTtl>, Error> {
    let mut leases = BTreeMap::new();
    bolt.for_each("lease", |record| {
        let lease = Lease::decode(record.value)
            .map_err(|error| Error::Damaged(format!("cannot decode a lease: {error}")))?;
        // Set only by etcd servers that checkpoint the remaining time of long leases.
        let remaining_s = if lease.remaining_ttl > 0 { lease.remaining_ttl } else { lease.ttl };
        leases.insert(lease.id, LeaseTtl { remaining_s, granted_s: lease.ttl, keys: Vec::new() });
        Ok(())
    })?;

    for (key, location) in keys {
        if let Some(lease) = leases.get_mut(&location.lease) {
            lease.keys.push(key.clone().into());
        }
    }
    Ok(leases)
}

fn read_accounts(bolt: &Bolt) -> Result<Accounts, Error> {
    let damaged = |error| Error::Damaged(format!("cannot decode a user or role: {error}"));
    let mut accounts = Accounts::default();

    bolt.for_each("auth", |record| {
        accounts.auth_enabled |= record.key == b"authEnabled" && record.value == [1];
        Ok(())
    })?;
    bolt.for_each("authRoles", |record| {
        accounts.roles.push(Role::decode(record.value).map_err(damaged)?);
        Ok(())
    })?;
    bolt.for_each("authUsers", |record| {
        accounts.users.push(User::decode(record.value).map_err(damaged)?);
        Ok(())
    })?;
    Ok(accounts)
}

fn decode_pair(record: &[u8]) -> Result<KeyValue, Error> {
    KeyValue::decode(record).map_err(|error| Error::Damaged(format!("cannot decode a record: {error}")))
}
