//! The `tenure.v1.Keys` service.

use tenure_grpc::tenure_v1::keys_server::Keys;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::{LastChangesRequest, LastChangesResponse};
use tenure_state::check;
use tonic::{Request, Response, Status};

use crate::api::header::Headers;
use crate::api::middleware::authentication;
use crate::api::status;
use crate::node::Reader;

pub struct KeysService {
    pub headers: Headers,
    pub reader: Reader,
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

        let (mut response, revision) =
            self.reader.last_changes(&author, &range).await.map_err(status::from_error)?;
        response.header = Some(self.headers.at(revision));
        Ok(Response::new(response))
    }
}
