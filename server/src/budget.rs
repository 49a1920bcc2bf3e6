//! The memory budgets for requests and for responses in flight. A read reserves the size of its
//! response before it loads any value, and the memory returns as the bytes leave. docs/reference/limits.md has
//! the rules.
//!
//! | file       | content                                                   |
//! |------------|-----------------------------------------------------------|
//! | `client`   | the connection that memory is charged to                  |
//! | `costly`   | the queue of writes that are costly to apply              |
//! | `requests` | the budget for requests                                   |
//! | `ledger`   | what responses have reserved, and the order of those that wait |
//! | `stalls`   | takes memory back from clients that do not read           |

mod client;
mod costly;
mod ledger;
mod requests;
mod stalls;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::metrics::Responses;
use crate::runtime::offload;
pub use client::Client;
pub use costly::CostlyWrites;
use ledger::{Ledger, Ticket};
pub use requests::{Charge, Exhausted, RequestBudget};

/// Size up to which a message is not counted. Its call takes about as much memory.
pub const FREE_BYTES: usize = 4 << 10;
/// Approximate size of the frames in which a counted response is sent.
pub const FRAME_BYTES: usize = 64 << 10;

/// A response that can never be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the response needs at least {bytes} bytes of memory, and the limit is {bytes_max}; use paging (set a \
     limit and continue after the last key), or raise --max-response-bytes"
)]
pub struct TooLarge {
    pub bytes: usize,
    pub bytes_max: usize,
}

/// The reason why memory was not reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error(
        "the response memory budget is exhausted by slow clients; retry, use paging, or raise \
         --response-budget-bytes"
    )]
    Congested,
}

/// A member's budget for responses. Clones share it.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    bytes_max: usize,
    ledger: Mutex<Ledger>,
    meters: Responses,
}

impl Budget {
    /// Creates a budget of `shared_bytes`. In addition, one oversized response at a time may use up
    /// to `bytes_max`. The caller must run [`Budget::supervise`].
    pub fn new(shared_bytes: usize, bytes_max: usize, meters: Responses) -> Budget {
        let ledger = Mutex::new(Ledger::new(shared_bytes));
        meters.budget.set(shared_bytes as f64);
        meters.limit.set(bytes_max as f64);

        Budget(Arc::new(Shared { bytes_max, ledger, meters }))
    }

    /// Returns the maximum size of a response.
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    /// Checks that a response of this size can ever be sent.
    pub fn check(&self, bytes: usize) -> Result<(), TooLarge> {
        if bytes <= self.0.bytes_max {
            return Ok(());
        }

        self.0.meters.too_large.increment(1);
        Err(TooLarge { bytes, bytes_max: self.0.bytes_max })
    }

    /// Waits for memory, and charges it to the [`Client`] of the current task. Cancel-safe.
    ///
    /// The caller must not hold another reservation, or this call may deadlock.
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, Refused> {
        let (reservation, granted) = self.request(bytes)?;
        if let Some(granted) = granted {
            self.0.meters.delayed.increment(1);
            // The ledger drops the sender if stalled clients have delayed the request for too long.
            offload::parked(granted).await.map_err(|_| Refused::Congested)?;
        }

        Ok(reservation)
    }

    /// Reserves memory for a read whose size is known only once `build` has returned it. If that has
    /// to wait, the response is dropped and later built again, so that waiting takes no memory.
    pub async fn reserve_built<T, E, F: Future<Output = Result<(T, usize), E>>>(
        &self,
        build: impl Fn() -> F,
        to_error: impl Fn(Refused) -> E,
    ) -> Result<(T, Reservation), E> {
        let mut reserved = None;
        loop {
            let (response, bytes) = build().await?;
            if let Some((reservation, _)) = reserved.take().filter(|(_, bytes_max)| bytes <= *bytes_max) {
                return Ok((response, reservation));
            }
            if let (reservation, None) = self.request(bytes).map_err(&to_error)? {
                return Ok((response, reservation));
            }

            // Leave room for what is added during the wait.
            drop(response);
            let bytes_max = (bytes + bytes / 8).min(self.bytes_max());
            reserved = Some((self.reserve(bytes_max).await.map_err(&to_error)?, bytes_max));
        }
    }

    /// Joins the queue. The memory is reserved at once unless a receiver for the grant is returned.
    /// Dropping the reservation leaves the queue.
    fn request(&self, bytes: usize) -> Result<(Reservation, Option<oneshot::Receiver<()>>), Refused> {
        self.check(bytes)?;
        if bytes <= FREE_BYTES {
            return Ok((Reservation::default(), None));
        }

        let (ticket, granted) = self.0.ledger.lock().request(Client::current(), bytes);
        Ok((Reservation(Some((self.clone(), ticket))), granted))
    }

    /// Cancels the responses of clients that do not read, and updates the gauges. Never returns.
    pub async fn supervise(self) {
        loop {
            // Counting ticks instead of elapsed time avoids blaming clients if this process pauses.
            tokio::time::sleep(stalls::TICK).await;
            self.tick();
        }
    }

    /// Advances the ledger by one tick, then cancels the stalled responses outside its lock. Also
    /// updates the metrics, and closes the connections that the ledger gives up on.
    fn tick(&self) {
        let meters = &self.0.meters;
        let mut ledger = self.0.ledger.lock();
        let outcome = ledger.tick();
        meters.reserved.set(ledger.reserved() as f64);
        meters.waiting.set(ledger.waiting() as f64);
        drop(ledger);

        meters.congested.increment(outcome.refused);
        meters.cancelled.increment(outcome.cancelled.len() as u64);
        if let Some((client, _)) = outcome.cancelled.first() {
            tracing::warn!(
                "remote-addr" = client.address_text(),
                responses = outcome.cancelled.len(),
                "cancelled responses that their clients did not read, or read too slowly while others \
                 waited for memory (--response-budget-bytes)"
            );
        }

        for (client, cancel) in outcome.cancelled {
            cancel();
            // Without multiplexing, a response can be aborted only by closing its connection.
            if !client.is_multiplexed() {
                client.disconnect();
            }
        }
        for client in &outcome.disconnected {
            client.disconnect();
        }
    }
}

/// Memory for one response. Dropping it returns all but the frames that are still buffered. The
/// default value counts nothing.
#[derive(Default)]
pub struct Reservation(Option<(Budget, Ticket)>);

impl Reservation {
    /// Returns true if this reservation counts against the budget.
    pub fn is_counted(&self) -> bool {
        self.0.is_some()
    }

    /// Records that the response now waits for its client. If the client does not read, `cancel` is
    /// called from another task, and must free the response.
    pub fn start_sending(&self, cancel: impl FnOnce() + Send + 'static) {
        if let Some((budget, ticket)) = &self.0 {
            budget.0.ledger.lock().start_sending(*ticket, Box::new(cancel));
        }
    }

    /// Pauses stall detection until the next [`Reservation::frame`], because the client cannot read
    /// while the server is encoding.
    pub fn start_encoding(&self) {
        if let Some((budget, ticket)) = &self.0 {
            budget.0.ledger.lock().start_encoding(*ticket);
        }
    }

    /// Wraps a response frame so that its memory is released when the transport drops the frame.
    pub fn frame(&self, bytes: Vec<u8>) -> Bytes {
        let Some((budget, ticket)) = &self.0 else { return bytes.into() };

        budget.0.ledger.lock().record_buffered(*ticket, bytes.len());
        Bytes::from_owner(Frame { bytes, budget: budget.clone(), ticket: *ticket })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((budget, ticket)) = &self.0 {
            budget.0.ledger.lock().close(*ticket);
        }
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("is_counted", &self.is_counted()).finish()
    }
}

struct Frame {
    bytes: Vec<u8>,
    budget: Budget,
    ticket: Ticket,
}

impl AsRef<[u8]> for Frame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.budget.0.ledger.lock().record_sent(self.ticket, self.bytes.len());
    }
}
