//! Lets writes that are costly to apply wait outside the log. Small writes pass them there, and a
//! cancelled one never enters the log. The connections take turns.

use std::sync::Arc;
use std::time::Duration;

use tenure_state::Effort;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::Client;

/// Work from which a write is costly. That is about the work of a transaction with 64 puts.
const COSTLY_WORK: usize = Effort::STEP.0 / 8;
/// Work of costly writes that one member may have in the log ahead of apply: about 25 ms.
const WINDOW_WORK: usize = 32 * Effort::STEP.0;
/// Size of all waiting writes, and of those of one connection. Each counts for at least a place.
const QUEUE_BYTES: usize = 4 << 20;
const LINE_BYTES: usize = QUEUE_BYTES / 4;
const PLACE_BYTES: usize = 1 << 10;
/// Time after which a wait ends, also if the caller has no deadline.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// The queue is full, or has not moved in time. The write was not proposed.
#[derive(Debug, PartialEq, Eq)]
pub struct Overflow;

pub struct CostlyWrites {
    window: Arc<Semaphore>,
    places: Semaphore,
}

/// The waiting writes of one connection.
pub(super) struct Line {
    places: Semaphore,
    /// Held by the one write that waits for the window.
    first: Mutex<()>,
}

impl Default for Line {
    fn default() -> Line {
        Line { places: Semaphore::new(LINE_BYTES), first: Mutex::new(()) }
    }
}

impl Default for CostlyWrites {
    fn default() -> CostlyWrites {
        CostlyWrites { window: Arc::new(Semaphore::new(WINDOW_WORK)), places: Semaphore::new(QUEUE_BYTES) }
    }
}

impl CostlyWrites {
    /// Waits until a write of the current task's client may enter the log. Returns its turn, which must
    /// be kept until the write is applied, or `None` if it needs none.
    pub async fn admit(&self, work: usize, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, Overflow> {
        if work < COSTLY_WORK {
            return Ok(None);
        }

        // Both are capped, or a write above a limit would never be admitted.
        let bytes = bytes.clamp(PLACE_BYTES, LINE_BYTES) as u32;
        let work = work.min(WINDOW_WORK) as u32;

        let client = Client::current();
        let line = client.costly_writes();
        let _own_place = line.places.try_acquire_many(bytes).map_err(|_| Overflow)?;
        let _place = self.places.try_acquire_many(bytes).map_err(|_| Overflow)?;
        let turn = async {
            let _first = line.first.lock().await;
            self.window.clone().acquire_many_owned(work).await
        };
        tokio::time::timeout(WAIT_MAX, turn).await.ok().and_then(Result::ok).map(Some).ok_or(Overflow)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn connections_take_turns_and_a_cancelled_write_gets_none() {
        let writes = CostlyWrites::default();
        let (busy, other) = (Client::default(), Client::default());
        let admit = |client: &Client| Box::pin(client.clone().scope(writes.admit(usize::MAX, 0)));

        let running = admit(&busy).await.unwrap();
        let [mut cancelled, mut second, mut third, mut of_other] = [&busy, &busy, &busy, &other].map(admit);
        for waiting in [&mut cancelled, &mut second, &mut third] {
            assert!(waiting.now_or_never().is_none());
        }
        drop(cancelled);
        assert!((&mut second).now_or_never().is_none() && (&mut of_other).now_or_never().is_none());
        assert!(writes.admit(COSTLY_WORK - 1, 0).await.unwrap().is_none());

        drop(running);
        drop(second.await.unwrap());
        let turn = of_other.await.unwrap();
        assert!(turn.is_some() && third.now_or_never().is_none());
    }

    #[tokio::test]
    async fn one_connection_cannot_fill_the_queue() {
        let writes = CostlyWrites::default();
        let clients: [Client; 5] = Default::default();
        let admit = |client: &Client| Box::pin(client.clone().scope(writes.admit(usize::MAX, LINE_BYTES)));
        let _running = admit(&clients[0]).await.unwrap();

        let mut waiting = Vec::new();
        for client in &clients[..4] {
            assert!(waiting.push_mut(admit(client)).now_or_never().is_none());
            assert_eq!(admit(client).await.err(), Some(Overflow));
        }
        assert_eq!(admit(&clients[4]).await.err(), Some(Overflow));
    }
}
