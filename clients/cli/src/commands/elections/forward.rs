//! The subcommand `forward`, which passes TCP connections to the leader of an election.

use std::net::SocketAddr;

use clap::Args;
use rustix::process::Signal;

use crate::connection::Endpoints;
use crate::connection::patience::Patience;
use crate::failure::Failure;
use crate::forwarder::{Forwarder, parse_address};
use crate::output::warn;
use crate::signals::Signals;

const EXAMPLES: &str = "\
Passes each connection to the host and port in the leader's value. During a change of leader, and
while the new one starts, a connection waits for up to 30s. Those to a former leader are closed. While
the cluster is down, the last leader stays. It listens once it has reached the cluster, and for 5s
after SIGTERM.

Examples:
  tenure forward db/main --listen 127.0.0.1:5432";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Forward {
    /// Name of the election
    name: String,
    /// Address at which to accept connections, such as 127.0.0.1:5432
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    listen: SocketAddr,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Forward {
    pub async fn run(self) -> Result<(), Failure> {
        let mut signals = Signals::listen()?;
        let forwarder = Forwarder::new(self.listen)?;
        let election = self.endpoints.client()?.election(&self.name);

        // A missing permission or an invalid name ends the command, and an outage does not.
        let contact = async || match election.leader().await {
            Err(error) if error.is_temporary() => Err(error),
            response => Ok(response),
        };
        let mut patience = Patience::unlimited();
        let state = tokio::select! {
            _ = signals.next() => return Ok(()),
            response = patience.open(contact) => response??,
        };
        if state.term.is_none() && state.candidates.is_empty() {
            warn(&format!("{} has neither a leader nor a candidate; check the name", self.name));
        }

        forwarder.start(election, async {});
        if signals.next().await == Signal::TERM {
            forwarder.linger().await;
        }
        Ok(())
    }
}
