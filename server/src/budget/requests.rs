//! The memory budget for requests in flight. Whatever buffers a client's bytes holds a [`Charge`]
//! for them, before and after authentication. Bytes are charged as they arrive, so announcing a
//! large request costs nothing.
//!
//! A request that does not fit is refused and does not wait. HTTP/2 would buffer the bytes of a
//! waiting request all the same, and requests that wait while they hold a part could deadlock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::http::Extensions;
use parking_lot::Mutex;

use super::{Client, FREE_BYTES};
use crate::methods::{Method, Request};
use crate::metrics::{Requests, Stopwatch};

/// An incomplete request is stalled after this time without growth, or at this age.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const AGE_MAX: Duration = Duration::from_secs(10);
/// Minimum time between two searches for stalled requests, each of which visits all charges.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// A request that was refused for lack of memory, and not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the request memory budget is exhausted; retry, send fewer large requests at a time, or raise \
     --request-budget-bytes"
)]
pub struct Exhausted;

/// A member's budget. Clones share it.
#[derive(Clone)]
pub struct RequestBudget(Arc<Shared>);

struct Shared {
    capacity: usize,
    ledger: Mutex<Ledger>,
    meters: Requests,
}

#[derive(Default)]
struct Ledger {
    reserved: usize,
    entries: HashMap<u64, Entry>,
    last_id: u64,
    last_search: Option<Stopwatch>,
}

struct Entry {
    client: Client,
    bytes: usize,
    created: Stopwatch,
    /// `None` once the request is complete, and waits only for this member.
    last_growth: Option<Stopwatch>,
}

impl Entry {
    fn is_stalled(&self) -> bool {
        self.last_growth
            .is_some_and(|last| last.elapsed() >= SILENCE_MAX || self.created.elapsed() >= AGE_MAX)
    }
}

impl RequestBudget {
    pub fn new(capacity: usize, meters: Requests) -> RequestBudget {
        meters.budget.set(capacity as f64);
        RequestBudget(Arc::new(Shared { capacity, ledger: Mutex::default(), meters }))
    }

    /// Sets the size of a charge. Returns the ID of its entry.
    fn resize(&self, charge: &Charge, bytes: usize) -> Result<u64, Exhausted> {
        let Shared { capacity, ledger, meters } = &*self.0;
        // Renewals may exceed the budget, so that a flood of other requests ends no lease.
        let limit = if charge.is_renewal { capacity.saturating_add(capacity / 4) } else { *capacity };

        let mut ledger = ledger.lock();
        let fits = |ledger: &Ledger| {
            let held = charge.id.and_then(|id| ledger.entries.get(&id)).map_or(0, |entry| entry.bytes);
            ledger.reserved - held + bytes <= limit
        };
        if !fits(&ledger) {
            self.disconnect_stalled(&mut ledger);
            if !fits(&ledger) {
                meters.refused.increment(1);
                return Err(Exhausted);
            }
        }

        let now = Stopwatch::start();
        let id = charge.id.unwrap_or_else(|| ledger.next_id());
        let created = ledger.remove(id).map_or(now, |entry| entry.created);
        ledger
            .entries
            .insert(id, Entry { client: charge.client.clone(), bytes, created, last_growth: Some(now) });
        ledger.reserved += bytes;
        meters.reserved.set(ledger.reserved as f64);
        Ok(id)
    }

    /// Closes the connections with the most memory in stalled requests, until such requests hold at
    /// most half of the budget. Closing is the only way to free what the HTTP libraries hold.
    fn disconnect_stalled(&self, ledger: &mut Ledger) {
        if ledger.last_search.is_some_and(|last| last.elapsed() < SEARCH_INTERVAL) {
            return;
        }
        ledger.last_search = Some(Stopwatch::start());

        let mut by_client: HashMap<usize, (usize, Vec<u64>)> = HashMap::new();
        for (id, entry) in ledger.entries.iter().filter(|(_, entry)| entry.is_stalled()) {
            let (bytes, ids) = by_client.entry(entry.client.id()).or_default();
            *bytes += entry.bytes;
            ids.push(*id);
        }
        let mut clients: Vec<(usize, Vec<u64>)> = by_client.into_values().collect();
        clients.sort_unstable();

        let mut stalled: usize = clients.iter().map(|(bytes, _)| bytes).sum();
        let mut addresses = Vec::new();
        while stalled > self.0.capacity / 2
            && let Some((bytes, ids)) = clients.pop()
            && let Some(entry) = ids.into_iter().filter_map(|id| ledger.remove(id)).last()
        {
            entry.client.disconnect();
            addresses.push(entry.client.address_text());
            stalled -= bytes;
        }

        if let Some(address) = addresses.first() {
            self.0.meters.disconnected.increment(addresses.len() as u64);
            tracing::warn!(
                "remote-addr" = address,
                connections = addresses.len(),
                "closed connections whose stalled requests held memory that others needed (--request-budget-bytes)"
            );
        }
    }
}

impl Ledger {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        self.entries.remove(&id).inspect(|entry| self.reserved -= entry.bytes)
    }
}

/// The share of the budget for one buffer. Dropping it returns the memory.
pub struct Charge {
    client: Client,
    is_renewal: bool,
    /// `None` until the buffer exceeds [`FREE_BYTES`].
    id: Option<u64>,
    bytes: usize,
}

impl Charge {
    /// Creates an empty charge for a request on the current task's connection. Outside a client's
    /// connection, it counts nothing.
    pub fn new(method: Option<&Method>) -> Charge {
        let is_renewal = method.is_some_and(|method| method.request == Request::Renewal);
        Charge { client: Client::current(), is_renewal, id: None, bytes: 0 }
    }

    /// Returns this charge, and leaves an empty one for another buffer of the same request.
    pub fn take(&mut self) -> Charge {
        let bytes = std::mem::take(&mut self.bytes);
        Charge { client: self.client.clone(), is_renewal: self.is_renewal, id: self.id.take(), bytes }
    }

    /// Raises the charge to `bytes`. It never falls, because buffers keep their capacity.
    pub fn raise(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if bytes > self.bytes.max(FREE_BYTES)
            && let Some(budget) = self.client.request_budget()
        {
            self.id = Some(budget.resize(self, bytes)?);
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Records that the request has arrived completely, so that it never counts as stalled.
    pub fn complete(&self) {
        if let (Some(id), Some(budget)) = (self.id, self.client.request_budget())
            && let Some(entry) = budget.0.ledger.lock().entries.get_mut(&id)
        {
            entry.last_growth = None;
        }
    }

    /// Moves the charge into a request's extensions.
    pub fn hold_in(&mut self, extensions: &mut Extensions) {
        if self.id.is_some() {
            extensions.insert(Arc::new(self.take()));
        }
    }

    /// Converts a buffer that this charge covers to bytes that hold the charge until they are
    /// dropped.
    pub fn attach(self, bytes: Vec<u8>) -> Bytes {
        if self.id.is_none() { bytes.into() } else { Bytes::from_owner(Charged { bytes, _charge: self }) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let (Some(id), Some(budget)) = (self.id, self.client.request_budget()) {
            let mut ledger = budget.0.ledger.lock();
            ledger.remove(id);
            budget.0.meters.reserved.set(ledger.reserved as f64);
        }
    }
}

struct Charged {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
