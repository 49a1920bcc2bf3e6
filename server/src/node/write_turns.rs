//! Orders this member's calls that replace the same key, such as the record of a shared lock.
//!
//! Members still compete with each other, and the one that wrote last wins again, because it learns
//! of its success first. So a member whose transaction has conflicted backs off, and one that keeps
//! winning pauses for longer than that. Both only delay calls that were queued at the time.
//!
//! A conflict also fails the turns that overlap with it, so their number grows only with a streak.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_recipes::{Failure, Turn};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::runtime::clock::Clock;

/// Maximum number of calls in the queue of one key, as for the proposals in flight.
const CALLS_MAX: usize = 16_384;
/// Time without a new turn after which all waiting calls proceed at once. In an outage, they would
/// otherwise fail one after another, and a call that is no longer polled would block them forever.
const STALL: Duration = Duration::from_secs(2);
/// Length of the backoff after a conflict, and of the pause after a streak, in durations of a turn.
const BACKOFF_TURNS: u64 = 4;
const PAUSE_TURNS: u64 = 8;
/// Number of successive transactions without a conflict after which a member pauses.
const STREAK_MAX: u64 = 512;
/// Maximum number of turns that overlap, and the length of the streak that allows each further one.
const OVERLAP_MAX: u64 = 16;
const STREAK_PER_OVERLAP: u64 = 2;
/// Maximum length of a backoff or pause, which must not look like a stall.
const DELAY_MS_MAX: u64 = 500;

pub struct WriteTurns {
    clock: Arc<dyn Clock>,
    /// The keys for which a call has or awaits the turn.
    queues: Mutex<HashMap<Bytes, Weak<Queue>>>,
}

struct Queue {
    key: Bytes,
    turns: Arc<WriteTurns>,
    /// Has one permit, and is closed after a stall.
    semaphore: Arc<Semaphore>,
    pace: Mutex<Pace>,
    /// Wakes the holder of the permit when a turn that was passed early has ended.
    ended: Notify,
}

#[derive(Default)]
struct Pace {
    /// Number of turns that have started.
    started: u64,
    /// Number and total duration of the transactions since the last backoff or pause.
    streak: u64,
    streak_ms: u64,
    /// Delay before the next turn.
    delay_ms: u64,
    /// Number of turns that were passed early and have not ended, and the value that the last writes.
    in_flight: u64,
    expected_value: Bytes,
}

struct QueuedTurn {
    queue: Arc<Queue>,
    /// `None` after a stall, or once the turn is passed.
    permit: Option<OwnedSemaphorePermit>,
    is_in_flight: bool,
    expected_value: Option<Bytes>,
    has_waited: bool,
    started_ms: u64,
}

impl WriteTurns {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<WriteTurns> {
        Arc::new(WriteTurns { clock, queues: Mutex::default() })
    }

    /// Waits for the turn of `key`, in the order of arrival. Fails if too many calls are waiting.
    pub async fn take(self: &Arc<Self>, key: &Bytes, may_overlap: bool) -> Result<Box<dyn Turn>, Failure> {
        let queue = self.queue(key);
        if Arc::strong_count(&queue) > CALLS_MAX {
            let key = String::from_utf8_lossy(key);
            return Err(Failure::contended(format!("{CALLS_MAX} calls are waiting to write {key:?}; retry")));
        }

        let free = queue.semaphore.clone().try_acquire_owned().ok();
        let was_taken = free.is_none();
        // Boxed, to keep the future of an uncontended call small.
        let permit = if was_taken { Box::pin(queue.wait()).await } else { free };

        let is_idle = queue.pace.lock().start_turn();
        let expected_value = if is_idle { None } else { Box::pin(queue.wait_for_room(may_overlap)).await };

        let has_waited = was_taken || !is_idle;
        let started_ms = self.clock.now_ms();
        Ok(Box::new(QueuedTurn {
            queue,
            permit,
            is_in_flight: false,
            expected_value,
            has_waited,
            started_ms,
        }))
    }

    /// Returns the queue of `key`, or a new one if there is none or it has stalled.
    fn queue(self: &Arc<Self>, key: &Bytes) -> Arc<Queue> {
        // Declared before the guard, because dropping a queue locks the map.
        let known;
        let mut queues = self.queues.lock();
        known = queues.get(key).and_then(Weak::upgrade);
        if let Some(queue) = known.as_ref().filter(|queue| !queue.semaphore.is_closed()) {
            return queue.clone();
        }

        let semaphore = Arc::new(Semaphore::new(1));
        let queue = Arc::new(Queue {
            key: key.clone(),
            turns: self.clone(),
            semaphore,
            pace: Mutex::default(),
            ended: Notify::new(),
        });
        queues.insert(key.clone(), Arc::downgrade(&queue));
        queue
    }
}

impl Queue {
    /// Waits for the permit. Returns `None` if no turn has started for [`STALL`].
    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        let mut acquire = pin!(self.semaphore.clone().acquire_owned());
        loop {
            let started = self.pace.lock().started;
            if let Ok(permit) = timeout(STALL, &mut acquire).await {
                return permit.ok();
            }
            if self.pace.lock().started == started {
                self.semaphore.close();
            }
        }
    }

    /// Waits until few enough turns are in flight, or until they have stalled, and then for any delay.
    /// Returns the value that those in flight write.
    async fn wait_for_room(&self, may_overlap: bool) -> Option<Bytes> {
        while !self.semaphore.is_closed() && !self.pace.lock().has_room(may_overlap) {
            if timeout(STALL, self.ended.notified()).await.is_err() {
                self.semaphore.close();
            }
        }

        let delay_ms = std::mem::take(&mut self.pace.lock().delay_ms);
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms.min(DELAY_MS_MAX))).await;
        }

        let pace = self.pace.lock();
        (may_overlap && pace.in_flight > 0).then(|| pace.expected_value.clone())
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let mut queues = self.turns.queues.lock();
        // The key may have a new queue already.
        if queues.get(&self.key).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(&self.key);
        }
    }
}

impl Pace {
    /// Counts a turn, and returns whether it has nothing to wait for.
    fn start_turn(&mut self) -> bool {
        self.started += 1;
        self.in_flight == 0 && self.delay_ms == 0
    }

    fn has_room(&self, may_overlap: bool) -> bool {
        let overlap = if may_overlap && self.delay_ms == 0 { self.streak / STREAK_PER_OVERLAP } else { 0 };
        self.in_flight <= overlap.min(OVERLAP_MAX - 1)
    }

    fn finish_turn(&mut self, duration_ms: u64, is_committed: bool) {
        self.streak += 1;
        self.streak_ms += duration_ms;

        if !is_committed || self.streak == STREAK_MAX {
            let turns = if is_committed { PAUSE_TURNS } else { BACKOFF_TURNS };
            self.delay_ms = turns * self.streak_ms / self.streak;
            self.streak = 0;
            self.streak_ms = 0;
        }
    }
}

impl Turn for QueuedTurn {
    fn has_waited(&self) -> bool {
        self.has_waited
    }

    fn expected_value(&self) -> Option<&Bytes> {
        self.expected_value.as_ref()
    }

    fn pass_early(&mut self, value: Bytes) {
        debug_assert!(!self.is_in_flight);
        let mut pace = self.queue.pace.lock();
        pace.in_flight += 1;
        pace.expected_value = value;
        self.is_in_flight = true;
        self.permit = None;
    }

    fn finish(self: Box<Self>, is_committed: bool) {
        let duration_ms = self.queue.turns.clock.now_ms().saturating_sub(self.started_ms);
        self.queue.pace.lock().finish_turn(duration_ms, is_committed);
    }
}

impl Drop for QueuedTurn {
    fn drop(&mut self) {
        if self.is_in_flight {
            self.queue.pace.lock().in_flight -= 1;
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

    fn turns() -> Arc<WriteTurns> {
        WriteTurns::new(Arc::new(SystemClock::start()))
    }

    #[tokio::test(start_paused = true)]
    async fn turns_follow_the_order_of_arrival_and_skip_cancelled_calls() {
        let turns = turns();
        let first = turns.take(&KEY, true).await.unwrap();
        let other = turns.take(&"other".into(), true).await.unwrap();
        assert!(!first.has_waited() && !other.has_waited());

        let [mut cancelled, mut second, mut third] = [(); 3].map(|()| turns.take(&KEY, true).boxed());
        for call in [&mut cancelled, &mut second, &mut third] {
            assert!(poll!(call).is_pending());
        }
        drop((cancelled, first, other));

        assert!(poll!(&mut third).is_pending());
        assert!(second.now_or_never().unwrap().unwrap().has_waited());
        assert!(third.now_or_never().unwrap().unwrap().has_waited());
        assert!(turns.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_turn_blocks_neither_waiting_nor_later_calls() {
        let turns = turns();
        let _stalled = turns.take(&KEY, true).await.unwrap();

        let waiting =
            timeout(2 * STALL, join_all([turns.take(&KEY, true), turns.take(&KEY, true)])).await.unwrap();
        assert!(waiting.iter().all(Result::is_ok));
        assert!(!turns.take(&KEY, true).now_or_never().unwrap().unwrap().has_waited());
    }

    #[tokio::test(start_paused = true)]
    async fn moving_queue_keeps_its_order_for_longer_than_a_stall() {
        let turns = turns();
        let only_holder = tokio::sync::Mutex::new(());
        let call = async |_| {
            let _turn = turns.take(&KEY, true).await.unwrap();
            let _holder = only_holder.try_lock().expect("two calls have the turn");
            sleep(STALL / 3).await;
        };
        join_all((0..10).map(call)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_refuses_calls() {
        let turns = turns();
        let _first = turns.take(&KEY, true).await.unwrap();
        let mut waiting: Vec<_> = (1..CALLS_MAX).map(|_| turns.take(&KEY, true).boxed()).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));

        assert!(matches!(turns.take(&KEY, true).now_or_never(), Some(Err(Failure::Unavailable(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn turns_overlap_after_a_streak_unless_a_call_cannot() {
        let turns = turns();
        let _keeps_streak = turns.queue(&KEY);
        for _ in 0..STREAK_PER_OVERLAP {
            turns.take(&KEY, true).await.unwrap().finish(true);
        }
        let mut first = turns.take(&KEY, true).await.unwrap();
        first.pass_early("1".into());

        let mut second = turns.take(&KEY, true).now_or_never().unwrap().unwrap();
        assert!(second.has_waited() && second.expected_value().is_some_and(|value| value == "1"));
        second.pass_early("2".into());
        assert!(turns.take(&KEY, true).now_or_never().is_none(), "the streak allows only two");

        first.finish(true);
        let mut alone = turns.take(&KEY, false).boxed();
        assert!(poll!(&mut alone).is_pending());
        drop(second);
        assert_eq!(alone.now_or_never().unwrap().unwrap().expected_value(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_turn_in_flight_delays_only_one_call() {
        let turns = turns();
        let mut stalled = turns.take(&KEY, true).await.unwrap();
        stalled.pass_early("1".into());

        drop(timeout(2 * STALL, turns.take(&KEY, false)).await.unwrap());
        assert!(!turns.take(&KEY, false).now_or_never().unwrap().unwrap().has_waited());
    }

    #[test]
    fn pause_after_a_streak_outlasts_the_backoff_after_a_conflict() {
        let mut pace = Pace::default();
        let mut delay_after = |is_committed| {
            pace.finish_turn(10, is_committed);
            std::mem::take(&mut pace.delay_ms)
        };

        assert!((1..STREAK_MAX).all(|_| delay_after(true) == 0));
        let pause_ms = delay_after(true);
        assert!((1..pause_ms).contains(&delay_after(false)));
        assert_eq!(delay_after(true), 0);
    }
}
