//! The subcommand `move-leader`, which transfers the Raft leadership to another member.

use clap::Args;
use tenure_client::Client;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::MoveLeaderRequest;

use super::endpoint::{cluster_client, metadata_value};
use super::member::{display_name, find_member};
use crate::connection::{Endpoints, status_failure};
use crate::failure::Failure;
use crate::output::{self, print_line, warn};

const EXAMPLES: &str = "\
If another voter has a higher --leader-priority, leadership is soon transferred to that voter. The
command then prints a warning.

Examples:
  tenure move-leader m2";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct MoveLeader {
    /// ID or name of the new leader, as shown by `tenure member ls`
    member: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl MoveLeader {
    /// Transfers the leadership to the member. Warns if a member with a higher priority will take
    /// it back.
    pub async fn run(self) -> Result<(), Failure> {
        let client = self.endpoints.client()?;
        let members = client.members().list().await?;
        let target = find_member(&members, &self.member)?.id;

        // The request must go to the leader, which may not be among --endpoints.
        let found = match find_leader(&client).await {
            Some(leader) => Some(leader),
            None => find_leader(&cluster_client(&client, &self.endpoints).await?).await,
        };
        let (leader, address) = found.ok_or_else(|| {
            let text = "the leader is not reachable; see `tenure endpoint status --cluster`";
            Failure::unreachable(text)
        })?;
        if leader == target {
            return print_line(&format!("{} is already the leader", output::escape(&self.member)));
        }

        let channel = self.endpoints.connect_to(&address).await?;
        let response =
            MaintenanceClient::new(channel).move_leader(MoveLeaderRequest { target_id: target }).await;
        let response = response.map_err(|status| status_failure(&status))?;

        let preferred_id = metadata_value(response.metadata(), "tenure-preferred-leader");
        if let Some(preferred) = members.iter().find(|member| Some(member.id) == preferred_id) {
            warn(&format!(
                "this transfer will be reversed: {} has a higher --leader-priority, and takes over once it \
                 has stayed in sync for ten election timeouts; restart it with a lower priority to prevent \
                 that",
                display_name(preferred)
            ));
        }
        print_line(&format!("{} leads", output::escape(&self.member)))
    }
}

/// Returns the leader's ID and address if the leader is among the client's endpoints.
async fn find_leader(client: &Client) -> Option<(u64, String)> {
    client.status().await.into_iter().find_map(|member| {
        let status = member.status.ok()?;
        let member_id = status.header.as_ref()?.member_id;
        (member_id == status.leader).then_some((member_id, member.address))
    })
}
