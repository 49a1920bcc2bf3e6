//! Lets the gateway run a request that has no RPC of its own as a call of the KV service.
//!
//! The call names the request's keys and passes all middleware, so it is authenticated, audited and
//! measured like any other. Its handler then runs the gateway's work instead of its own. A client
//! cannot cause this, because the work travels in the request's extensions.

use std::sync::Arc;

use futures::future::BoxFuture;
use tenure_proto::internal::Author;
use tonic::{Response, Status};

/// Work that replaces a `Range`, `Put` or `DeleteRange`. It must check the author's permissions.
#[derive(Clone)]
pub struct Delegate(pub Arc<Work>);

type Work = dyn Fn(Author) -> BoxFuture<'static, Result<(), Status>> + Send + Sync;

impl Delegate {
    /// Runs the work, and returns an empty response or the work's error.
    pub(super) async fn run<M: Default>(&self, author: &Author) -> Result<Response<M>, Status> {
        let work = self.0(author.clone());
        work.await.map(|()| Response::new(M::default()))
    }
}
