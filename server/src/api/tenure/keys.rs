//! The `tenure.v1.Keys` service.

use tenure_grpc::tenure_v1::keys_server::Keys;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::{LastChangesRequest, LastChangesResponse};
use tenure_state::check;
use tonic::{Request, Response, Status};

use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::status;
use crate::api::store::ClientStore;

pub struct KeysService {
    pub headers: Headers,
    pub store: ClientStore,
}

#[tonic::async_trait]
impl Keys for KeysService {
    async fn last_changes(
        &self,
        request: Request<LastChangesRequest>,
    ) -> Result<Response<LastChangesResponse>, Status> {
        let author = authentication::author(&request)?;
        let LastChangesRequest { key, range_end, limit } = request.into_inner();
        let range = RangeRequest { key, range_end, limit, ..RangeRequest::default() };
        check::range(&range).map_err(|refusal| status::from_refusal(&refusal))?;

        let (mut response, revision) = self.store.last_changes(&author, &range).await?;
        response.header = Some(self.headers.at(revision));
        Ok(Response::new(response))
    }
}
