//! The subcommand `init`, which writes the seed of a new cluster without keys.

use std::path::PathBuf;

use clap::Args;
use tenure_data::backup::VerifiedBackup;
use tenure_data::bootstrap::{Bootstrap, DEFAULT_PEER_URL};
use tenure_data::data_dir::{self, DEFAULT_TOKEN};
use tenure_data::restore::{self, Plan};
use tenure_data::{init, urls};
use tenure_state::auth::{BACKUP, NAME_BYTES_MAX, ROOT};

use crate::commands::backup::snapshot::write_seed;
use crate::failure::Failure;
use crate::output::print_line;

const EXAMPLES: &str = "\
Members with --initial-cluster-state=wait never create a cluster by themselves, so lost disks or a
failed restore cannot give an empty one. Run this command once, on one host, while its member is
stopped. That member then creates the cluster in its --initial-cluster once a majority runs.

Do not run it at every start or deployment: after a loss of all data, it would create an empty cluster.

Examples:
  tenure init --data-dir /var/lib/tenure/data
  tenure init --data-dir /var/lib/tenure/data --auth --backup-user backup";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Init {
    /// The server's data directory; must be empty or absent
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory for the Raft log, if it is on a separate disk
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Enable authentication, with a user root that logs in by its client certificate
    #[arg(long)]
    auth: bool,
    /// Add another user with the role root and without a password; repeatable, and implies --auth
    #[arg(long, value_name = "NAME", value_parser = parse_user)]
    admin: Vec<String>,
    /// Add a user with the role tenure:backup and without a password; implies --auth
    #[arg(long, value_name = "NAME", value_parser = parse_user)]
    backup_user: Option<String>,
}

impl Init {
    pub fn run(self) -> Result<(), Failure> {
        let mut users = init::Users::from_iter(self.backup_user.map(|name| (name, BACKUP.to_owned())));
        users.extend(self.admin.into_iter().map(|name| (name, ROOT.to_owned())));
        if self.auth || !users.is_empty() {
            users.insert(ROOT.to_owned(), ROOT.to_owned());
        }

        // Accept the result of an earlier run, so that an interrupted installation can be repeated.
        if self.wal_dir.is_none() && init::unused_seed(&self.data_dir).is_some_and(|found| found == users) {
            return print_line(&format!("{} is initialized already, and unused", self.data_dir.display()));
        }

        let bytes = init::empty_backup(&users).map_err(Failure::failed)?;
        let backup = VerifiedBackup::verify(bytes.as_slice()).map_err(Failure::failed)?;

        // The server's flags replace this member at the first start.
        let peer_urls = urls::parse_peer_urls(DEFAULT_PEER_URL).map_err(Failure::failed)?;
        let plan = Plan {
            bootstrap: Bootstrap::single_member("default", &peer_urls, DEFAULT_TOKEN)
                .map_err(Failure::failed)?,
            has_members: false,
            data_dir: self.data_dir,
            wal_dir: self.wal_dir,
            bump: None,
            mark_compacted: true,
            replaces: None,
            is_rehearsal: false,
        };

        let dir = plan.data_dir.display();
        write_seed(&plan, &backup, bytes.as_slice()).map_err(|error| match error {
            restore::Error::DataDir(data_dir::Error::NotEmpty { path, found }) => Failure::failed(format!(
                "{} is not empty (it contains {found}); a cluster is initialized only once, so nothing was changed",
                path.display()
            )),
            error => Failure::failed(format!("cannot initialize {dir}: {error}")),
        })?;
        print_line(&format!(
            "initialized {dir}; start this member, and the others with empty data directories"
        ))
    }
}

fn parse_user(name: &str) -> Result<String, String> {
    match name.len() {
        1..=NAME_BYTES_MAX => Ok(name.to_owned()),
        length => Err(format!("a user name must have between 1 and {NAME_BYTES_MAX} bytes, got {length}")),
    }
}
