//! The subcommand `drain`, which stops routing new traffic to an instance or a host, and moves
//! the host's leaders.

use std::time::Duration;

use clap::Args;
use tenure_client::whole_seconds;
use tenure_proto::tenure::v1::set_instance_request::Change;

use super::host_drain::HostDrain;
use super::selection::Selection;
use crate::connection::Endpoints;
use crate::duration;
use crate::failure::Failure;

/// Bounds of the time that a leader gets to hand over. A short deadline is meant for the instances.
const MOVE_S: std::ops::RangeInclusive<i64> = 30..=3_600;

const EXAMPLES: &str = "\
The instance stays drained after the deadline and after a restart, until `tenure undrain`.

With --host, drains the instances that are registered there now, and moves the host's leaders to other
candidates. A candidate is on the host if its label `host` or its value names it. If a service's policy
refuses, no successor answers, or an election would lose its quorum without the drained hosts, the
rest is still drained, and the exit code is 1.

With --keep, the host itself stays drained: new instances start drained, and its candidates lead only
if no other can. Unless a service is named, that needs the role tenure:operator and the permission to
write all services and elections.

--wait returns when ready leaders elsewhere have taken over, and the instances have had 8s or an explicit --deadline
to finish their requests. It names the locks and runs that are still held there. A leader gets 30s to
hand over, or a longer --deadline.

Examples:
  tenure drain web web-7 --deadline 2m --reason 'new kernel'
  tenure undrain web web-7
  tenure drain --host node-7 --keep --wait && ssh node-7 reboot
  tenure undrain --host node-7";

/// Time for the requests in flight, unless the user sets one.
const DEADLINE: Duration = Duration::from_mins(5);
/// Time that `--wait` allows instead, in which clients with DNS learn of the drain.
const WAIT_FOR_CLIENTS: Duration = Duration::from_secs(8);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Drain {
    #[command(flatten)]
    selection: Selection,
    /// Also drain the instances and candidates that start on the host later, until `tenure undrain --host`
    #[arg(long, requires = "host", conflicts_with = "id")]
    keep: bool,
    /// Return only when the host serves no traffic and leads nothing
    #[arg(long, requires = "host", conflicts_with = "id")]
    wait: bool,
    /// Leave the host's leaders and candidates alone
    #[arg(long, requires = "host", conflicts_with = "id")]
    services_only: bool,
    /// Grace period for in-flight requests [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    deadline: Option<Duration>,
    /// Reason to display with the instance
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// Drain even if fewer instances would remain than the service's policy requires
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Drain {
    pub async fn run(self) -> Result<(), Failure> {
        let drain = tenure_client::proto::tenure::v1::Drain {
            deadline_s: whole_seconds(self.deadline.unwrap_or(DEADLINE)).max(1),
            reason: self.reason,
            persistent: true,
            ..Default::default()
        };
        let Some(host) = self.selection.host() else {
            return self.selection.update_one(&self.endpoints, Change::Drain(drain), self.force).await;
        };

        let host_drain = HostDrain {
            client: self.endpoints.client()?,
            host,
            with_leaders: !self.services_only && self.selection.service.is_none(),
            selection: self.selection,
            drain,
            keep: self.keep,
            force: self.force,
            wait: self.wait.then(|| self.deadline.unwrap_or(WAIT_FOR_CLIENTS)),
            move_deadline_s: self
                .deadline
                .map_or(0, |deadline| whole_seconds(deadline).clamp(*MOVE_S.start(), *MOVE_S.end())),
        };
        host_drain.run().await
    }
}
