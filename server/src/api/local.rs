//! The pipeline's form of a call whose request is in memory, and whose entrance brings the handler:
//! a frequent call, a request of the v2 API, or the read of a single key.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::Author;
use tonic::Status;
use tonic::codegen::http::HeaderMap;

use super::pipeline::audit::AuditedCall;
use super::pipeline::{Admitted, Call, Pipeline};
use super::{Api, status};
use crate::budget::Charge;
use crate::methods::Method;
use crate::transport::ConnectionInfo;

/// The metadata and connection of a call. Consecutive multiplexed calls usually share them.
pub struct Head {
    pub metadata: HeaderMap,
    pub connection: Arc<ConnectionInfo>,
    /// Covers the metadata.
    pub _charge: Option<Arc<Charge>>,
}

struct LocalCall<H> {
    head: Arc<Head>,
    message: Bytes,
    charge: Charge,
    handler: H,
}

impl Api {
    /// Revokes the login token in `metadata` on all members.
    pub async fn logout(&self, metadata: &HeaderMap) -> Result<(), Status> {
        self.pipeline.authenticator.revoke(metadata).await.map_err(status::from_error)
    }

    /// Runs the gateway's `handler` for the caller. The audit log shows `request`.
    pub async fn call<R: Send + 'static, F: Future<Output = Result<R, Status>> + Send>(
        &self,
        method: &'static Method,
        head: Head,
        request: &impl Message,
        handler: impl FnOnce(Author) -> F + Send + 'static,
    ) -> Result<R, Status> {
        let handle = |admitted: Admitted, _| async move {
            handler(admitted.caller.author().map_err(status::denied)?.clone()).await
        };
        self.pipeline.run_local(method, Arc::new(head), request.encode_to_vec().into(), handle).await
    }
}

impl Pipeline {
    /// Runs `handler` with the encoded request `message`, if the method's rules admit the call.
    #[expect(clippy::manual_async_fn, reason = "callers cannot infer that the future is `Send`")]
    pub fn run_local<R: Send + 'static, F: Future<Output = Result<R, Status>> + Send + 'static>(
        self: &Arc<Self>,
        method: &'static Method,
        head: Arc<Head>,
        message: Bytes,
        handler: impl FnOnce(Admitted, Bytes) -> F + Send + 'static,
    ) -> impl Future<Output = Result<R, Status>> + Send {
        async move {
            // The message has arrived already, so it is charged before anything can wait.
            let mut charge = Charge::new(Some(method));
            charge.raise(message.len())?;
            charge.complete();

            Ok(self.run(method, LocalCall { head, message, charge, handler }).await?.response)
        }
    }
}

impl<H, F, R> Call for LocalCall<H>
where
    H: FnOnce(Admitted, Bytes) -> F + Send + 'static,
    F: Future<Output = Result<R, Status>> + Send + 'static,
    R: Send + 'static,
{
    type Response = R;

    fn metadata(&self) -> &HeaderMap {
        &self.head.metadata
    }

    fn connection(&self) -> &ConnectionInfo {
        &self.head.connection
    }

    async fn receive(&mut self, audit: Option<&Arc<AuditedCall>>) -> Result<(Bytes, Charge), Status> {
        if let Some(audit) = audit {
            audit.record_message(&self.message);
        }
        Ok((self.message.clone(), self.charge.take()))
    }

    fn handle(self, admitted: Admitted) -> impl Future<Output = Result<R, Status>> + Send + 'static {
        (self.handler)(admitted, self.message)
    }
}
