//! The subcommand `retire`, which deletes what remains of something that will not return.

use clap::{Args, ValueEnum};
use tenure_client::proto::tenure::v1::retire_request::Subject;
use tenure_client::proto::tenure::v1::retire_response::Outcome;
use tenure_client::proto::tenure::v1::{
    DeleteElectionRequest, ElectionPolicyRequest, ListElectionsRequest, RetireRequest,
};
use tenure_client::{Client, Error};

use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{escape, print_line, warn};

const EXAMPLES: &str = "\
Ends the problems and alerts of NAME, and refuses if it is still in use. The name can be used again.
With authentication, it needs the role tenure:operator and the permission to write NAME; for a job,
the permission to run it is enough.

Examples:
  tenure retire service billing
  tenure retire job jobs/report";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Retire {
    /// What to retire
    #[arg(value_enum)]
    kind: Kind,
    /// Its name
    name: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    /// Delete its policy, its lost instances and their settings
    Service,
    /// Delete its lost instances and kept drains
    Host,
    /// Delete its policy and terms; epochs restart at 1, but tokens keep rising
    Election,
    /// Delete the record of its latest run; the current slot can then run again
    Job,
}

impl Retire {
    pub async fn run(self) -> Result<(), Failure> {
        const HAS_INSTANCES: &str = "it has instances that are not lost; stop or deregister them first";
        const HAS_LEADER: &str = "it has a leader, a candidate or a lock delay; see `tenure why`";
        const IS_HELD: &str =
            "its lock is held, or a runner waits; stop its runners, and wait for the run to end";

        let client = self.endpoints.client()?;
        let name = self.name.clone();
        let (kind, outcome, obstacle) = match self.kind {
            Kind::Service => ("service", retire(&client, Subject::Service(name)).await, HAS_INSTANCES),
            Kind::Host => ("host", retire(&client, Subject::Host(name)).await, HAS_INSTANCES),
            Kind::Job => ("job", retire(&client, Subject::Job(name)).await, IS_HELD),
            Kind::Election => ("election", retire_election(&client, name).await, HAS_LEADER),
        };

        let subject = format!("{kind} {}", escape(&self.name));
        match outcome? {
            Outcome::Retired => print_line(&format!("retired {subject}")),
            // Not an error, so that scripts can repeat the subcommand.
            Outcome::NotFound => print_line(&format!("nothing to retire: there is no {subject}")),
            Outcome::InUse | Outcome::Unspecified => {
                Err(Failure::failed(format!("cannot retire {subject}: {obstacle}")))
            }
        }
    }
}

async fn retire(client: &Client, subject: Subject) -> Result<Outcome, Error> {
    Ok(client.admin().retire(RetireRequest { subject: Some(subject) }).await?.outcome())
}

async fn retire_election(client: &Client, name: String) -> Result<Outcome, Error> {
    let first = ListElectionsRequest { prefix: name.clone(), limit: 1, ..ListElectionsRequest::default() };
    let exists = client.admin().list_elections(first).await?.elections.iter().any(|found| found.name == name);
    let policy =
        client.admin().election_policy(ElectionPolicyRequest { name: name.clone(), set: None }).await?.policy;

    let response = client.admin().delete_election(DeleteElectionRequest { name }).await?;
    if response.deleted && policy.is_some_and(|policy| policy.quorum() > 0) {
        warn("its quorum and replicas are gone; set them again before a candidate stands, or it leads alone");
    }
    Ok(match (response.deleted, exists) {
        (false, _) => Outcome::InUse,
        (true, true) => Outcome::Retired,
        (true, false) => Outcome::NotFound,
    })
}
