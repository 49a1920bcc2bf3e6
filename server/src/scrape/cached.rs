//! Shares the result of a query of the other members, so that requests cause at most one at a time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::runtime::clock::Clock;

/// Time for which a result needs no refresh.
const VALIDITY_MS: u64 = 1_000;

pub struct Cached<T> {
    query: Box<dyn Fn() -> BoxFuture<'static, T> + Send + Sync>,
    clock: Arc<dyn Clock>,
    /// The time from which another query is due. Locked during a query.
    due_ms: Arc<tokio::sync::Mutex<u64>>,
    latest: Arc<Mutex<Option<T>>>,
}

impl<T: Clone + Send + 'static> Cached<T> {
    pub fn new(
        clock: Arc<dyn Clock>,
        query: impl Fn() -> BoxFuture<'static, T> + Send + Sync + 'static,
    ) -> Cached<T> {
        Cached { query: Box::new(query), clock, due_ms: Arc::default(), latest: Arc::default() }
    }

    /// Returns a fresh result, or the previous one if that takes longer than `patience`. A query
    /// that has begun outlasts the wait.
    pub async fn get(&self, patience: Duration) -> Option<T> {
        let refresh = async {
            let mut due_ms = self.due_ms.clone().lock_owned().await;
            if self.clock.now_ms() < *due_ms {
                return;
            }

            let query = (self.query)();
            let latest = self.latest.clone();
            let clock = self.clock.clone();
            let store = async move {
                let result = query.await;
                *latest.lock() = Some(result);
                *due_ms = clock.now_ms() + VALIDITY_MS;
            };
            let _ = tokio::spawn(store).await;
        };

        let _ = tokio::time::timeout(patience, refresh).await;
        self.latest.lock().clone()
    }
}
