//! `tenure snapshot restore`: creates the data directory of a new cluster's member from a backup.
//! The flags are named as in etcdutl.

use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::{ArgAction, Args};
use tenure_data::backup::VerifiedBackup;
use tenure_data::bootstrap::{Bootstrap, DEFAULT_PEER_URL, Names};
use tenure_data::data_dir::DEFAULT_TOKEN;
use tenure_data::data_dir::FOREIGN_ENTRIES;
use tenure_data::ids::ClusterId;
use tenure_data::restore::{self, Plan, Restored};
use tenure_data::urls;

use super::BackupFile;
use crate::failure::Failure;
use crate::output::{self, progress, warn};

const EXAMPLES: &str = "\
Stop all members, and move their data directories aside. Run this command on one host. Then start
that member, and after it the others, with their usual flags.

The result is a new cluster with new IDs. It serves once former holders have had time to stop, after
at least 60 s. Their leases end, with their keys; alarms are not restored. To repair one member of a
running cluster, use `tenure member replace` instead.

The new cluster replaces that of the backup, whose members stop when they reach it at the peer URL of
one of them. For a copy beside a running cluster, pass --rehearsal.

As with etcd, you can also restore the same file on every member, with the same --initial-cluster.

Examples:
  tenure snapshot restore backup.db --data-dir /var/lib/tenure/data
  tenure snapshot restore backup.db --name a --data-dir /var/lib/tenure/data \\
      --initial-cluster a=http://a:2380,b=http://b:2380,c=http://c:2380 \\
      --initial-advertise-peer-urls http://a:2380";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// Backup file
    file: PathBuf,
    /// This member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The new cluster's members, as name=url,name=url [default: those in the server's flags]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// The new cluster's token, unless the server's flags have one
    #[arg(long, value_name = "TOKEN", default_value = DEFAULT_TOKEN)]
    initial_cluster_token: String,
    /// This member's peer URLs, as listed in --initial-cluster
    #[arg(long, value_name = "URL,...", default_value = DEFAULT_PEER_URL)]
    initial_advertise_peer_urls: String,
    /// Data directory to create; must be empty or absent [default: NAME.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory for the Raft log, if it is on a separate disk
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Declare this cluster lost too, such as one from an earlier restore, so that its members stop when
    /// they reach the new one; takes the hexadecimal ID
    #[arg(long, value_name = "CLUSTER-ID", value_parser = parse_cluster_id)]
    replaces: Option<ClusterId>,
    /// Never stop members of the backup's cluster, even at their peer URLs
    #[arg(long, conflicts_with = "replaces")]
    rehearsal: bool,
    /// Raise the revision by exactly N; the result must exceed every fencing token issued so far
    /// [default: as the server's --revision-skip says, at its first start]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: Option<i64>,
    /// Mark earlier revisions as compacted, so that old watches fail; required unless
    /// --bump-revision is 0
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    mark_compacted: bool,
}

impl Restore {
    pub fn run(self) -> Result<(), Failure> {
        // The revision is raised by default, so only an explicit 0 skips no revisions.
        if self.bump_revision != Some(0) && !self.mark_compacted {
            let text = "--bump-revision requires --mark-compacted, or watchers would wait for skipped revisions; \
                        pass --mark-compacted=true or --bump-revision=0";
            return Err(Failure::failed(text));
        }

        let started = Instant::now();
        let file = BackupFile::new(&self.file)?;
        // Validate the flags before the slow verification of the file.
        let bootstrap = self.bootstrap()?;
        let backup = file.verify()?;

        // As in the server, an empty flag counts as unset.
        let non_empty = |dir: &Option<PathBuf>| dir.clone().filter(|dir| !dir.as_os_str().is_empty());
        let plan = Plan {
            bootstrap,
            has_members: self.initial_cluster.is_some(),
            data_dir: non_empty(&self.data_dir).unwrap_or_else(|| format!("{}.etcd", self.name).into()),
            wal_dir: non_empty(&self.wal_dir),
            bump: self.bump_revision,
            mark_compacted: self.mark_compacted,
            replaces: self.replaces,
            is_rehearsal: self.rehearsal,
        };

        let bar = progress::ByteProgress::start("restoring", file.size);
        let restored = write_seed(&plan, &backup, bar.wrap_reader(file.open()?));
        drop(bar);
        let restored = restored.map_err(|error| match error {
            restore::Error::Backup(error) => Failure::from_backup_error(&self.file, &error),
            error => Failure::failed(format!("cannot restore {}: {error}", self.file.display())),
        })?;

        if non_empty(&self.data_dir).is_none() {
            warn(&format!(
                "without --data-dir, the data is in {}; a server with another data directory will not find it, \
                 and may found an empty cluster",
                plan.data_dir.display()
            ));
        }
        print_summary(&plan, &backup, &restored, started)
    }

    /// Builds the initial cluster configuration from the flags.
    fn bootstrap(&self) -> Result<Bootstrap, Failure> {
        let token = &self.initial_cluster_token;
        let peer_urls = urls::parse_peer_urls(&self.initial_advertise_peer_urls)
            .map_err(|reason| Failure::failed(format!("--initial-advertise-peer-urls: {reason}")))?;
        let bootstrap = match &self.initial_cluster {
            None => Bootstrap::single_member(&self.name, &peer_urls, token),
            Some(text) => Bootstrap::parse(text, Names::Required, &self.name, &peer_urls, token),
        };
        bootstrap.map_err(Failure::failed)
    }
}

fn parse_cluster_id(text: &str) -> Result<ClusterId, &'static str> {
    let id = u64::from_str_radix(text, 16);
    id.map(ClusterId).map_err(|_| "expected a hexadecimal cluster ID, as `tenure doctor` shows it")
}

/// Restores a backup, and gives the files to the server's user if this process runs as root.
pub fn write_seed(
    plan: &Plan,
    backup: &VerifiedBackup,
    input: impl io::Read,
) -> Result<Restored, restore::Error> {
    let directories = [Some(&plan.data_dir), plan.wal_dir.as_ref()].into_iter().flatten();
    let owners: Vec<_> = directories.map(|dir| (dir, intended_owner(dir))).collect();

    let restored = restore::restore(plan, backup, input)?;

    for (dir, owner) in owners {
        if let Some(Err(error)) = owner.map(|owner| change_owner(dir, owner)) {
            warn(&format!("cannot give {} to the server's user: {error}; run `chown -R`", dir.display()));
        }
    }
    Ok(restored)
}

/// Returns the user and group that should own the restored `dir`, if this process runs as root: the
/// owner of `dir`, or of its parent if it does not exist yet. The server usually runs as that user.
fn intended_owner(dir: &Path) -> Option<(u32, u32)> {
    let dir = std::path::absolute(dir).ok()?;
    let existing = dir.metadata().or_else(|_| dir.parent().unwrap_or(&dir).metadata()).ok()?;
    let is_root = rustix::process::geteuid().is_root();
    (is_root && existing.uid() != 0).then(|| (existing.uid(), existing.gid()))
}

/// Changes the owner of a tree, from its leaves up. Skips entries that the restore has not written.
fn change_owner(path: &Path, owner: (u32, u32)) -> io::Result<()> {
    if path.is_dir() {
        for entry in path.read_dir()? {
            let entry = entry?;
            let is_foreign = entry.file_name().to_str().is_some_and(|name| FOREIGN_ENTRIES.contains(&name));
            if !is_foreign && !entry.file_type()?.is_symlink() {
                change_owner(&entry.path(), owner)?;
            }
        }
    }
    lchown(path, Some(owner.0), Some(owner.1))
}

fn print_summary(
    plan: &Plan,
    backup: &VerifiedBackup,
    restored: &Restored,
    started: Instant,
) -> Result<(), Failure> {
    let machine = &backup.machine;
    output::print_line(&format!(
        "restored revision {} (keys: {}, leases: {}) into {} in {:.1} s",
        machine.revision(),
        machine.index().live_keys(),
        machine.leases().len(),
        plan.data_dir.display(),
        started.elapsed().as_secs_f64()
    ))?;

    for warning in &restored.warnings {
        warn(warning);
    }

    let cluster = ClusterId(backup.head.cluster);
    if let Some(named) = plan.replaces.filter(|named| *named != cluster) {
        warn(&format!("--replaces names cluster {named}, which is not the backup's cluster {cluster}"));
    }
    if !plan.is_rehearsal {
        warn(
            "stop the old cluster first; to repair one member of a running cluster, use `tenure member replace`",
        );
        let former = machine.members().iter().flat_map(|member| member.peer_urls.clone());
        warn(&format!(
            "members of cluster {cluster} stop if they return and reach the new cluster, so keep at least one of \
             their peer URLs ({}); to leave them running, restore with --rehearsal",
            former.collect::<Vec<_>>().join(", ")
        ));
    }
    for warning in restored.holders.warnings() {
        warn(&warning);
    }

    let mut flags = format!("--data-dir {}", plan.data_dir.display());
    if let Some(wal_dir) = &plan.wal_dir {
        flags += &format!(" --wal-dir {}", wal_dir.display());
    }
    output::print_line(&format!(
        "start it with {flags} and its usual flags, then the other members with empty data directories; \
         by default they serve after {} s, when former holders have stopped",
        restored.holders.wait.as_secs()
    ))
}
