//! The options of `tenure migrate`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::connection::certificates::Certificates;
use crate::connection::login::Login;
use crate::duration;

const EXAMPLES: &str = "\
Copies users, roles, policies, keys and leases at one revision, then replicates each change. Ctrl-C or SIGTERM
starts the cutover: pending changes are written and both sides are compared. The target assigns its
own revisions and versions. A Tenure target first raises its revision above the source's, so that
fencing tokens keep increasing. It also compacts its history, unless --prefix or --keep-others
preserves existing data. The new revision has at most 14 digits; for clients that keep revisions in
32 bits, first start all members of the target with --revision-skip N.

Leases keep their IDs unless the target already uses them. They get their remaining TTL, or the full
TTL if more than half remains, and are renewed for as long as they are renewed at the source.

The v2 keys of a running source are copied at the cutover, with their remaining TTLs, if both sides
run with --enable-v2.

Exits with 1 if keys were left behind, or if a client still writes to the source or renews a lease
there at the cutover.

Passwords can be copied from a snapshot file, but not from a running etcd; existing users get them
only with --again. Users, roles and policies that only the target has are kept. The last line names
everything that was not copied.

To cut over: stop the writers, Ctrl-C, wait for \"both sides agree\", start the writers with the new addresses.

Examples:
  tenure migrate --from 10.0.0.9:2379 --to 127.0.0.1:2379
  tenure migrate --from 10.0.0.9:2379 --prefix config/ --once
  tenure migrate --from-snapshot backup.db
  tenure migrate --from 127.0.0.1:2379 --to 10.0.0.9:2379 \\
      --again --until-caught-up    # roll back";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Migrate {
    /// Client addresses of the source etcd cluster, separated by commas
    #[arg(long, value_name = "HOST:PORT,...", required_unless_present = "from_snapshot")]
    pub(super) from: Option<String>,
    /// Snapshot from `etcdctl snapshot save`, or the member/snap/db file of a stopped etcd
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "once", "until_caught_up"])]
    pub(super) from_snapshot: Option<PathBuf>,
    /// Client addresses of the members to copy to, separated by commas
    #[arg(
        long,
        visible_alias = "endpoints",
        value_name = "HOST:PORT,...",
        env = "TENURE_ENDPOINTS",
        default_value = "127.0.0.1:2379"
    )]
    pub(super) to: String,
    /// Copy only keys with this prefix
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub(super) prefix: String,
    /// Exit after the initial copy, without replicating later changes
    #[arg(long, conflicts_with = "until_caught_up")]
    pub(super) once: bool,
    /// Cut over automatically once the target has caught up
    #[arg(long)]
    pub(super) until_caught_up: bool,
    /// Resynchronize a non-empty target: overwrite differing keys, permissions, passwords and policies,
    /// and delete keys that are not in the source
    #[arg(long)]
    pub(super) again: bool,
    /// Overwrite differing keys, but keep keys and permissions that are not in the source
    #[arg(long, conflicts_with = "again")]
    pub(super) keep_others: bool,
    /// Do not raise the target's revision or compact its history. Fencing tokens may go backwards, so
    /// resources that check them must be reset
    #[arg(long)]
    pub(super) no_raise: bool,
    /// Copy even if the source requires authentication or a client certificate, and the target does not
    #[arg(long)]
    pub(super) allow_unprotected: bool,
    /// Do not copy v2 keys, and succeed without them
    #[arg(long)]
    pub(super) skip_v2: bool,
    /// Time for which the cutover waits for a write or renewal at the source; 0 disables this check
    /// [default: until 5s before the last TTL of up to 120s ends]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with_all = ["once", "from_snapshot"])]
    pub(super) quiet_period: Option<Duration>,
    #[command(flatten)]
    pub(super) certificates: Certificates,
    #[command(flatten)]
    pub(super) login: Login,
    #[command(flatten)]
    pub(super) access: SourceCredentials,
}

/// Access to the source. The flags without `from` are for the target.
#[derive(Args)]
pub struct SourceCredentials {
    /// User to authenticate as at the source
    #[arg(long, value_name = "NAME[:PASSWORD]", conflicts_with = "from_snapshot")]
    pub(super) from_user: Option<String>,
    /// Trusted CA certificates for the source
    #[arg(long, value_name = "FILE", conflicts_with = "from_snapshot")]
    pub(super) from_cacert: Option<PathBuf>,
    /// Certificate to present to the source
    #[arg(long, value_name = "FILE", requires = "from_key", conflicts_with = "from_snapshot")]
    pub(super) from_cert: Option<PathBuf>,
    /// Private key for --from-cert
    #[arg(long, value_name = "FILE", requires = "from_cert", conflicts_with = "from_snapshot")]
    pub(super) from_key: Option<PathBuf>,
}

impl SourceCredentials {
    pub(super) fn certificates(&self) -> Certificates {
        Certificates::new(self.from_cacert.clone(), self.from_cert.clone(), self.from_key.clone())
    }
}
