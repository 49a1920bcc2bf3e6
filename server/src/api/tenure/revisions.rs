//! The `tenure.v1.Revisions` service.

use tenure_grpc::tenure_v1::revisions_server::Revisions;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, RevisionRaise};
use tenure_proto::tenure::v1::{RaiseRevisionRequest, RaiseRevisionResponse};
use tenure_state::Revision;
use tenure_state::raise::{self, REQUESTED_MAX, Skip};
use tonic::{Code, Request, Response, Status};

use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::status;
use crate::node::{Members, Node, Writer};
use crate::retry::ErrorKind;

pub struct RevisionsService {
    headers: Headers,
    writer: Writer,
    members: Members,
    skip: Skip,
}

impl RevisionsService {
    pub fn new(headers: Headers, node: &Node, skip: Skip) -> Self {
        Self { headers, writer: node.writer.clone(), members: node.members.clone(), skip }
    }
}

#[tonic::async_trait]
impl Revisions for RevisionsService {
    /// Raises the cluster's revision above `above`, and compacts the history if `compact` is set.
    async fn raise(
        &self,
        request: Request<RaiseRevisionRequest>,
    ) -> Result<Response<RaiseRevisionResponse>, Status> {
        let author = authentication::author(&request)?;
        let RaiseRevisionRequest { above, compact } = request.into_inner();
        if !(1..=REQUESTED_MAX.0).contains(&above) {
            let text = format!("tenure: `above` must be between 1 and {REQUESTED_MAX}, got {above}");
            return Err(ErrorKind::Refused.status(Code::InvalidArgument, text));
        }

        // The target revision also depends on the time. The members' median tolerates a wrong
        // clock.
        let target = raise::target(Revision(above), self.members.median_unix_ms().await, self.skip);
        let raise = RevisionRaise { revision: target.revision.0, compact, completes_restore: false };
        let operation = Some(Operation::RevisionRaise(raise));
        let command = Command { author: Some(author), operation, ..Command::default() };
        let written = self.writer.write(command).await.map_err(status::from_error)?;

        tracing::info!(
            above,
            compact,
            revision = written.revision.0,
            "raised the revision at a client's request"
        );
        Ok(Response::new(RaiseRevisionResponse { header: Some(self.headers.at(written.revision)) }))
    }
}
