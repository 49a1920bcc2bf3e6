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
Run it once for each member of the new cluster, on that member's machine, with the same file and the same flags but the member's own
--name, --initial-advertise-peer-urls and --data-dir. Then start all of them with the same flags. Leases begin anew with their full
time; alarms and members of the old cluster stay behind. Let no member of the old cluster run any more, or let clients not reach it.

Examples:
  tenure snapshot restore backup.db --data-dir /var/lib/tenure
  tenure snapshot restore backup.db --name a --data-dir /var/lib/tenure \\
      --initial-cluster a=http://10.0.1.1:2380,b=http://10.0.1.2:2380,c=http://10.0.1.3:2380 \\
      --initial-advertise-peer-urls http://10.0.1.1:2380";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// The saved file
    file: PathBuf,
    /// This member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The new cluster's members, as name=url,name=url [default: this member alone]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Part of the new cluster's id, the same for all its members [default: from the file's own hash]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
    /// This member's peer URLs, as --initial-cluster has them
    #[arg(long, value_name = "URL,...", default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// A directory that is empty or not there yet [default: NAME.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The Raft log, if on a disk of its own
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Skip exactly N revisions, which must lead beyond every fencing token issued so far [default: the cluster continues at
    /// the time of its first start, in microseconds since 1970]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: Option<i64>,
    /// Take all before the new revision for compacted, so that who watches from before learns it; needed with a bump
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    mark_compacted: bool,
}

impl Restore {
    pub fn run(self) -> Result<(), Failure> {
        if self.bump_revision != Some(0) && !self.mark_compacted {
            let text = "--bump-revision without --mark-compacted would have watchers wait for revisions that never come; \
                        give --mark-compacted=true, or --bump-revision=0";
            return Err(Failure::failed(text));
        }
        let began = Instant::now();
        let file = BackupFile::at(&self.file)?;
        // Report invalid flags before the whole file is read.
        self.bootstrap("not known yet")?;
        let survey = file.survey()?;
        let token = self.initial_cluster_token.clone().unwrap_or_else(|| token_of(&survey));
        // As in the server, an empty flag counts as left out.
        let given = |dir: &Option<PathBuf>| dir.clone().filter(|dir| !dir.as_os_str().is_empty());
        let plan = Plan {
            bootstrap: self.bootstrap(&token)?,
            data_dir: given(&self.data_dir).unwrap_or_else(|| format!("{}.etcd", self.name).into()),
            wal_dir: given(&self.wal_dir),
            bump: self.bump_revision,
            mark_compacted: self.mark_compacted,
        };
        let bar = progress::Bytes::start("restoring", file.size);
        let restored = restore::restore(&plan, &survey, bar.follow(file.open()?));
        drop(bar);
        let restored = restored.map_err(|error| match error {
            restore::Error::Backup(error) => Failure::of_backup(&self.file, &error),
            error => Failure::failed(format!("cannot restore {}: {error}", self.file.display())),
        })?;
        tell(&self, &survey, &restored, began)
    }

    /// Returns the new cluster that these flags describe.
    fn bootstrap(&self, token: &str) -> Result<Bootstrap, Failure> {
        let peer_urls = urls::peer_urls(&self.initial_advertise_peer_urls)
            .map_err(|why| Failure::failed(format!("--initial-advertise-peer-urls: {why}")))?;
        let bootstrap = match &self.initial_cluster {
            None => Bootstrap::alone(&self.name, &peer_urls, token),
            Some(text) => Bootstrap::parse(text, Names::All, &self.name, &peer_urls, token),
        };
        bootstrap.map_err(Failure::failed)
    }
}

/// Returns a cluster token derived from the file's hash. It is unique to this backup, and all
/// members compute the same one without coordination.
fn token_of(survey: &VerifiedBackup) -> String {
    let hex: String = survey.whole.sha256.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("restored-{hex}")
}

fn tell(
    asked: &Restore,
    survey: &VerifiedBackup,
    restored: &Restored,
    began: Instant,
) -> Result<(), Failure> {
    let Restored { identity, data_dir, revision } = restored;
    let machine = &survey.machine;
    output::say(&format!(
        "restored revision {} (keys: {}, leases: {}) into {} in {:.1} s",
        machine.revision(),
        machine.index().live_keys(),
        machine.leases().len(),
        data_dir.display(),
        began.elapsed().as_secs_f64()
    ))?;
    let (count, rest) = match identity.first_members.len() {
        1 => ("of one member".to_owned(), ""),
        members => (
            format!("of {members} members"),
            "; restore the other members from the same file before you start any",
        ),
    };
    output::say(&format!(
        "member {} of the new cluster {} {count}, which begins at revision {revision}",
        identity.member, identity.cluster
    ))?;
    if asked.bump_revision.is_none() {
        warn("the first start raises the revision to the current time; check the members' clocks");
    }
    output::say(&format!("start it with --name {} --data-dir {}{rest}", asked.name, data_dir.display()))
}
