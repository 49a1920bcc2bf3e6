//! The `tenure.v1.History` service.

use tenure_grpc::tenure_v1::history_server::History;
use tenure_proto::tenure::v1::history_entry::Kind;
use tenure_proto::tenure::v1::{ListHistoryRequest, ListHistoryResponse};
use tenure_recipes::check;
use tonic::{Request, Response, Status};

use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::reason;
use crate::api::store::ClientStore;

const KINDS: [Kind; 4] = [Kind::Lock, Kind::Election, Kind::Job, Kind::Service];

pub struct HistoryService {
    pub headers: Headers,
    pub store: ClientStore,
}

#[tonic::async_trait]
impl History for HistoryService {
    async fn list(
        &self,
        request: Request<ListHistoryRequest>,
    ) -> Result<Response<ListHistoryResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = normalize(request.into_inner())?;

        let response = self.store.history(&author, &request).await?;
        let header = Some(self.headers.at(self.store.revision()));
        Ok(Response::new(ListHistoryResponse { header, ..response }))
    }
}

/// Validates a request, and makes it list each of its kinds once.
fn normalize(request: ListHistoryRequest) -> Result<ListHistoryRequest, Status> {
    let ListHistoryRequest { name, kinds, since_unix_ms: since, until_unix_ms: until, .. } = &request;
    if !name.is_empty() {
        check::name("lock, election or service", name).map_err(reason::from_refusal)?;
    }
    if *until != 0 && since > until {
        return Err(reason::invalid(format!(
            "since_unix_ms must not exceed until_unix_ms ({until}), got {since}"
        )));
    }

    let all = KINDS.map(i32::from);
    if let Some(unknown) = kinds.iter().find(|kind| !all.contains(kind)) {
        return Err(reason::invalid(format!("a kind must be LOCK, ELECTION, JOB or SERVICE, got {unknown}")));
    }
    let kinds = all.into_iter().filter(|kind| kinds.is_empty() || kinds.contains(kind)).collect();
    Ok(ListHistoryRequest { kinds, ..request })
}
