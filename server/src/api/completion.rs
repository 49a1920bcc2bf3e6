//! Sequences of writes that end a session, and must outlive their call.

use tenure_proto::tenure::v1::Ended;
use tenure_recipes::{Error, acquisitions};
use tokio::sync::Semaphore;
use tonic::Status;

use super::reason;
use crate::node::LocalStore;
use crate::runtime::offload::{self, Lane};

/// Permits for [`run_to_completion`], whose work outlives its request's share of the budget.
static UNCANCELLABLE: Semaphore = Semaphore::const_new(16_384);

/// Runs a sequence of writes to its end, even if the call is cancelled. Otherwise a session could
/// stay half ended. And on a slow disk, each attempt of a client would time out between two writes,
/// and the next would start over.
pub async fn run_to_completion<T: Send + 'static>(
    writes: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Status> {
    let permit = UNCANCELLABLE.acquire().await;
    let task = tokio::spawn(offload::run(Lane::Bulk, async move {
        let _permit = permit;
        writes.await
    }));

    task.await.map_err(|_| reason::stopping())?.map_err(reason::from_error)
}

/// Kills a session, and returns whether it existed.
pub async fn kill_session(store: LocalStore, end: Ended) -> Result<bool, Status> {
    run_to_completion(async move { acquisitions::kill(&store, store.next_lease_id(), &end).await }).await
}
