//! The `alarm` subcommands, which list and clear alarms.

use clap::{Args, Subcommand};
use serde_json::json;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};

use crate::commands::Query;
use crate::connection::{Endpoints, status_failure};
use crate::failure::Failure;
use crate::output::table::{Column, Table};
use crate::output::{self, print_line};

const EXAMPLES: &str = "\
NOSPACE: the data has reached --quota-backend-bytes, and writes are refused. CORRUPT: members hold different data.

Examples:
  tenure alarm list
  tenure alarm disarm";

const ALARMS: Table<AlarmMember> = Table(&[
    Column::both("MEMBER", "member", |alarm| output::hex(alarm.member_id)),
    Column::both("ALARM", "alarm", |alarm| json!(alarm_name(alarm))),
]);

#[derive(Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum Alarm {
    /// List active alarms
    #[command(visible_alias = "list")]
    Ls(Query),
    /// Clear all alarms; resolve their causes first
    Disarm(Disarm),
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
                ALARMS.list(&request_alarms(&ls.endpoints, AlarmAction::Get).await?).print(ls.output.format)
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
    let channel = endpoints.connect().await?;
    let request = AlarmRequest { action: action.into(), member_id: 0, alarm: AlarmType::None.into() };
    let response = MaintenanceClient::new(channel).alarm(request).await;
    Ok(response.map_err(|status| status_failure(&status))?.into_inner().alarms)
}
