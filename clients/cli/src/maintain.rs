//! The subcommands that maintain the store and the leadership: `compact`, `alarm`, `defrag` and
//! `move-leader`.

use std::time::Instant;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tenure_client::Client;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, MoveLeaderRequest,
};
use tonic::{Code, Status};

use crate::connection::Endpoints;
use crate::endpoint::{cluster_client, metadata_value};
use crate::failure::Failure;
use crate::member::{display_name, find_member};
use crate::output::{self, Format, print_line, warn};

const COMPACT: &str = "\
Reads and watches at earlier revisions fail afterwards. The latest value of every key is kept.
`tenure endpoint status` shows the current revision.

Examples:
  tenure compact 81200";

const ALARM: &str = "\
NOSPACE: the data has reached --quota-backend-bytes, and writes are refused. CORRUPT: members hold different data.

Examples:
  tenure alarm list
  tenure alarm disarm";

const DEFRAG: &str = "\
Members keep serving requests during defragmentation.

Examples:
  tenure defrag --cluster";

const MOVE_LEADER: &str = "\
If another voter has a higher --leader-priority, leadership is soon transferred to that voter. The
command then prints a warning.

Examples:
  tenure move-leader m2";

#[derive(Args)]
#[command(after_help = COMPACT)]
pub struct Compact {
    /// The oldest revision that can still be read afterwards
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    /// Wait until the space has been freed
    #[arg(long)]
    physical: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Compact {
    pub async fn run(self) -> Result<(), Failure> {
        let (_, channel) = self.endpoints.connect().await?;
        let request = CompactionRequest { revision: self.revision, physical: self.physical };
        KvClient::new(channel).compact(request).await.map_err(|status| status_failure(&status))?;
        print_line(&format!("compacted up to revision {}", self.revision))
    }
}

#[derive(Subcommand)]
#[command(after_help = ALARM)]
pub enum Alarm {
    /// List active alarms
    #[command(visible_alias = "list")]
    Ls(AlarmLs),
    /// Clear all alarms; resolve their causes first
    Disarm(Disarm),
}

#[derive(Args)]
pub struct AlarmLs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Disarm {
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Alarm {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Alarm::Ls(ls) => {
                let alarms = request_alarms(&ls.endpoints, AlarmAction::Get).await?;
                let rows =
                    alarms.iter().map(|alarm| vec![format!("{:x}", alarm.member_id), alarm_name(alarm)]);
                let json = alarms.iter().map(
                    |alarm| json!({ "member": format!("{:x}", alarm.member_id), "alarm": alarm_name(alarm) }),
                );
                output::print_all(ls.output, &["MEMBER", "ALARM"], rows.collect(), json.collect::<Value>())
            }
            Alarm::Disarm(disarm) => {
                let alarms = request_alarms(&disarm.endpoints, AlarmAction::Deactivate).await?;
                if alarms.is_empty() {
                    return print_line("no alarms are active");
                }
                for alarm in &alarms {
                    print_line(&format!("disarmed {} of member {:x}", alarm_name(alarm), alarm.member_id))?;
                }
                Ok(())
            }
        }
    }
}

fn alarm_name(alarm: &AlarmMember) -> String {
    alarm.alarm().as_str_name().to_owned()
}

/// Applies `action` to the alarms of all members and types, and returns those alarms.
async fn request_alarms(endpoints: &Endpoints, action: AlarmAction) -> Result<Vec<AlarmMember>, Failure> {
    let (_, channel) = endpoints.connect().await?;
    let request = AlarmRequest { action: action.into(), member_id: 0, alarm: AlarmType::None.into() };
    let response = MaintenanceClient::new(channel).alarm(request).await;
    Ok(response.map_err(|status| status_failure(&status))?.into_inner().alarms)
}

#[derive(Args)]
#[command(after_help = DEFRAG)]
pub struct Defrag {
    /// Defragment all cluster members, not only those in --endpoints
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Defrag {
    /// Defragments the members one at a time. Continues after a failure, and returns the last
    /// error.
    pub async fn run(self) -> Result<(), Failure> {
        let mut client = self.endpoints.client()?;
        if self.cluster {
            client = cluster_client(&client, &self.endpoints).await?;
        }

        let mut last_failure = None;
        for address in client.endpoints() {
            let started = Instant::now();
            match defragment(&self.endpoints, address).await {
                Ok(()) => print_line(&format!(
                    "defragmented {address} in {:.1} s",
                    started.elapsed().as_secs_f64()
                ))?,
                Err(failure) => {
                    print_line(&output::escape(&format!("{address} was not defragmented: {failure}")))?;
                    last_failure = Some(failure);
                }
            }
        }
        last_failure.map_or(Ok(()), Err)
    }
}

async fn defragment(endpoints: &Endpoints, address: &str) -> Result<(), Failure> {
    let channel = endpoints.connect_to(address).await?;
    let result = MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await;
    result.map(|_| ()).map_err(|status| status_failure(&status))
}

#[derive(Args)]
#[command(after_help = MOVE_LEADER)]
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

/// Converts a gRPC status to a failure. Unavailability and timeouts count as unreachable.
fn status_failure(status: &Status) -> Failure {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => Failure::unreachable(status.message()),
        _ => Failure::failed(status.message()),
    }
}
