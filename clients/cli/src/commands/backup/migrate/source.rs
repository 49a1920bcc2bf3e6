//! Reads keys from a running cluster, in pages of one revision, or from a snapshot file. It also
//! merges the sorted keys of two sources.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::future::IntoFuture;
use std::sync::Arc;

use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::{Client, Error, end_of_prefix};
use tenure_proto::EtcdError;
use tenure_proto::range::key_after;

use super::etcd_file::EtcdFile;
use super::retry::with_retries;
use crate::failure::Failure;

/// Prefix of the Tenure server's internal keys, which are never copied.
pub const RESERVED: &[u8] = b"/_tenure/";
/// Target size of a page, and limits on its number of keys. The first page is small because the
/// size of the values is unknown.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_FIRST: i64 = 32;
const PAGE_KEYS_MAX: i64 = 4096;

/// A range of keys, with start and end as in etcd's API.
#[derive(Clone, Debug)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl KeyRange {
    /// Returns whether `key` is in the range and is not internal to the server.
    pub fn covers(&self, key: &[u8]) -> bool {
        let is_below_end = self.end == [0] || key < &self.end[..];
        &self.start[..] <= key && is_below_end && !key.starts_with(RESERVED)
    }

    pub fn is_everything(&self) -> bool {
        self.start == [0]
    }

    /// Returns the range of all keys with this prefix. An empty prefix selects all keys.
    pub fn from_prefix(prefix: &str) -> KeyRange {
        let start = if prefix.is_empty() { vec![0] } else { prefix.as_bytes().to_vec() };
        KeyRange { start, end: end_of_prefix(prefix.as_bytes()).to_vec() }
    }
}

#[derive(Clone)]
pub enum Source {
    Live(Client),
    File(Arc<EtcdFile>),
}

impl Source {
    /// Fails if the source does not let its user read `range`. The usual errors would name the flags
    /// and commands for the target.
    pub async fn check_access(&self, range: &KeyRange) -> Result<(), Failure> {
        let Source::Live(client) = self else { return Ok(()) };
        match latest_revision(client, range).await {
            Err(error) if error.etcd_error() == Some(EtcdError::UserEmpty) => Err(Failure::failed(
                "the source requires authentication: pass --from-user NAME, or --from-cert and --from-key",
            )),
            Err(error) if error.etcd_error() == Some(EtcdError::PermissionDenied) => Err(Failure::failed(
                "the source's user may not read the keys to copy; pass another --from-user, or a --prefix that it may read",
            )),
            Err(error @ (Error::Unavailable(_) | Error::Untrusted(_) | Error::Unknown(_))) => {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the newest revision.
    pub async fn revision(&self, range: &KeyRange) -> Result<i64, Failure> {
        match self {
            Source::Live(client) => Ok(latest_revision(client, range).await?),
            Source::File(file) => Ok(file.revision),
        }
    }

    /// Returns the number of keys at `revision`. 0 stands for the current revision.
    pub async fn count(&self, range: &KeyRange, revision: i64) -> Result<u64, Error> {
        match self {
            Source::Live(client) => {
                let request = || {
                    client.kv().get(&range.start).to(&range.end).revision(revision).count_only().into_future()
                };
                let response = with_retries(request).await?;
                Ok(u64::try_from(response.count).unwrap_or_default())
            }
            Source::File(file) => Ok(file.count(&range.start, &range.end)),
        }
    }

    /// Returns a scan over the keys at `revision`. If `revision` is 0, each page is read at the
    /// latest revision.
    pub fn scan(&self, range: &KeyRange, revision: i64) -> Scan {
        Scan {
            source: Some(self.clone()),
            range: range.clone(),
            revision,
            limit: PAGE_KEYS_FIRST,
            buffered: VecDeque::new(),
            reserved: 0,
            keys_only: false,
            with_reserved: false,
        }
    }
}

/// The reason why a scan ended early.
#[derive(Debug)]
pub enum ScanError {
    /// The revision was compacted. The caller must restart at a newer one.
    Compacted,
    Failed(Failure),
}

impl From<Failure> for ScanError {
    fn from(failure: Failure) -> ScanError {
        ScanError::Failed(failure)
    }
}

impl From<Error> for ScanError {
    fn from(error: Error) -> ScanError {
        match error {
            Error::Compacted { .. } => ScanError::Compacted,
            error => ScanError::Failed(error.into()),
        }
    }
}

/// Iterates over keys in order, without the server's internal ones.
pub struct Scan {
    /// `None` once all keys have been fetched.
    source: Option<Source>,
    range: KeyRange,
    revision: i64,
    limit: i64,
    pub buffered: VecDeque<KeyValue>,
    /// Number of internal keys that were skipped.
    pub reserved: u64,
    keys_only: bool,
    with_reserved: bool,
}

impl Scan {
    /// Returns a scan without keys.
    pub fn empty() -> Scan {
        let range = KeyRange { start: Vec::new(), end: Vec::new() };
        Scan {
            source: None,
            range,
            revision: 0,
            limit: 0,
            buffered: VecDeque::new(),
            reserved: 0,
            keys_only: false,
            with_reserved: false,
        }
    }

    /// Omits the values of a running cluster. etcd may then omit the leases too.
    pub fn keys_only(self) -> Scan {
        Scan { keys_only: true, ..self }
    }

    /// Includes the server's internal keys.
    pub fn with_reserved(self) -> Scan {
        Scan { with_reserved: true, ..self }
    }

    /// Fetches pages until [`Scan::is_ready`] is true.
    pub async fn fill(&mut self) -> Result<(), ScanError> {
        while !self.is_ready() {
            self.fetch().await?;
        }
        Ok(())
    }

    /// Returns whether a key is buffered, or no more keys can be fetched.
    pub fn is_ready(&self) -> bool {
        !self.buffered.is_empty() || self.source.is_none()
    }

    /// Fetches the next page into `buffered`. Reserved keys are only counted, so the buffer may
    /// stay empty although more pages follow.
    pub async fn fetch(&mut self) -> Result<(), ScanError> {
        let (pairs, more) = match &self.source {
            None => return Ok(()),
            Some(Source::Live(client)) => self.request_page(client).await?,
            Some(Source::File(file)) => {
                let pairs = file.read_page(&self.range.start, &self.range.end, PAGE_BYTES)?;
                let more = !pairs.is_empty();
                (pairs, more)
            }
        };

        // Scale the next page to the target size, growing by a factor of at most four.
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        let scaled_limit =
            self.limit.saturating_mul(PAGE_BYTES as i64) / i64::try_from(bytes).unwrap_or(i64::MAX).max(1);
        self.limit = scaled_limit.clamp(1, (self.limit * 4).min(PAGE_KEYS_MAX));

        if let Some(last) = pairs.last() {
            self.range.start = key_after(&last.key);
        }
        if !more {
            self.source = None;
        }

        for pair in pairs {
            if pair.key.starts_with(RESERVED) && !self.with_reserved {
                self.reserved += 1;
            } else {
                self.buffered.push_back(pair);
            }
        }
        Ok(())
    }

    /// Returns the next page of a running cluster, and whether more keys follow.
    async fn request_page(&self, client: &Client) -> Result<(Vec<KeyValue>, bool), Error> {
        let get = client.kv().get(&self.range.start).to(&self.range.end);
        let get = get.revision(self.revision).limit(self.limit);
        let get = if self.keys_only { get.keys_only() } else { get };
        let response = with_retries(|| get.clone().into_future()).await?;
        Ok((response.pairs, response.more))
    }
}

/// The next key of two merged scans.
pub enum MergedEntry {
    OnlyLeft(KeyValue),
    OnlyRight(KeyValue),
    Both(KeyValue, KeyValue),
}

/// Pops the smallest key of two scans, or returns `None` if both are exhausted. [`Scan::is_ready`]
/// must be true for both.
pub fn merge_next(left: &mut Scan, right: &mut Scan) -> Option<MergedEntry> {
    let order = match (left.buffered.front(), right.buffered.front()) {
        (None, None) => return None,
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (Some(left_pair), Some(right_pair)) => left_pair.key.cmp(&right_pair.key),
    };

    match order {
        Ordering::Less => left.buffered.pop_front().map(MergedEntry::OnlyLeft),
        Ordering::Greater => right.buffered.pop_front().map(MergedEntry::OnlyRight),
        Ordering::Equal => {
            let left_pair = left.buffered.pop_front()?;
            let right_pair = right.buffered.pop_front()?;
            Some(MergedEntry::Both(left_pair, right_pair))
        }
    }
}

/// Returns the newest revision of a running cluster. The read stays within `range`, so that it also
/// works for a user who is limited to that prefix.
pub async fn latest_revision(client: &Client, range: &KeyRange) -> Result<i64, Error> {
    Ok(with_retries(|| client.kv().get(&range.start).count_only().into_future()).await?.revision)
}
