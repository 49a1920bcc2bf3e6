//! etcd's Lock service.

use bytes::Bytes;
use tenure_grpc::v3lockpb::lock_server::Lock;
use tenure_proto::EtcdError;
use tenure_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tenure_recipes::etcd::{line, line::Waited, lock};
use tenure_state::Revision;
use tonic::{Code, Request, Response, Status};

use super::queue_entry::{Queue, QueueGuard};
use super::reserved;
use crate::api::claims;
use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::status;
use crate::api::store::ClientStore;
use crate::retry::ErrorKind;

pub struct LockService {
    pub headers: Headers,
    pub store: ClientStore,
}

#[tonic::async_trait]
impl Lock for LockService {
    /// Joins the queue and waits for its front. A cancelled call leaves the queue again.
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let author = authentication::author(&request)?;
        let charge = request.extensions().get().cloned();
        let LockRequest { name, lease } = request.into_inner();

        let (prefix, _) = line::keys(&name);
        reserved::check(&prefix)?;
        let claims = claims::with_session(claims::to_join_queue(&name), lease);
        let store = self.store.open_as_lease_owner(&author, claims).await?;

        let mut waiter = QueueGuard::enqueue(&store, Queue::Lock, name, lease, Bytes::new())
            .await
            .map_err(status::from_failure)?;
        let wait = async { waiter.wait(charge).await.map_err(status::from_failure) };
        match claims::while_permitted(&store, wait).await? {
            Waited::Front { revision } => {
                let key = waiter.entry.key.clone();
                waiter.keep();
                let header = Some(self.headers.at(Revision(revision)));
                Ok(Response::new(LockResponse { header, key }))
            }
            Waited::Gone => Err(ErrorKind::Refused.status(Code::Unknown, EtcdError::SessionExpired)),
        }
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let author = authentication::author(&request)?;
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(ErrorKind::Refused.status(Code::Unknown, EtcdError::KeyNotProvided));
        }
        reserved::check(&key)?;

        let store = self.store.open(&author, claims::to_write_key(&key)).await?;
        let revision = lock::unlock(&store, key).await.map_err(status::from_failure)?;
        Ok(Response::new(UnlockResponse { header: Some(self.headers.at(Revision(revision))) }))
    }
}
