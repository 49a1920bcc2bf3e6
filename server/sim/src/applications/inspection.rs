//! Asks one member what an operator would: the routable instances, the problems and the history.

use std::collections::BTreeSet;

use tenure_client::{Client, Error};
use tenure_proto::tenure::v1::{
    ListHistoryRequest, ListHistoryResponse, ListProblemsRequest, ListProblemsResponse, LookupRequest,
};

use super::context::Context;
use crate::journal::Moment;
use crate::network::Network;

pub struct Inspection {
    pub started: Moment,
    /// Pairs of service and id.
    pub routable: BTreeSet<(String, String)>,
    pub problems: ListProblemsResponse,
    pub history: Option<ListHistoryResponse>,
}

/// Records the member's responses, unless a call fails.
pub async fn run(context: Context, member: usize, with_history: bool) {
    let result = inspect(&context, member, with_history).await;
    if let Some(inspection) = context.expect("an inspection", result) {
        context.record().inspections.insert(member, inspection);
    }
}

async fn inspect(context: &Context, member: usize, with_history: bool) -> Result<Inspection, Error> {
    let started = context.journal.moment();
    let admin = Client::connect(&Network::client_address(member).to_string())?.admin();

    let instances = admin.lookup(LookupRequest::default()).await?.instances;
    let registrations =
        instances.into_iter().filter(|instance| instance.routable).flat_map(|one| one.registration);
    let routable = registrations.map(|registration| (registration.service, registration.id)).collect();

    let problems =
        admin.list_problems(ListProblemsRequest { include_explained: true, ..Default::default() }).await?;
    let everything = ListHistoryRequest { limit: u32::MAX, ..ListHistoryRequest::default() };
    let history = if with_history { Some(admin.history(everything).await?) } else { None };
    Ok(Inspection { started, routable, problems, history })
}
