//! Shares the members' responses to a query, so that requests cause at most one round at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use crate::runtime::clock::Clock;

/// Time for which a round needs no refresh, if every member responded.
const VALIDITY_MS: u64 = 1_000;

/// Has the ID of each member that was asked, with `None` if it did not respond.
pub type Responses<T> = BTreeMap<u64, Option<T>>;

pub struct Cached<T> {
    query: Box<dyn Fn(u64) -> BoxFuture<'static, Option<T>> + Send + Sync>,
    clock: Arc<dyn Clock>,
    /// The time at which the latest round ended. Locked during a round.
    ended_ms: Arc<tokio::sync::Mutex<Option<u64>>>,
    latest: Arc<Mutex<Responses<T>>>,
}

impl<T: Clone + Send + 'static> Cached<T> {
    pub fn new(
        clock: Arc<dyn Clock>,
        query: impl Fn(u64) -> BoxFuture<'static, Option<T>> + Send + Sync + 'static,
    ) -> Cached<T> {
        Cached { query: Box::new(query), clock, ended_ms: Arc::default(), latest: Arc::default() }
    }

    /// Returns fresh responses of `members`, or those of the previous round if that takes longer
    /// than `patience`. A round that has begun outlasts the wait.
    pub async fn get(&self, members: &[u64], patience: Duration) -> Responses<T> {
        let asked_ms = self.clock.now_ms();
        let refresh = async {
            let mut ended_ms = self.ended_ms.clone().lock_owned().await;
            if ended_ms.is_some_and(|ended_ms| asked_ms < ended_ms + self.validity_ms(members)) {
                return;
            }

            let query = |&id| {
                let response = (self.query)(id);
                async move { (id, response.await) }
            };
            let round = join_all(members.iter().map(query));
            let latest = self.latest.clone();
            let clock = self.clock.clone();
            let store = async move {
                let responses = round.await;
                *latest.lock() = responses.into_iter().collect();
                *ended_ms = Some(clock.now_ms());
            };
            let _ = tokio::spawn(store).await;
        };

        let _ = tokio::time::timeout(patience, refresh).await;
        self.latest.lock().clone()
    }

    /// Returns the time for which the latest round counts. One that lacks a member serves only the
    /// requests that have waited for it, because the member may have started or joined since.
    fn validity_ms(&self, members: &[u64]) -> u64 {
        let latest = self.latest.lock();
        let is_complete = members.iter().all(|id| latest.get(id).is_some_and(Option::is_some));
        if is_complete { VALIDITY_MS } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::runtime::clock::ManualClock;

    /// Each query takes a millisecond, and returns its own number unless that is `failing`.
    fn counting(failing: u64) -> (Cached<u64>, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::starting_at(0));
        let queries = AtomicU64::new(0);
        let shared = clock.clone();
        let cached = Cached::new(clock.clone(), move |_| {
            let number = queries.fetch_add(1, Ordering::Relaxed) + 1;
            let clock = shared.clone();
            Box::pin(async move {
                clock.advance(1);
                (number != failing).then_some(number)
            })
        });
        (cached, clock)
    }

    #[tokio::test]
    async fn complete_round_is_shared_for_a_second() {
        let (cached, clock) = counting(0);
        assert_eq!(cached.get(&[7], Duration::MAX).await, [(7, Some(1))].into());

        clock.advance(VALIDITY_MS - 1);
        assert_eq!(cached.get(&[7], Duration::MAX).await, [(7, Some(1))].into());

        clock.advance(1);
        assert_eq!(cached.get(&[7], Duration::MAX).await, [(7, Some(2))].into());
    }

    #[tokio::test]
    async fn member_that_has_just_joined_is_asked() {
        let (cached, _) = counting(0);
        assert_eq!(cached.get(&[], Duration::MAX).await, [].into());
        assert_eq!(cached.get(&[7], Duration::MAX).await, [(7, Some(1))].into());
    }

    #[tokio::test]
    async fn silence_is_shared_only_with_requests_that_waited_for_it() {
        let (cached, _) = counting(1);
        let (first, second) = tokio::join!(cached.get(&[7], Duration::MAX), cached.get(&[7], Duration::MAX));
        assert_eq!([first, second], [[(7, None)].into(), [(7, None)].into()]);

        assert_eq!(cached.get(&[7], Duration::MAX).await, [(7, Some(2))].into());
    }
}
