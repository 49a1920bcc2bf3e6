//! Takes memory back from clients that do not read. Only time in which a response waits for its
//! client counts, so a busy member does not blame clients for its own delays.

use std::time::Duration;

use super::ledger::{Account, CLASSES, Cancel, Class, Holder, Ledger};
use super::{Client, FRAME_BYTES};

const TICKS_PER_SECOND: usize = 4;
pub const TICK: Duration = Duration::from_millis(1000 / TICKS_PER_SECOND as u64);

/// Time for which a client may read nothing while other requests wait, and while none does.
pub const CONTENDED_TICKS: usize = 3 * TICKS_PER_SECOND;
pub const UNCONTENDED_TICKS: usize = 60 * TICKS_PER_SECOND;
/// Minimum rate of a connection while others wait. A link of 1 Mbit/s is faster.
pub const BYTES_PER_TICK_MIN: usize = 100_000 / TICKS_PER_SECOND;
/// Time that a request may lose to stalled clients before it is refused.
pub const LOST_TICKS_MAX: usize = 30 * TICKS_PER_SECOND;

/// The actions that the caller must take once it has unlocked the ledger.
#[derive(Default)]
pub struct Outcome {
    pub cancelled: Vec<(Client, Cancel)>,
    pub disconnected: Vec<Client>,
    /// Number of waiting requests that were refused.
    pub refused: u64,
}

impl Ledger {
    /// Advances the time by one [`TICK`], and reclaims the memory of stalled responses. The caller
    /// must run the cancellations and close the connections in the returned outcome.
    pub fn tick(&mut self) -> Outcome {
        let mut outcome = Outcome::default();
        let mut stalled = [0; CLASSES];
        for account in self.accounts.values_mut() {
            account.cancel_stalled(&mut self.classes, &mut stalled, &mut outcome);
        }

        for (class, count) in stalled.into_iter().enumerate() {
            self.classes[class].ticks_since_stall += 1;
            if count > 0 {
                outcome.refused += self.redistribute(class, count);
            }
        }

        if !outcome.cancelled.is_empty() {
            outcome.disconnected = self.over_abandoned_limit();
        }
        outcome
    }

    /// Grants the memory of `stalled` cancelled responses to the waiters of the class `index`.
    /// Refuses the requests that stalls have delayed for too long, and returns their number.
    fn redistribute(&mut self, index: usize, stalled: usize) -> u64 {
        let class = &mut self.classes[index];
        // The cap keeps a long period without stalls from counting as lost time.
        let ticks_since_stall = std::mem::take(&mut class.ticks_since_stall);
        class.lost_ticks += ticks_since_stall.min(2 * CONTENDED_TICKS);

        let mut refused = 0;
        for account in self.accounts.values_mut() {
            while let Some(oldest) = account.shares[index].waiters.first_entry()
                && class.lost_ticks - oldest.get().lost_ticks >= LOST_TICKS_MAX
            {
                // Dropping the waiter's sender refuses its request.
                oldest.remove();
                refused += 1;
            }
        }

        // Clients that arrived together with a stalled client have probably stalled too. Serve the
        // newest first, so that they need not wait for each of those clients to time out.
        self.promote_newest(index, stalled);
        for client in self.accounts.keys().copied().collect::<Vec<_>>() {
            self.requeue(client, index);
        }
        self.grant(index);

        refused
    }

    /// Returns the connections to close so that the buffered frames of cancelled responses fit the
    /// capacity of the smallest class. h2 frees such frames only when the connection closes.
    fn over_abandoned_limit(&self) -> Vec<Client> {
        let mut accounts: Vec<_> = self.accounts.values().filter(|account| account.abandoned > 0).collect();
        accounts.sort_unstable_by_key(|account| account.abandoned);

        // Keep the connections with the fewest buffered bytes.
        let bytes_max = self.classes[0].capacity;
        let mut total = 0;
        let mut excess = Vec::new();
        for account in accounts {
            total += account.abandoned;
            if total > bytes_max {
                excess.push(account.client.clone());
            }
        }
        excess
    }
}

/// Returns true if a connection other than `client_id` is queued for the memory of `class`.
fn others_wait(class: &Class, client_id: usize) -> bool {
    class.queue.values().any(|queued_id| *queued_id != client_id)
}

impl Account {
    /// Advances this connection's idle time and deficit by one tick. Returns the number of its
    /// responses that wait for the client.
    fn advance_timers(&mut self, classes: &[Class]) -> usize {
        let mut awaiting_client = 0;
        let mut delays_others = false;
        for (share, class) in self.shares.iter().zip(classes) {
            let count = share.holders.values().filter(|holder| holder.awaits_client).count();
            awaiting_client += count;
            delays_others |= count > 0 && others_wait(class, self.client.id());
        }

        // A connection falls behind while it reads nothing and, if it delays others, while it reads
        // below the minimum rate. `record_sent` resets the idle time and reduces the deficit.
        self.idle_ticks = if awaiting_client > 0 { self.idle_ticks + 1 } else { 0 };
        self.deficit = if delays_others { self.deficit + BYTES_PER_TICK_MIN } else { 0 };
        awaiting_client
    }

    /// Advances this connection's timers by one tick, and releases the memory of its stalled
    /// responses. Counts them by class in `stalled`, and adds their callbacks to `outcome`.
    fn cancel_stalled(&mut self, classes: &mut [Class], stalled: &mut [usize], outcome: &mut Outcome) {
        let client_id = self.client.id();
        let awaiting_client = self.advance_timers(classes);
        let ticks_behind = self.idle_ticks.max(self.deficit / BYTES_PER_TICK_MIN);
        // Responses share the connection, so allow time to send one frame of each response.
        let round_ticks = awaiting_client * FRAME_BYTES / BYTES_PER_TICK_MIN;

        for ((share, class), stalled_count) in self.shares.iter_mut().zip(classes).zip(stalled) {
            for holder in share.holders.values_mut().filter(|holder| holder.awaits_client) {
                holder.idle_ticks += 1;
            }

            // A response stalls with its whole connection, or if only its own stream is not read.
            // The shorter timeout applies if the memory is needed: by another connection or, for a
            // single stream, also by this one.
            let connection_timeout =
                if others_wait(class, client_id) { CONTENDED_TICKS } else { UNCONTENDED_TICKS };
            let stream_timeout = if share.waiters.is_empty() { connection_timeout } else { CONTENDED_TICKS };
            let has_stalled = |_: &i64, holder: &mut Holder| {
                holder.awaits_client
                    && (ticks_behind > connection_timeout || holder.idle_ticks > stream_timeout + round_ticks)
            };

            for (_, holder) in share.holders.extract_if(.., has_stalled) {
                share.reserved -= holder.reserved;
                class.reserved -= holder.reserved;
                self.abandoned += holder.buffered;
                *stalled_count += 1;
                if let Some(cancel) = holder.cancel {
                    outcome.cancelled.push((self.client.clone(), cancel));
                }
            }
        }
    }
}
