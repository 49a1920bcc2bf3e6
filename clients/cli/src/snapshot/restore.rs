//! `tenure snapshot restore`: creates the data directory of a new cluster's member from a backup.
//! The flags are named as in etcdutl.

use std::path::PathBuf;
use std::time::Instant;

use clap::{ArgAction, Args};
use tenure_data::backup::VerifiedBackup;
use tenure_data::bootstrap::{Bootstrap, Names};
use tenure_data::restore::{self, Plan, Restored};
use tenure_data::urls;

use super::BackupFile;
use crate::failure::Failure;
use crate::running::warn;
use crate::{output, progress};

const EXAMPLES: &str = "\
Run this on each member of the new cluster with the same file and flags, changing only --name,
--initial-advertise-peer-urls and --data-dir. Then start all members with those flags. Leases
restart with their full TTL; alarms and the old membership are not restored. Stop all members of the
old cluster first. To repair one member of a running cluster, use `tenure member replace` instead.

Examples:
  tenure snapshot restore backup.db --data-dir /var/lib/tenure
  tenure snapshot restore backup.db --name a --data-dir /var/lib/tenure \\
      --initial-cluster a=http://10.0.1.1:2380,b=http://10.0.1.2:2380,c=http://10.0.1.3:2380 \\
      --initial-advertise-peer-urls http://10.0.1.1:2380";

const DEFAULT_PEER_URL: &str = "http://localhost:2380";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// Backup file
    file: PathBuf,
    /// This member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The new cluster's members, as name=url,name=url [default: this member alone]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Token from which the cluster ID is derived; must match on all members [default: derived from
    /// the file's hash]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
    /// This member's peer URLs, as listed in --initial-cluster
    #[arg(long, value_name = "URL,...", default_value = DEFAULT_PEER_URL)]
    initial_advertise_peer_urls: String,
    /// Data directory to create; must be empty or absent [default: NAME.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory for the Raft log, if it is on a separate disk
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Raise the revision by exactly N; the result must exceed every fencing token issued so far
    /// [default: raise it to the Unix time of the first start, in microseconds]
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
        // Validate the flags with a placeholder token before the slow verification of the file.
        self.bootstrap("not known yet")?;
        let backup = file.verify()?;

        let token = self.initial_cluster_token.clone().unwrap_or_else(|| default_token(&backup));
        // As in the server, an empty flag counts as unset.
        let non_empty = |dir: &Option<PathBuf>| dir.clone().filter(|dir| !dir.as_os_str().is_empty());
        let plan = Plan {
            bootstrap: self.bootstrap(&token)?,
            data_dir: non_empty(&self.data_dir).unwrap_or_else(|| format!("{}.etcd", self.name).into()),
            wal_dir: non_empty(&self.wal_dir),
            bump: self.bump_revision,
            mark_compacted: self.mark_compacted,
        };

        let bar = progress::ByteProgress::start("restoring", file.size);
        let restored = restore::restore(&plan, &backup, bar.wrap_reader(file.open()?));
        drop(bar);
        let restored = restored.map_err(|error| match error {
            restore::Error::Backup(error) => Failure::from_backup_error(&self.file, &error),
            error => Failure::failed(format!("cannot restore {}: {error}", self.file.display())),
        })?;

        print_summary(&self, &backup, &restored, started)
    }

    /// Builds the initial cluster configuration from the flags and the cluster `token`.
    fn bootstrap(&self, token: &str) -> Result<Bootstrap, Failure> {
        let peer_urls = urls::parse_peer_urls(&self.initial_advertise_peer_urls)
            .map_err(|reason| Failure::failed(format!("--initial-advertise-peer-urls: {reason}")))?;
        let bootstrap = match &self.initial_cluster {
            None => Bootstrap::single_member(&self.name, &peer_urls, token),
            Some(text) => Bootstrap::parse(text, Names::Required, &self.name, &peer_urls, token),
        };
        bootstrap.map_err(Failure::failed)
    }
}

/// Returns a cluster token derived from the file's hash. It is unique to this backup, and all
/// members compute the same one without coordination.
fn default_token(backup: &VerifiedBackup) -> String {
    let hex: String = backup.summary.sha256.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("restored-{hex}")
}

fn print_summary(
    args: &Restore,
    backup: &VerifiedBackup,
    restored: &Restored,
    started: Instant,
) -> Result<(), Failure> {
    let Restored { identity, data_dir, revision } = restored;
    let machine = &backup.machine;
    output::print_line(&format!(
        "restored revision {} (keys: {}, leases: {}) into {} in {:.1} s",
        machine.revision(),
        machine.index().live_keys(),
        machine.leases().len(),
        data_dir.display(),
        started.elapsed().as_secs_f64()
    ))?;

    let members = identity.first_members.len();
    output::print_line(&format!(
        "member {} of the new cluster {} begins at revision {revision} (cluster size: {members})",
        identity.member, identity.cluster
    ))?;

    if args.bump_revision.is_none() {
        warn("the first start raises the revision to the current time; check the members' clocks");
    }

    warn(
        "stop the old cluster first; to repair one member of a running cluster, use `tenure member replace`",
    );

    let hint = if members == 1 {
        ""
    } else {
        "; restore all members from the same file before starting any of them"
    };
    let mut flags = format!("--name {} --data-dir {}", args.name, data_dir.display());
    if let Some(wal_dir) = args.wal_dir.as_ref().filter(|dir| !dir.as_os_str().is_empty()) {
        flags += &format!(" --wal-dir {}", wal_dir.display());
    }
    if args.initial_advertise_peer_urls != DEFAULT_PEER_URL {
        flags += &format!("; its peer URLs are {}", args.initial_advertise_peer_urls);
    }
    output::print_line(&format!("start it with {flags}{hint}"))
}
