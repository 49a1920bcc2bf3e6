//! The subcommand `defrag`, which reclaims the unused disk space of members.

use std::time::Instant;

use clap::Args;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::DefragmentRequest;

use super::endpoint::cluster_client;
use crate::connection::{Endpoints, status_failure};
use crate::failure::Failure;
use crate::output::{self, print_line};

const EXAMPLES: &str = "\
Members reclaim space by themselves once their files have outgrown the data. This command does it at
once, and returns when the files are deleted. A member keeps serving requests meanwhile, and needs
free space for a copy of its data.

Examples:
  tenure defrag --cluster";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Defrag {
    /// Defragment all cluster members, not only those in --endpoints
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Defrag {
    /// Defragments the members one at a time. Continues after a failure, and returns the most
    /// telling one.
    pub async fn run(self) -> Result<(), Failure> {
        let mut client = self.endpoints.client()?;
        if self.cluster {
            client = cluster_client(&client, &self.endpoints).await?;
        }

        let mut failures = Vec::new();
        for address in client.endpoints() {
            let started = Instant::now();
            match defragment(&self.endpoints, address).await {
                Ok(()) => print_line(&format!(
                    "defragmented {address} in {:.1} s",
                    started.elapsed().as_secs_f64()
                ))?,
                Err(failure) => {
                    print_line(&output::escape(&format!("{address} was not defragmented: {failure}")))?;
                    failures.push(failure);
                }
            }
        }
        Failure::most_telling(failures).map_or(Ok(()), Err)
    }
}

async fn defragment(endpoints: &Endpoints, address: &str) -> Result<(), Failure> {
    let channel = endpoints.connect_if_responding(address).await?;
    let result = MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await;
    result.map(|_| ()).map_err(|status| status_failure(&status))
}
