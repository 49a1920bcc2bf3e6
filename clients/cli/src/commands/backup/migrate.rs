//! The subcommand `migrate`, which copies an etcd cluster into Tenure, either while it runs or from
//! a snapshot file.
//!
//! ```text
//! source target            read and write keys
//! copy follow              one pass over both sides; later changes until the cutover
//! leases revisions         copy leases and keep them alive; raise the target's revision
//! cluster_wide rules       what belongs to no prefix: users (users, accounts) and policies
//! identity v2              detect a shared cluster ID; copy the keys of the v2 API
//! protection               refuse a target that is less protected than the source
//! writers verdict          find clients that still use the source; the last line and exit code
//! bolt etcd_file           read a bbolt database; interpret etcd's data in it
//! ```
//!
//! Keys are read and written through the etcd v3 API, so it can also copy back to etcd.

mod accounts;
mod bolt;
mod cluster_wide;
mod copy;
mod etcd_file;
mod flags;
mod follow;
mod identity;
mod leases;
mod policies;
mod protection;
mod retry;
mod revisions;
mod rules;
mod source;
mod target;
mod users;
mod v2;
mod verdict;
mod writers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_client::{Client, Options};

use crate::connection::certificates::Certificates;
use crate::connection::login::Login;
use crate::failure::Failure;
use crate::output::{self, warn};
use crate::signals::{self, Signals};
use cluster_wide::ClusterWide;
use copy::{Comparison, Migration, REPAIRS_MAX};
pub use etcd_file::EtcdFile;
pub use flags::Migrate;
use follow::{FollowOutcome, interrupted};
use leases::Leases;
use revisions::Revisions;
use rules::Existing;
use source::{KeyRange, ScanError, Source};
use v2::V2Keys;
use verdict::Gap;

/// Maximum number of passes. A pass restarts if its revision is compacted meanwhile.
const PASSES_MAX: usize = 5;

impl Migrate {
    /// Copies the source to the target, replicates later changes until the cutover, and verifies
    /// that both sides are equal. A signal starts the cutover while changes are followed, and fails
    /// the migration in any other step.
    pub async fn run(self) -> Result<(), Failure> {
        let mut signals = Signals::listen()?;
        let target = new_client(&self.to, &self.certificates, &self.login)?;
        let source_login = Login::new(self.access.from_user.clone());
        let source = self.open_source(&source_login, &target)?;

        check_reachable(&target, "target").await?;
        if let Source::Live(source) = &source {
            check_reachable(source, "source").await?;
        }
        interruptible(&mut signals, identity::check(&source, &target)).await?;

        let range = KeyRange::from_prefix(&self.prefix);
        let replaced_range = (!self.keep_others).then(|| range.clone());
        let leases = Leases::new(source.clone(), target.clone(), replaced_range);
        let migration = Migration { source, target, leases, range, keep_others: self.keep_others };

        interruptible(&mut signals, migration.source.check_access(&migration.range)).await?;
        interruptible(&mut signals, protection::check(&self, &migration.source, &migration.target)).await?;
        let mut v2_keys = interruptible(&mut signals, V2Keys::plan(&self, &migration, &source_login)).await?;
        let mut target_is_empty = interruptible(&mut signals, self.check_target(&migration)).await?;
        let cluster_wide = interruptible(&mut signals, self.copy_cluster_wide(&migration)).await?;

        let has_auth = self.access.from_user.is_some()
            || self.login.user()?.is_some()
            || cluster_wide.as_ref().is_some_and(ClusterWide::has_auth);
        let replaces_all = self.prefix.is_empty() && !self.keep_others;
        let revisions = Revisions::new(&migration, replaces_all, !self.no_raise);
        let mut revisions = interruptible(&mut signals, revisions).await?;

        // Copy, then follow the changes until the cutover. Start again if following misses any.
        let revision = loop {
            interruptible(&mut signals, revisions.raise(&migration, &v2_keys)).await?;
            let copy = self.copy(&migration, target_is_empty, has_auth);
            let copied_revision = interruptible(&mut signals, copy).await?;
            if self.once || matches!(migration.source, Source::File(_)) {
                break copied_revision;
            }

            if !self.until_caught_up {
                output::print_line(
                    "following changes at the source; press Ctrl-C or send SIGTERM to cut over",
                )?;
            }
            match migration.follow(copied_revision, self.until_caught_up, &mut signals).await? {
                FollowOutcome::Until(revision) => break revision,
                FollowOutcome::Incomplete(reason) => {
                    warn(&format!("{reason}; restarting the copy"));
                    target_is_empty = false;
                }
            }
        };

        // The first v2 key may have been written since the start.
        if matches!(v2_keys, V2Keys::None) && (self.prefix.is_empty() || self.prefix.starts_with('/')) {
            v2_keys = interruptible(&mut signals, V2Keys::plan(&self, &migration, &source_login)).await?;
        }
        let finish = self.finish(&migration, revision, &mut revisions, cluster_wide, v2_keys);
        interruptible(&mut signals, finish).await
    }

    /// Copies users and policies. Returns `None` for a partial migration, which omits them.
    async fn copy_cluster_wide(&self, migration: &Migration) -> Result<Option<ClusterWide>, Failure> {
        if !self.prefix.is_empty() {
            return Ok(None);
        }

        let existing = if self.again {
            Existing::Replace
        } else if self.keep_others {
            Existing::Merge
        } else {
            Existing::Refuse
        };
        let login = self.login.user()?.map(|(name, _)| name);
        ClusterWide::start(migration, existing, login).await.map(Some)
    }

    /// Opens the snapshot file, or creates a client for the source cluster.
    fn open_source(&self, login: &Login, target: &Client) -> Result<Source, Failure> {
        if let Some(file) = &self.from_snapshot {
            return Ok(Source::File(Arc::new(open_snapshot(file)?)));
        }

        let certificates = self.access.certificates();
        let source = new_client(self.from.as_deref().unwrap_or_default(), &certificates, login)?;
        Ok(Source::Live(require_distinct(source, target)?))
    }

    /// Returns whether the target is empty. Fails if the migration would overwrite or delete keys
    /// and neither `--again` nor `--keep-others` is set.
    async fn check_target(&self, migration: &Migration) -> Result<bool, Failure> {
        let empty = migration.target_is_empty().await.map_err(target_read_failure)?;
        if empty || self.again || self.keep_others {
            return Ok(empty);
        }

        // An interrupted run leaves a subset of the source's keys, which is safe to complete.
        let revision = migration.source.revision(&migration.range).await?;
        let comparison = compare_with_retries(migration, revision).await?;
        if comparison.different + comparison.extra == 0 {
            return Ok(false);
        }

        Err(Failure::failed(format!(
            "the target has {} keys that the source does not have and {} with different values (first key: {}); \
             nothing was written. Use --again to mirror the source, or --keep-others to keep the extra keys",
            comparison.extra,
            comparison.different,
            comparison.first_difference.unwrap_or_default()
        )))
    }

    /// Copies the source at its latest revision and returns that revision. Restarts the copy if the
    /// revision is compacted before the copy is complete.
    async fn copy(
        &self,
        migration: &Migration,
        mut target_is_empty: bool,
        checks_patroni: bool,
    ) -> Result<i64, Failure> {
        let started = Instant::now();
        for _ in 0..PASSES_MAX {
            let revision = migration.source.revision(&migration.range).await?;
            let copied = match migration.copy(revision, target_is_empty).await {
                Ok(copied) => copied,
                Err(ScanError::Compacted) => {
                    warn(&format!("revision {revision} was compacted at the source; restarting the copy"));
                    target_is_empty = false;
                    continue;
                }
                Err(ScanError::Failed(failure)) => return Err(failure),
            };

            // Leases without keys belong to no prefix, so only a full migration copies them.
            if self.prefix.is_empty() {
                migration.leases.copy_all().await?;
            }
            if copied.reserved > 0 {
                warn(&format!(
                    "skipped {} keys with the reserved prefix /_tenure/; sessions, grants and registered \
                     instances are not copied",
                    copied.reserved
                ));
            }
            if checks_patroni && !copied.older_patroni_versions.is_empty() {
                warn(&format!(
                    "Patroni {} works with a password only if all members of Tenure run with \
                     --legacy-etcd-auth; before the cutover, set that flag, give Patroni a client certificate, \
                     or upgrade it to 4.1.1",
                    Vec::from_iter(copied.older_patroni_versions).join(", ")
                ));
            }

            output::print_line(&format!(
                "copied revision {revision}: {} keys, {}, {} leases; written {}, removed {}, in {:.1} s",
                copied.keys,
                output::format_bytes(copied.bytes),
                migration.leases.count(),
                copied.written.puts,
                copied.written.deletes,
                started.elapsed().as_secs_f64()
            ))?;
            return Ok(revision);
        }

        Err(Failure::failed(format!(
            "the source was compacted during all {PASSES_MAX} copy attempts; pause its compaction and retry"
        )))
    }

    /// Brings everything up to date, compares both sides, and reports the result. Differences are
    /// copied up to `REPAIRS_MAX` times; fails if any remain. Also revokes the target's copies of
    /// expired leases.
    async fn finish(
        &self,
        migration: &Migration,
        mut revision: i64,
        revisions: &mut Revisions,
        mut cluster_wide: Option<ClusterWide>,
        mut v2_keys: V2Keys,
    ) -> Result<(), Failure> {
        let mut writer = None;
        if !self.once {
            if cluster_wide.is_some() {
                migration.leases.copy_all().await?;
            }
            writer = writers::find(migration, v2_keys.transfer(), self.quiet_period).await?;
        }

        let mut repairs = 0;
        let (comparison, later_change, v2_gaps) = loop {
            // The source's revision may have overtaken the target's during the migration.
            revisions.raise(migration, &v2_keys).await?;
            migration.leases.refresh().await?;
            let comparison = compare_with_retries(migration, revision).await?;

            if let Some(cluster_wide) = &mut cluster_wide {
                migration.leases.copy_all().await?;
                cluster_wide.copy().await?;
            }
            let v2_gaps = v2_keys.copy().await?;
            // This comes last, so that it covers the time that all other steps took.
            let later_change = match migration.first_change_after(comparison.revision).await {
                Ok(key) => key,
                Err(ScanError::Compacted) => Some("unknown, already compacted".to_owned()),
                Err(ScanError::Failed(failure)) => return Err(failure),
            };

            // With `--once`, the target only has to match the compared revision.
            let is_up_to_date = later_change.is_none() || self.once;
            if (comparison.is_equal() && is_up_to_date) || repairs == REPAIRS_MAX {
                break (comparison, later_change, v2_gaps);
            }

            match &later_change {
                Some(key) => {
                    warn(&format!("the source has changed (first key: {key}); copying the differences"))
                }
                None => warn(&format!("{}; copying the differences", comparison.describe_differences())),
            }
            let target_is_empty = false;
            let checks_patroni = false;
            revision = self.copy(migration, target_is_empty, checks_patroni).await?;
            repairs += 1;
        };

        migration.leases.revoke_expired().await?;
        comparison.report()?;

        let mut gaps = Vec::from_iter(writer.or(later_change).map(Gap::Writer));
        gaps.extend(cluster_wide.iter().flat_map(ClusterWide::report).map(Gap::Omitted));
        if matches!(&migration.source, Source::File(file) if !file.has_checksum) {
            gaps.push(Gap::Omitted("any writes that are only in etcd's log".to_owned()));
        }
        gaps.extend(v2_gaps);
        verdict::conclude(&gaps, comparison.revision, !self.once)
    }
}

impl Comparison {
    fn describe_differences(&self) -> String {
        format!(
            "missing at the target: {}, different: {}, only at the target: {} (first key: {})",
            self.missing,
            self.different,
            self.extra,
            self.first_difference.as_deref().unwrap_or("none")
        )
    }

    /// Prints the digests of both sides. Fails if they differ.
    fn report(&self) -> Result<(), Failure> {
        for (name, side) in [("source", &self.source), ("target", &self.target)] {
            let bytes = output::format_bytes(side.bytes);
            output::print_line(&format!("{name}  {} keys, {bytes}, sha256 {}", side.keys, side.sha256))?;
        }
        if self.expired > 0 {
            output::print_line(&format!(
                "not counted: {} keys whose leases expired during the migration",
                self.expired
            ))?;
        }

        if self.is_equal() {
            Ok(())
        } else {
            Err(Failure::failed(format!(
                "source and target differ: {}; stop all writers and rerun with --again",
                self.describe_differences()
            )))
        }
    }
}

/// Compares the target's current state with the source at `revision`, or at a newer revision if
/// that one is compacted.
async fn compare_with_retries(migration: &Migration, mut revision: i64) -> Result<Comparison, Failure> {
    for _ in 0..PASSES_MAX {
        match migration.compare(revision).await {
            Ok(comparison) => return Ok(comparison),
            Err(ScanError::Compacted) => revision = migration.source.revision(&migration.range).await?,
            Err(ScanError::Failed(failure)) => return Err(failure),
        }
    }
    Err(Failure::failed("the source was compacted during every comparison; pause its compaction and retry"))
}

fn target_read_failure(error: ScanError) -> Failure {
    match error {
        ScanError::Failed(failure) => failure,
        ScanError::Compacted => Failure::failed("the target was compacted during the read; retry"),
    }
}

/// Runs `work`, and fails if a signal arrives first.
async fn interruptible<T>(
    signals: &mut Signals,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        signal = signals.next() => Err(interrupted(signals::name(signal))),
        result = work => result,
    }
}

fn new_client(addresses: &str, certificates: &Certificates, login: &Login) -> Result<Client, Failure> {
    // A page of large values takes longer than a typical request.
    let options = Options {
        attempt_timeout: Duration::from_secs(20),
        request_timeout: Duration::from_secs(30),
        ..Options::default()
    };
    login.apply_to(certificates.client(addresses, options)?)
}

/// Checks that a member of the source or target (`side`) responds, without retries.
async fn check_reachable(client: &Client, side: &str) -> Result<(), Failure> {
    let mut errors = Vec::new();
    for member in client.status().await {
        match member.status {
            Ok(_) => return Ok(()),
            Err(error) => errors.push(error),
        }
    }

    if let Some(refusal) = errors.iter().find(|error| matches!(error, tenure_client::Error::Refused { .. })) {
        return Err(Failure::failed(format!("the {side} refuses the request: {refusal}")));
    }
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    Err(Failure::unreachable(format!("no member of the {side} is reachable: {}", errors.join(", "))))
}

/// Returns `source` unchanged, or an error if it shares an endpoint with `target`.
fn require_distinct(source: Client, target: &Client) -> Result<Client, Failure> {
    let normalize = |address: &str| {
        let address = address.rsplit_once("//").map_or(address, |(_, address)| address);
        address.replace("localhost", "127.0.0.1")
    };
    let targets: Vec<String> = target.endpoints().into_iter().map(normalize).collect();

    match source.endpoints().into_iter().find(|address| targets.contains(&normalize(address))) {
        Some(address) => Err(Failure::failed(format!("{address} is both source and target; set --to"))),
        None => Ok(source),
    }
}

fn open_snapshot(path: &std::path::Path) -> Result<EtcdFile, Failure> {
    let file = EtcdFile::open(path)?;
    if !file.has_checksum {
        warn(
            "the file is a database without a checksum, not a snapshot; it lacks the latest writes if etcd is \
             running or was killed, so start etcd and use `etcdctl snapshot save` if you can",
        );
    }
    Ok(file)
}
