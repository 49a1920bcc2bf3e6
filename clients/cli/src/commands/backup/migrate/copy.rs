//! One pass over both sides, which either makes the target equal to the source at one revision, or
//! only compares them. A pass reads the target's current keys, so it can continue the work of an
//! interrupted one.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};
use tenure_client::Client;
use tenure_client::proto::mvccpb::KeyValue;
use tenure_recipes::patroni::needs_legacy_auth;

use super::leases::Leases;
use super::retry::with_retries;
use super::source::{KeyRange, MergedEntry, Scan, ScanError, Source, merge_next};
use super::target::{WriteStats, Writer};
use crate::output::progress::KeyProgress;

/// Number of times that the cutover copies differences before it gives up.
pub const REPAIRS_MAX: usize = 2;
/// Both sides of a migration and its settings.
pub struct Migration {
    pub source: Source,
    pub target: Client,
    pub leases: Leases,
    pub range: KeyRange,
    /// Keep the target's keys that the source does not have.
    pub keep_others: bool,
}

/// The result of a copy pass.
#[derive(Debug, Default)]
pub struct CopyStats {
    pub keys: u64,
    pub bytes: u64,
    pub written: WriteStats,
    /// Number of the source's keys that were skipped because they are internal to the server.
    pub reserved: u64,
    /// The versions of Patroni's members that need `--legacy-etcd-auth` with a password.
    pub older_patroni_versions: BTreeSet<String>,
}

/// Number, size and checksum of one side's keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDigest {
    pub keys: u64,
    pub bytes: u64,
    pub sha256: String,
}

/// The result of a comparison.
pub struct Comparison {
    /// The source's revision that was compared.
    pub revision: i64,
    pub source: DataDigest,
    pub target: DataDigest,
    /// Number of keys that only the source has, and of keys whose value or lease differs.
    pub missing: u64,
    pub different: u64,
    /// Number of keys that only the target has.
    pub extra: u64,
    /// Number of keys that are missing at the target because their lease expired at the source.
    pub expired: u64,
    /// The first key that differs.
    pub first_difference: Option<String>,
}

impl Comparison {
    pub fn is_equal(&self) -> bool {
        self.missing + self.different + self.extra == 0
    }
}

impl Migration {
    /// Returns whether the target has no keys in the range, ignoring the server's internal ones.
    pub async fn target_is_empty(&self) -> Result<bool, ScanError> {
        let mut scan = self.scan_target();
        scan.fill().await?;
        Ok(scan.buffered.is_empty())
    }

    /// Returns a scan over the target's current keys in the migrated range.
    pub fn scan_target(&self) -> Scan {
        Source::Live(self.target.clone()).scan(&self.range, 0)
    }

    /// Makes the target equal to the source at `revision`. If `target_is_empty` is set, the target
    /// is not read.
    pub async fn copy(&self, revision: i64, target_is_empty: bool) -> Result<CopyStats, ScanError> {
        let total = self.source.count(&self.range, revision).await?;
        let bar = KeyProgress::start(if target_is_empty { "copying" } else { "updating" }, total);
        let mut source_scan = self.source.scan(&self.range, revision);
        let mut target_scan = if target_is_empty { Scan::empty() } else { self.scan_target() };
        let mut writer = Writer::new(self.target.clone());
        let mut copied = CopyStats::default();

        while let Some(entry) = self.next_entry(&mut source_scan, &mut target_scan).await? {
            match entry {
                MergedEntry::OnlyRight(_) if self.keep_others => {}
                MergedEntry::OnlyRight(pair) => writer.delete(pair.key).await?,
                MergedEntry::OnlyLeft(pair) => {
                    copied.count(&pair);
                    // A key whose lease has expired is not copied.
                    if let Some(lease) = self.leases.target_id(pair.lease) {
                        writer.put(pair, lease).await?;
                    }
                }
                MergedEntry::Both(source_pair, target_pair) => {
                    copied.count(&source_pair);
                    self.update_key(&mut writer, source_pair, &target_pair).await?;
                }
            }
            bar.set_progress(copied.keys, total);
        }

        writer.flush().await?;
        copied.written = writer.written;
        copied.reserved = source_scan.reserved;
        Ok(copied)
    }

    /// Queues the change that a key on both sides needs: a put if its value or lease differs, or a
    /// deletion if its lease has expired at the source.
    async fn update_key(
        &self,
        writer: &mut Writer,
        source_pair: KeyValue,
        target_pair: &KeyValue,
    ) -> Result<(), ScanError> {
        match self.leases.target_id(source_pair.lease) {
            Some(lease) if source_pair.value == target_pair.value && lease == target_pair.lease => {}
            Some(lease) => writer.put(source_pair, lease).await?,
            None => writer.delete(source_pair.key).await?,
        }
        Ok(())
    }

    /// Compares the target's current state with the source at `revision`. A missing key whose
    /// lease has expired at the source is no difference; that expiry is recorded in `leases`.
    pub async fn compare(&self, revision: i64) -> Result<Comparison, ScanError> {
        let total = self.source.count(&self.range, revision).await?;
        let bar = KeyProgress::start("comparing", total);
        let mut source_scan = self.source.scan(&self.range, revision);
        let mut target_scan = self.scan_target();

        let mut source_digest = DigestBuilder::default();
        let mut target_digest = DigestBuilder::default();
        let mut missing = 0;
        let mut different = 0;
        let mut extra = 0;
        let mut expired = 0;
        let mut first_difference = None;

        while let Some(entry) = self.next_entry(&mut source_scan, &mut target_scan).await? {
            let differing_key = match entry {
                MergedEntry::OnlyRight(_) if self.keep_others => None,
                MergedEntry::OnlyRight(pair) => {
                    target_digest.add(&pair);
                    extra += 1;
                    Some(pair.key)
                }
                MergedEntry::OnlyLeft(pair) if self.leases.has_expired(pair.lease).await? => {
                    expired += 1;
                    None
                }
                MergedEntry::OnlyLeft(pair) => {
                    source_digest.add(&pair);
                    missing += 1;
                    Some(pair.key)
                }
                MergedEntry::Both(source_pair, target_pair) => {
                    source_digest.add(&source_pair);
                    target_digest.add(&target_pair);
                    // A lease that has expired at the source has no target ID to compare.
                    let expected_lease = self.leases.target_id(source_pair.lease);
                    let same_lease = expected_lease.is_none_or(|lease| lease == target_pair.lease);
                    if source_pair.value == target_pair.value && same_lease {
                        None
                    } else {
                        different += 1;
                        Some(source_pair.key)
                    }
                }
            };
            if first_difference.is_none() {
                first_difference = differing_key.map(|key| key.escape_ascii().to_string());
            }
            bar.set_progress(source_digest.keys, total);
        }

        let source = source_digest.finish();
        let target = target_digest.finish();
        Ok(Comparison { revision, source, target, missing, different, extra, expired, first_difference })
    }

    /// Returns a key that was written or deleted at the source after `revision`, if there is one.
    /// Keys that ended with their lease do not count, because leases expire after clients stop.
    pub async fn first_change_after(&self, revision: i64) -> Result<Option<String>, ScanError> {
        let Source::Live(client) = &self.source else { return Ok(None) };
        let latest = self.source.revision(&self.range).await?;
        if latest == revision {
            return Ok(None);
        }

        let mut before = self.source.scan(&self.range, revision).keys_only();
        let mut after = self.source.scan(&self.range, latest).keys_only();
        loop {
            before.fill().await?;
            after.fill().await?;

            let changed = match merge_next(&mut before, &mut after) {
                None => return Ok(None),
                Some(MergedEntry::Both(old, new)) if old.mod_revision == new.mod_revision => continue,
                Some(MergedEntry::Both(_, pair) | MergedEntry::OnlyRight(pair)) => pair,
                Some(MergedEntry::OnlyLeft(pair)) => {
                    // The key was deleted. The scan has only keys, so read its lease separately.
                    let found =
                        with_retries(|| client.kv().get(&pair.key).revision(revision).into_future()).await?;
                    let lease = found.first().map_or(0, |pair| pair.lease);
                    if self.leases.has_expired(lease).await? {
                        continue;
                    }
                    pair
                }
            };
            return Ok(Some(changed.key.escape_ascii().to_string()));
        }
    }

    /// Returns the next entry of the two scans in key order. Whenever a source page is fetched, the
    /// leases of its keys are copied to the target, so that the keys can be attached to them.
    async fn next_entry(
        &self,
        source_scan: &mut Scan,
        target_scan: &mut Scan,
    ) -> Result<Option<MergedEntry>, ScanError> {
        while !source_scan.is_ready() {
            source_scan.fetch().await?;
            self.leases.copy_missing(source_scan.buffered.iter().map(|pair| pair.lease)).await?;
        }
        target_scan.fill().await?;
        Ok(merge_next(source_scan, target_scan))
    }
}

impl CopyStats {
    fn count(&mut self, pair: &KeyValue) {
        self.keys += 1;
        self.bytes += (pair.key.len() + pair.value.len()) as u64;
        self.older_patroni_versions
            .extend(patroni_version(pair).filter(|version| needs_legacy_auth(version)));
    }
}

/// Returns the version in a member key of Patroni, `NAMESPACE/SCOPE/members/NAME`.
fn patroni_version(pair: &KeyValue) -> Option<String> {
    if pair.key.rsplit(|byte| *byte == b'/').nth(1)? != b"members" {
        return None;
    }
    let member: serde_json::Value = serde_json::from_slice(&pair.value).ok()?;
    member.get("api_url")?;
    member["version"].as_str().map(str::to_owned)
}

#[derive(Default)]
struct DigestBuilder {
    keys: u64,
    bytes: u64,
    sha256: Sha256,
}

impl DigestBuilder {
    /// Adds a key-value pair to the digest. Length prefixes make the boundaries unambiguous.
    fn add(&mut self, pair: &KeyValue) {
        for part in [&pair.key, &pair.value] {
            self.sha256.update((part.len() as u64).to_be_bytes());
            self.sha256.update(part);
            self.bytes += part.len() as u64;
        }
        self.keys += 1;
    }

    fn finish(self) -> DataDigest {
        let sha256 = hex::encode(self.sha256.finalize());
        DataDigest { keys: self.keys, bytes: self.bytes, sha256 }
    }
}
