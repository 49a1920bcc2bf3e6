//! The first steps of a connection, for members and clients: a name lookup that outlasts its name
//! server, and the choice among several addresses.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout, timeout_at};

/// Time after which the next address is tried beside one that has not responded (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Time that a caller waits for a lookup if the result of an earlier one is known.
pub const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// Number of names at which a [`Resolver`] forgets the idle ones, or all if half of them remain.
const NAMES_MAX: usize = 40_000;
/// Time without a lookup after which a name is idle.
const IDLE: Duration = Duration::from_mins(1);

/// A lookup in progress.
pub type Lookup<T> = BoxFuture<'static, io::Result<Vec<T>>>;

/// The effect of a failed lookup on the result of an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// The result stays in use.
    Keep,
    /// The result is dropped, so that only a slow lookup is bridged.
    Forget,
}

/// The latest result of one name's lookups. Clones share it.
#[derive(Clone)]
pub struct Resolved<T> {
    /// Held during a lookup, so that a name server that hangs occupies only one thread.
    looking_up: Arc<tokio::sync::Mutex<()>>,
    known: Arc<Mutex<Vec<T>>>,
    /// When the latest lookup was requested.
    requested: Arc<Mutex<Option<Instant>>>,
    on_failure: OnFailure,
}

impl<T: Clone + PartialEq + Send + 'static> Resolved<T> {
    /// Creates an empty result.
    pub fn new(on_failure: OnFailure) -> Resolved<T> {
        Resolved { looking_up: Arc::default(), known: Arc::default(), requested: Arc::default(), on_failure }
    }

    /// Returns the latest result. Later lookups keep the order that the caller gives it.
    pub fn known(&self) -> MutexGuard<'_, Vec<T>> {
        self.known.lock()
    }

    /// Looks the name up again. Returns the earlier result if there is one, and the lookup takes longer
    /// than [`LOOKUP_WAIT`]. The lookup outlasts this call, so that a late answer serves the next one.
    pub async fn refresh(&self, lookup: impl FnOnce() -> Lookup<T>) -> io::Result<Vec<T>> {
        *self.requested.lock() = Some(Instant::now());
        let is_first = self.known().is_empty();
        let mutex = self.looking_up.clone();
        let guard = if is_first { Some(mutex.lock_owned().await) } else { mutex.try_lock_owned().ok() };

        // A caller that has waited for the mutex may use the result of its predecessor.
        let has_result = !self.known().is_empty();
        let Some(guard) = guard.filter(|_| !(is_first && has_result)) else {
            return Ok(self.known().clone());
        };

        let resolved = self.clone();
        let lookup = lookup();
        let task = tokio::spawn(async move {
            let _guard = guard;
            resolved.store(lookup.await)
        });
        let result = if has_result { timeout(LOOKUP_WAIT, task).await.ok() } else { Some(task.await) };

        let known = self.known().clone();
        if let Some(result) = result.filter(|_| known.is_empty()) {
            result??;
        }
        Ok(known)
    }

    /// Like [`Resolved::refresh`], but starts at most one lookup in `interval`. Without an earlier result,
    /// it returns nothing once that lookup has failed or has taken `patience`.
    pub async fn recent(
        &self,
        interval: Duration,
        patience: Duration,
        lookup: impl FnOnce() -> Lookup<T>,
    ) -> Vec<T> {
        let requested = self.requested.lock().filter(|requested| requested.elapsed() < interval);
        let is_unknown = self.known().is_empty();
        match requested {
            None => drop(timeout(patience, self.refresh(lookup)).await),
            Some(requested) if is_unknown => {
                drop(timeout_at(requested + patience, self.looking_up.lock()).await)
            }
            Some(_) => {}
        }
        self.known().clone()
    }

    fn store(&self, result: io::Result<Vec<T>>) -> io::Result<()> {
        let mut known = self.known();
        if result.is_err() && self.on_failure == OnFailure::Forget {
            known.clear();
        }

        let found = result?;
        known.retain(|item| found.contains(item));
        for item in found {
            if !known.contains(&item) {
                known.push(item);
            }
        }
        Ok(())
    }
}

/// The latest results for many names.
pub struct Resolver<K, T> {
    names: Mutex<BTreeMap<K, Resolved<T>>>,
    on_failure: OnFailure,
}

impl<K: Ord, T: Clone + PartialEq + Send + 'static> Resolver<K, T> {
    /// Creates a resolver that knows no name.
    pub const fn new(on_failure: OnFailure) -> Resolver<K, T> {
        Resolver { names: Mutex::new(BTreeMap::new()), on_failure }
    }

    /// Returns the shared result for `name`.
    pub fn entry(&self, name: K) -> Resolved<T> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX {
            names.retain(|_, one| one.requested.lock().is_some_and(|requested| requested.elapsed() < IDLE));
            if names.len() > NAMES_MAX / 2 {
                names.clear();
            }
        }
        names.entry(name).or_insert_with(|| Resolved::new(self.on_failure)).clone()
    }

    /// Calls [`Resolved::refresh`] for `name`.
    pub async fn resolve(&self, name: K, lookup: impl FnOnce() -> Lookup<T>) -> io::Result<Vec<T>> {
        self.entry(name).refresh(lookup).await
    }
}

impl<K: Ord, T: Clone + PartialEq + Send + 'static> Default for Resolver<K, T> {
    fn default() -> Resolver<K, T> {
        Resolver::new(OnFailure::Keep)
    }
}

/// Races connection attempts with staggered starts ("Happy Eyeballs"), and returns the first
/// success. The next attempt starts when one fails or is slow.
///
/// # Errors
/// Returns the last error if all attempts fail.
pub async fn first_connected<T>(
    attempts: impl IntoIterator<Item = impl Future<Output = io::Result<T>>>,
) -> io::Result<T> {
    let mut untried = attempts.into_iter();
    let mut in_flight = FuturesUnordered::new();
    let mut last_error = io::Error::other("the host name has no address");

    loop {
        in_flight.extend(untried.next());
        match timeout(ATTEMPT_DELAY, in_flight.next()).await {
            Ok(Some(Ok(connection))) => return Ok(connection),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_slow) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::future::Either;
    use tokio::time::{Instant, sleep};

    use super::*;

    const SLOW: Duration = Duration::from_secs(5);

    fn refused() -> io::Error {
        io::ErrorKind::ConnectionRefused.into()
    }

    fn answer(delay: Duration, found: Option<u8>) -> impl FnOnce() -> Lookup<u8> {
        move || {
            Box::pin(async move {
                sleep(delay).await;
                found.map(|found| vec![found]).ok_or_else(|| io::Error::other("SERVFAIL"))
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_answer_serves_the_next_caller() {
        let resolved = Resolved::new(OnFailure::Keep);
        assert!(timeout(SLOW / 2, resolved.refresh(answer(SLOW, Some(1)))).await.is_err());
        assert_eq!(resolved.refresh(answer(SLOW, Some(9))).await.ok(), Some(vec![1]));

        let started = Instant::now();
        assert_eq!(resolved.refresh(answer(SLOW, Some(2))).await.ok(), Some(vec![1]));
        assert_eq!(started.elapsed(), LOOKUP_WAIT);

        sleep(SLOW).await;
        assert_eq!(*resolved.known(), [2]);
    }

    #[tokio::test(start_paused = true)]
    async fn recent_result_is_reused_and_a_stalled_lookup_delays_only_briefly() {
        let resolved = Resolved::new(OnFailure::Keep);
        let patience = SLOW / 10;
        let query = async |delay, found| {
            let started = Instant::now();
            (resolved.recent(2 * SLOW, patience, answer(delay, found)).await, started.elapsed())
        };

        assert_eq!(query(SLOW, Some(1)).await, (vec![], patience));
        assert_eq!(query(SLOW, Some(9)).await, (vec![], Duration::ZERO));
        sleep(SLOW).await;
        assert_eq!(query(Duration::ZERO, Some(9)).await, (vec![1], Duration::ZERO));

        sleep(SLOW).await;
        assert_eq!(query(SLOW, None).await, (vec![1], LOOKUP_WAIT));
        sleep(2 * SLOW).await;
        assert_eq!(query(Duration::ZERO, Some(2)).await, (vec![2], Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_keeps_or_forgets_the_result() {
        for (on_failure, expected) in [(OnFailure::Keep, Ok(vec![1])), (OnFailure::Forget, Err("SERVFAIL"))] {
            let resolver = Resolver::new(on_failure);
            assert_eq!(resolver.resolve("a", answer(Duration::ZERO, Some(1))).await.ok(), Some(vec![1]));

            let result = resolver.resolve("a", answer(Duration::ZERO, None)).await;
            assert_eq!(result.map_err(|error| error.to_string()), expected.map_err(str::to_owned));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_delays_the_next_attempt_briefly() {
        let started = Instant::now();
        let attempts = [Either::Left(pending()), Either::Left(pending()), Either::Right(ready(Ok(3)))];
        assert_eq!(first_connected(attempts).await.ok(), Some(3));
        assert_eq!(started.elapsed(), 2 * ATTEMPT_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_address_does_not_delay_the_next_attempt() {
        let started = Instant::now();
        assert_eq!(first_connected([ready(Err(refused())), ready(Ok(2))]).await.ok(), Some(2));

        let all_refused: Result<(), _> =
            first_connected([ready(Err(refused())), ready(Err(refused()))]).await;
        assert_eq!(all_refused.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionRefused));

        let no_attempts: [std::future::Ready<io::Result<u8>>; 0] = [];
        assert!(first_connected(no_attempts).await.is_err());
        assert!(started.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_attempt_succeeds_after_later_ones_fail() {
        let slow = async {
            sleep(3 * ATTEMPT_DELAY).await;
            Ok(1)
        };
        let attempts = [Either::Left(slow), Either::Right(ready(Err(refused())))];
        assert_eq!(first_connected(attempts).await.ok(), Some(1));
    }
}
