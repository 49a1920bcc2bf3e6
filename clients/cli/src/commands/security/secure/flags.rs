//! The options of `tenure secure`.

use std::path::{Path, PathBuf};

use clap::Args;

use super::ca::{self, DAYS_DEFAULT};
use super::host::{Host, parse_host};
use super::lines::quote_yaml;
use super::rotation::Step;

const EXAMPLES: &str = "\
Writes a CA, a directory for each host with its certificate and configuration file, and a client
certificate for the administrator, root. The common name of a client certificate is its user name.

Rerunning the command adds missing files, and renews the certificates that expire within 30 days or
the last tenth of their lifetime. To renew one earlier, remove it and its key, and repeat the command
that created it, with its --names or --users. Servers reload the files without a restart. To use your
own CA, first put its ca.crt and ca.key into the output directory. Nothing is written unless all new
and existing certificates verify against the CA.

With --bundle, each directory also has a script that sets up its host, with hourly backups. To add
or replace a host, rerun the command with all current members; it updates their lists. To rotate to
a CA of your own, put it into .next-ca.crt and .next-ca.key before --rotate-ca trust.

Examples:
  tenure secure --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --bundle \\
      --backup-to s3:backups --rclone-config rclone.conf
  tenure secure --hosts 10.0.0.1,10.0.0.2,10.0.0.3
  tenure secure --users patroni,deploy \\
      --hosts a=db1.example:2379,b=db2.example:2379,c=db3.example:2379
  tenure secure --users backup
  tenure secure                     # renew what is due
  tenure secure --rotate-ca trust";

const INSTALLED_IN_DEFAULT: &str = "/etc/tenure";
/// Common name of the members' certificates. Members accept no other one from each other, because a
/// client's certificate comes from the same CA.
pub const MEMBER_COMMON_NAME: &str = "tenure-member";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Secure {
    /// Advertised host names or addresses of all members; the peer port is PORT plus 1
    #[arg(long, value_name = "[NAME=]HOST[:PORT],...", value_delimiter = ',', value_parser = parse_host)]
    pub(super) hosts: Vec<Host>,
    /// Additional names for every member's certificate, such as that of a load balancer
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub(super) names: Vec<String>,
    /// Users to create client certificates for, in addition to root
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = parse_user_name)]
    pub(super) users: Vec<String>,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "tenure-secure")]
    pub(super) out: PathBuf,
    /// Directory in which a member's files will be installed on its host [default: /etc/tenure]
    #[arg(long, value_name = "DIR")]
    pub(super) installed_in: Option<PathBuf>,
    /// Data directory on each host [default: that of earlier runs in the output directory, or
    /// /var/lib/tenure/data]
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Lifetime of the certificates, in days; renewals and a bundle keep the earlier one [default: 1825]
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=i64::from(ca::VALIDITY_DAYS)))]
    pub(super) days: Option<u32>,
    /// The lifetime of a bundle's earlier certificates.
    #[arg(skip)]
    pub(super) earlier_days: Option<u32>,
    #[command(flatten)]
    pub(super) bundle: BundleArgs,
}

#[derive(Args)]
pub struct BundleArgs {
    /// Also set up backups and metrics (on PORT plus 2), and write an install script for each host.
    /// Later runs in the output directory keep the hosts and all options
    #[arg(long, requires = "hosts")]
    pub bundle: bool,
    /// Destination to which each host copies its backups with rclone: REMOTE:PATH, or the absolute
    /// path of a mounted volume
    #[arg(long, value_name = "REMOTE", requires = "bundle", value_parser = parse_destination)]
    pub backup_to: Option<String>,
    /// Configuration file of rclone that defines the remote; each host gets a copy
    #[arg(long, value_name = "FILE", requires = "bundle")]
    pub rclone_config: Option<PathBuf>,
    /// Let a bundle's alerts name their services, hosts, elections, locks and jobs. Anyone who reaches
    /// the metrics port can then read those names
    #[arg(long)]
    pub metrics_protected_names: bool,
    /// Take one step of replacing a bundle's CA; update all hosts and clients after each
    #[arg(long, value_enum, value_name = "STEP")]
    pub rotate_ca: Option<Step>,
}

impl Secure {
    pub(super) fn installed_in(&self) -> &Path {
        self.installed_in.as_deref().unwrap_or(Path::new(INSTALLED_IN_DEFAULT))
    }

    /// Returns the lifetime of new certificates.
    pub(super) fn days(&self) -> u32 {
        self.days.or(self.earlier_days).unwrap_or(DAYS_DEFAULT)
    }

    /// Returns the value of `initial-cluster` as a YAML scalar.
    pub(super) fn initial_cluster(&self) -> String {
        let members = self.hosts.iter().map(|host| format!("{}={}", host.name, host.peer_url(&host.address)));
        quote_yaml(&members.collect::<Vec<_>>().join(","))
    }
}

/// Validates a user name, which also becomes the file name of the user's certificate.
fn parse_user_name(name: &str) -> Result<String, String> {
    match name {
        "" => Err("the name is empty".to_owned()),
        "ca" | MEMBER_COMMON_NAME => Err("this name is reserved for the cluster's certificates".to_owned()),
        name if name.contains('/') || name.starts_with('.') => {
            Err("the name must not contain / or start with a dot".to_owned())
        }
        name => Ok(name.to_owned()),
    }
}

fn parse_destination(text: &str) -> Result<String, String> {
    let is_destination = text.starts_with('/') || (text.contains(':') && !text.starts_with('-'));
    if !is_destination || text.contains(char::is_control) {
        return Err("expected REMOTE:PATH or an absolute path".to_owned());
    }
    Ok(text.to_owned())
}
