//! Queues this member's calls that replace the same key, such as the record of a shared lock. Of
//! concurrent transactions on one key only one commits, so a call first waits for the key's permit.
//! The queues only save work: the conditions of a transaction still decide whether it commits.
//!
//! | rule    | situation                           | action                                            |
//! |---------|-------------------------------------|---------------------------------------------------|
//! | overlap | transactions keep committing        | more run at once, and share a round of consensus  |
//! | backoff | another member's write came first   | the next call waits, and the overlap starts anew  |
//! | pause   | this member has won for a long time | the same, but for longer than the others back off |
//! | stall   | no call advances                    | all waiting calls proceed without a permit        |
//!
//! The overlap grows slowly, because one conflict fails every transaction in flight. The pause keeps
//! other members from starving: the one that wrote last learns of it first, and so would win again.
//! A queue and its delay end with its last call, so a key without contention never waits.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_recipes::{Failure, WritePermit};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::runtime::clock::Clock;

/// Maximum number of calls in the queue of one key.
const CALLS_MAX: usize = super::IN_FLIGHT_MAX;
/// Time without progress after which a queue has stalled. Without this limit, calls would time out
/// one after another in an outage, and a call that is no longer polled would block them forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of transactions in flight. Each beyond the first needs a longer streak.
const OVERLAP_MAX: u64 = 16;
const STREAK_PER_OVERLAP: u64 = 2;
/// Length of the streak after which this member pauses.
const STREAK_MAX: u64 = 512;

/// Lengths of a backoff and of a pause, as multiples of the average time of a transaction. A pause
/// outlasts a backoff, so that another member retries during it.
const BACKOFF_FACTOR: u64 = 4;
const PAUSE_FACTOR: u64 = 2 * BACKOFF_FACTOR;
/// Maximum length of both. Waiting calls would take a longer one for a stall.
const DELAY_MS_MAX: u64 = STALL_TIMEOUT.as_millis() as u64 / 4;

pub struct WriteQueues {
    clock: Arc<dyn Clock>,
    by_key: Mutex<HashMap<Bytes, Weak<Queue>>>,
}

/// The calls that have or await the permit of one key. Each holds a reference.
struct Queue {
    key: Bytes,
    queues: Arc<WriteQueues>,
    /// Has one permit, and is closed after a stall.
    semaphore: Arc<Semaphore>,
    pacing: Mutex<Pacing>,
    /// Wakes the holder of the permit when a transaction in flight has ended.
    ended: Notify,
}

/// The state that decides when the holder of the permit may propose.
#[derive(Default)]
struct Pacing {
    /// Number of calls that have left the queue. Waiting calls measure progress by it.
    admitted: u64,
    /// Number and total duration of the transactions since the last backoff or pause.
    streak: u64,
    streak_ms: u64,
    /// The backoff or pause that the next call has to wait for.
    delay_ms: u64,
    /// Number of unfinished transactions whose calls have passed the permit on early.
    in_flight: u64,
    /// The value that the last of them writes.
    expected_value: Bytes,
}

struct Permit {
    queue: Arc<Queue>,
    /// `None` after a stall, or once the permit was passed on.
    held: Option<OwnedSemaphorePermit>,
    is_in_flight: bool,
    expected_value: Option<Bytes>,
    has_waited: bool,
    started_ms: u64,
}

impl WriteQueues {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<WriteQueues> {
        Arc::new(WriteQueues { clock, by_key: Mutex::default() })
    }

    /// Waits for the permit of `key`, in the order of arrival. Fails if too many calls are waiting.
    pub async fn acquire(
        self: &Arc<Self>,
        key: &Bytes,
        may_overlap: bool,
    ) -> Result<Box<dyn WritePermit>, Failure> {
        let queue = self.queue(key);
        if Arc::strong_count(&queue) > CALLS_MAX {
            let key = String::from_utf8_lossy(key);
            return Err(Failure::contended(format!("{CALLS_MAX} calls are waiting to write {key:?}; retry")));
        }

        let free = queue.semaphore.clone().try_acquire_owned().ok();
        let was_taken = free.is_none();
        // Boxed, to keep the future of an uncontended call small.
        let held = if was_taken { Box::pin(queue.wait_for_permit()).await } else { free };

        let is_idle = queue.pacing.lock().admit();
        let expected_value = if is_idle { None } else { Box::pin(queue.wait_for_room(may_overlap)).await };

        let has_waited = was_taken || !is_idle;
        let started_ms = self.clock.now_ms();
        Ok(Box::new(Permit { queue, held, is_in_flight: false, expected_value, has_waited, started_ms }))
    }

    /// Returns the queue of `key`, or a new one if there is none or it has stalled.
    fn queue(self: &Arc<Self>, key: &Bytes) -> Arc<Queue> {
        // Declared before the guard, because dropping a queue locks the map.
        let known;
        let mut by_key = self.by_key.lock();
        let entry = by_key.entry(key.clone()).or_default();
        known = entry.upgrade();
        if let Some(queue) = known.as_ref().filter(|queue| !queue.semaphore.is_closed()) {
            return queue.clone();
        }

        let queue = Arc::new(Queue {
            key: key.clone(),
            queues: self.clone(),
            semaphore: Arc::new(Semaphore::new(1)),
            pacing: Mutex::default(),
            ended: Notify::new(),
        });
        *entry = Arc::downgrade(&queue);
        queue
    }
}

impl Queue {
    /// Waits for the permit. Returns `None` if no call has been admitted for [`STALL_TIMEOUT`].
    async fn wait_for_permit(&self) -> Option<OwnedSemaphorePermit> {
        let mut acquire = pin!(self.semaphore.clone().acquire_owned());
        loop {
            let admitted = self.pacing.lock().admitted;
            if let Ok(permit) = timeout(STALL_TIMEOUT, &mut acquire).await {
                return permit.ok();
            }
            if self.pacing.lock().admitted == admitted {
                self.semaphore.close();
            }
        }
    }

    /// Waits until few enough transactions are in flight or they have stalled, and then for any
    /// backoff or pause. Returns the value that those in flight write.
    async fn wait_for_room(&self, may_overlap: bool) -> Option<Bytes> {
        while !self.semaphore.is_closed() && !self.pacing.lock().has_room(may_overlap) {
            if timeout(STALL_TIMEOUT, self.ended.notified()).await.is_err() {
                self.semaphore.close();
            }
        }

        let delay_ms = std::mem::take(&mut self.pacing.lock().delay_ms);
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms.min(DELAY_MS_MAX))).await;
        }

        let pacing = self.pacing.lock();
        (may_overlap && pacing.in_flight > 0).then(|| pacing.expected_value.clone())
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let mut by_key = self.queues.by_key.lock();
        // The key may have a new queue already.
        if let Entry::Occupied(entry) = by_key.entry(std::mem::take(&mut self.key))
            && entry.get().strong_count() == 0
        {
            entry.remove();
        }
    }
}

impl Pacing {
    /// Counts a call that leaves the queue. Returns whether it may propose at once.
    fn admit(&mut self) -> bool {
        self.admitted += 1;
        self.in_flight == 0 && self.delay_ms == 0
    }

    /// Returns whether another transaction may join those in flight. None may before a delay.
    fn has_room(&self, may_overlap: bool) -> bool {
        let overlap = if may_overlap && self.delay_ms == 0 { self.streak / STREAK_PER_OVERLAP } else { 0 };
        self.in_flight <= overlap.min(OVERLAP_MAX - 1)
    }

    /// Extends the streak, or ends it with a backoff or a pause.
    fn record_outcome(&mut self, duration_ms: u64, is_committed: bool) {
        self.streak += 1;
        self.streak_ms += duration_ms;

        if !is_committed || self.streak == STREAK_MAX {
            let factor = if is_committed { PAUSE_FACTOR } else { BACKOFF_FACTOR };
            self.delay_ms = factor * self.streak_ms / self.streak;
            self.streak = 0;
            self.streak_ms = 0;
        }
    }
}

impl WritePermit for Permit {
    fn has_waited(&self) -> bool {
        self.has_waited
    }

    fn expected_value(&self) -> Option<&Bytes> {
        self.expected_value.as_ref()
    }

    fn pass_early(&mut self, value: Bytes) {
        debug_assert!(!self.is_in_flight);
        let mut pacing = self.queue.pacing.lock();
        pacing.in_flight += 1;
        pacing.expected_value = value;
        self.is_in_flight = true;
        self.held = None;
    }

    fn finish(self: Box<Self>, is_committed: bool) {
        let duration_ms = self.queue.queues.clock.now_ms().saturating_sub(self.started_ms);
        self.queue.pacing.lock().record_outcome(duration_ms, is_committed);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.is_in_flight {
            self.queue.pacing.lock().in_flight -= 1;
            self.queue.ended.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {

    use futures::future::join_all;
    use futures::{FutureExt, poll};

    use super::*;
    use crate::runtime::clock::SystemClock;

    static KEY: Bytes = Bytes::from_static(b"key");

    fn queues() -> Arc<WriteQueues> {
        WriteQueues::new(Arc::new(SystemClock::start()))
    }

    #[tokio::test(start_paused = true)]
    async fn permits_follow_the_order_of_arrival_and_skip_cancelled_calls() {
        let queues = queues();
        let first = queues.acquire(&KEY, true).await.unwrap();
        let other = queues.acquire(&"other".into(), true).await.unwrap();
        assert!(!first.has_waited() && !other.has_waited());

        let [mut cancelled, mut second, mut third] = [(); 3].map(|()| queues.acquire(&KEY, true).boxed());
        for call in [&mut cancelled, &mut second, &mut third] {
            assert!(poll!(call).is_pending());
        }
        drop((cancelled, first, other));

        assert!(poll!(&mut third).is_pending());
        assert!(second.now_or_never().unwrap().unwrap().has_waited());
        assert!(third.now_or_never().unwrap().unwrap().has_waited());
        assert!(queues.by_key.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_permit_blocks_neither_waiting_nor_later_calls() {
        let queues = queues();
        let _stalled = queues.acquire(&KEY, true).await.unwrap();

        let waiting =
            timeout(2 * STALL_TIMEOUT, join_all([queues.acquire(&KEY, true), queues.acquire(&KEY, true)]))
                .await
                .unwrap();
        assert!(waiting.iter().all(Result::is_ok));
        assert!(!queues.acquire(&KEY, true).now_or_never().unwrap().unwrap().has_waited());
    }

    #[tokio::test(start_paused = true)]
    async fn moving_queue_keeps_its_order_for_longer_than_a_stall() {
        let queues = queues();
        let only_holder = tokio::sync::Mutex::new(());
        let call = async |_| {
            let _permit = queues.acquire(&KEY, true).await.unwrap();
            let _holder = only_holder.try_lock().expect("two calls have the permit");
            sleep(STALL_TIMEOUT / 3).await;
        };
        join_all((0..10).map(call)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_refuses_calls() {
        let queues = queues();
        let _first = queues.acquire(&KEY, true).await.unwrap();
        let mut waiting: Vec<_> = (1..CALLS_MAX).map(|_| queues.acquire(&KEY, true).boxed()).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));

        assert!(matches!(queues.acquire(&KEY, true).now_or_never(), Some(Err(Failure::Unavailable(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_overlap_after_a_streak_unless_a_call_cannot() {
        let queues = queues();
        let _keeps_streak = queues.queue(&KEY);
        for _ in 0..STREAK_PER_OVERLAP {
            queues.acquire(&KEY, true).await.unwrap().finish(true);
        }
        let mut first = queues.acquire(&KEY, true).await.unwrap();
        first.pass_early("1".into());

        let mut second = queues.acquire(&KEY, true).now_or_never().unwrap().unwrap();
        assert!(second.has_waited() && second.expected_value().is_some_and(|value| value == "1"));
        second.pass_early("2".into());
        assert!(queues.acquire(&KEY, true).now_or_never().is_none(), "the streak allows only two");

        first.finish(true);
        let mut alone = queues.acquire(&KEY, false).boxed();
        assert!(poll!(&mut alone).is_pending());
        drop(second);
        assert_eq!(alone.now_or_never().unwrap().unwrap().expected_value(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_write_in_flight_delays_only_one_call() {
        let queues = queues();
        let mut stalled = queues.acquire(&KEY, true).await.unwrap();
        stalled.pass_early("1".into());

        drop(timeout(2 * STALL_TIMEOUT, queues.acquire(&KEY, false)).await.unwrap());
        assert!(!queues.acquire(&KEY, false).now_or_never().unwrap().unwrap().has_waited());
    }

    #[test]
    fn pause_after_a_streak_outlasts_the_backoff_after_a_conflict() {
        let mut pacing = Pacing::default();
        let mut delay_after = |is_committed| {
            pacing.record_outcome(10, is_committed);
            std::mem::take(&mut pacing.delay_ms)
        };

        assert!((1..STREAK_MAX).all(|_| delay_after(true) == 0));
        let pause_ms = delay_after(true);
        assert!((1..pause_ms).contains(&delay_after(false)));
        assert_eq!(delay_after(true), 0);
    }
}
