//! One pass over both sides, which either makes the target equal to the source at one revision, or
//! only compares them. A pass reads the target's current keys, so it can continue the work of an
//! interrupted one.

use sha2::{Digest, Sha256};
use tenure_client::Client;
use tenure_client::proto::mvccpb::KeyValue;

use super::leases::Leases;
use super::source::{Broken, Source, Span, Step, Walk, patiently, step};
use super::target::{Writer, Written};
use crate::failure::Failure;
use crate::progress::Keys;

/// Both sides of a migration and its settings.
pub struct Sides {
    pub source: Source,
    pub target: Client,
    pub leases: Leases,
    pub span: Span,
    /// Keep the target's keys that the source does not have.
    pub keep_others: bool,
}

/// The result of a copy pass.
#[derive(Debug, Default)]
pub struct Copied {
    pub keys: u64,
    pub bytes: u64,
    pub written: Written,
    /// Number of the source's keys that were skipped because they are internal to the server.
    pub reserved: u64,
}

/// Number, size and checksum of one side's keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digested {
    pub keys: u64,
    pub bytes: u64,
    pub sha256: String,
}

/// The result of a comparison.
pub struct Comparison {
    pub source: Digested,
    pub target: Digested,
    /// Number of keys that only the source has, and of keys whose value or lease differs.
    pub missing: u64,
    pub different: u64,
    /// Number of keys that only the target has.
    pub others: u64,
    /// Number of keys that only the source has because their lease has ended meanwhile on either
    /// side.
    pub ended: u64,
    /// The first key that differs.
    pub first: Option<String>,
}

impl Comparison {
    pub fn agrees(&self) -> bool {
        self.missing + self.different + self.others == 0
    }
}

impl Sides {
    /// Returns whether the target has no keys in the range, ignoring the server's internal ones.
    pub async fn target_is_empty(&self) -> Result<bool, Broken> {
        let mut scan = self.target_walk();
        while !scan.is_ready() {
            scan.fetch().await?;
        }
        Ok(scan.held.is_empty())
    }

    pub fn target_walk(&self) -> Walk {
        Source::Live(self.target.clone()).walk(&self.span, 0)
    }

    /// Makes the target equal to the source at `revision`. If `empty` is set, the target has no
    /// keys yet and is not read.
    pub async fn copy(&self, revision: i64, empty: bool) -> Result<Copied, Broken> {
        let total = self.source.count(&self.span, revision).await?;
        let bar = Keys::start(if empty { "copying" } else { "updating" }, total);
        let mut source_scan = self.source.walk(&self.span, revision);
        let mut target_scan = if empty { Walk::nothing() } else { self.target_walk() };
        let mut writer = Writer::new(self.target.clone());
        let mut copied = Copied::default();

        while let Some(step) = self.next(&mut source_scan, &mut target_scan).await? {
            match step {
                Step::OnlyRight(_) if self.keep_others => {}
                Step::OnlyRight(pair) => writer.delete(pair.key).await?,
                Step::OnlyLeft(pair) => {
                    copied.count(&pair);
                    if let Some(lease) = self.leases.at_target(pair.lease) {
                        writer.put(pair, lease).await?;
                    }
                }
                Step::Both(source_pair, target_pair) => {
                    copied.count(&source_pair);
                    match self.leases.at_target(source_pair.lease) {
                        Some(lease)
                            if source_pair.value != target_pair.value || lease != target_pair.lease =>
                        {
                            writer.put(source_pair, lease).await?;
                        }
                        Some(_) => {}
                        None => writer.delete(source_pair.key).await?,
                    }
                }
            }
            bar.at(copied.keys, total);
        }

        writer.flush().await?;
        copied.written = writer.written;
        copied.reserved = source_scan.reserved;
        Ok(copied)
    }

    /// Compares the target's current state with the source at `revision`.
    pub async fn compare(&self, revision: i64) -> Result<Comparison, Broken> {
        let total = self.source.count(&self.span, revision).await?;
        let bar = Keys::start("comparing", total);
        let mut source_scan = self.source.walk(&self.span, revision);
        let mut target_scan = self.target_walk();

        let mut source = Sum::default();
        let mut target = Sum::default();
        let mut missing = 0;
        let mut different = 0;
        let mut extra = 0;
        let mut expired = 0;
        let mut first = None;

        while let Some(step) = self.next(&mut source_scan, &mut target_scan).await? {
            let differing_key = match step {
                Step::OnlyRight(_) if self.keep_others => None,
                Step::OnlyRight(pair) => {
                    target.add(&pair);
                    extra += 1;
                    Some(pair.key)
                }
                Step::OnlyLeft(pair) if self.has_ended(&pair).await? => {
                    expired += 1;
                    None
                }
                Step::OnlyLeft(pair) => {
                    source.add(&pair);
                    missing += 1;
                    Some(pair.key)
                }
                Step::Both(source_pair, target_pair) => {
                    source.add(&source_pair);
                    target.add(&target_pair);
                    let same = source_pair.value == target_pair.value
                        && self
                            .leases
                            .at_target(source_pair.lease)
                            .is_none_or(|lease| lease == target_pair.lease);
                    different += u64::from(!same);
                    (!same).then_some(source_pair.key)
                }
            };
            if first.is_none() {
                first = differing_key.map(|key| key.escape_ascii().to_string());
            }
            bar.at(source.keys, total);
        }

        let source = source.digested();
        let target = target.digested();
        Ok(Comparison { source, target, missing, different, others: extra, ended: expired, first })
    }

    /// Returns the next key of both sides. Its lease has been copied before.
    async fn next(&self, source_scan: &mut Walk, target_scan: &mut Walk) -> Result<Option<Step>, Broken> {
        while !source_scan.is_ready() {
            source_scan.fetch().await?;
            self.leases.learn(source_scan.held.iter().map(|pair| pair.lease)).await?;
        }
        while !target_scan.is_ready() {
            target_scan.fetch().await?;
        }
        Ok(step(source_scan, target_scan))
    }

    /// Returns whether a key is missing at the target because its lease has ended.
    async fn has_ended(&self, pair: &KeyValue) -> Result<bool, Failure> {
        let id = match self.leases.at_target(pair.lease) {
            Some(0) => return Ok(false),
            None => return Ok(true),
            Some(id) => id,
        };

        let leases = self.target.leases();
        Ok(patiently(|| async { leases.time_to_live(id).await }).await?.is_none())
    }
}

impl Copied {
    fn count(&mut self, pair: &KeyValue) {
        self.keys += 1;
        self.bytes += (pair.key.len() + pair.value.len()) as u64;
    }
}

#[derive(Default)]
struct Sum {
    keys: u64,
    bytes: u64,
    sha256: Sha256,
}

impl Sum {
    /// Adds a key and its value. Their lengths are hashed too, so that moving bytes from one to the
    /// other changes the checksum.
    fn add(&mut self, pair: &KeyValue) {
        for part in [&pair.key, &pair.value] {
            self.sha256.update((part.len() as u64).to_be_bytes());
            self.sha256.update(part);
            self.bytes += part.len() as u64;
        }
        self.keys += 1;
    }

    fn digested(self) -> Digested {
        let sha256 = self.sha256.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        Digested { keys: self.keys, bytes: self.bytes, sha256 }
    }
}
