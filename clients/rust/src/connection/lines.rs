//! Limits the requests that a client has in the queue of one lock. The others wait in this process, in
//! order. Thousands of open calls would delay the releases and renewals behind them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::clock::{Moment, sleep_until};

const QUEUED_MAX: usize = 256;

/// The turns of each lock for which a request waits.
#[derive(Default)]
pub(crate) struct Lines(Mutex<BTreeMap<String, Arc<Semaphore>>>);

/// A request's place in the line of a lock. Dropping the last one removes the line.
pub(crate) struct Place<'a> {
    lines: &'a Lines,
    name: &'a str,
    /// `None` only during the drop.
    turns: Option<Arc<Semaphore>>,
}

impl Lines {
    pub fn join<'a>(&'a self, name: &'a str) -> Place<'a> {
        let mut lines = self.0.lock();
        let turns = lines.entry(name.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(QUEUED_MAX)));
        Place { lines: self, name, turns: Some(turns.clone()) }
    }
}

impl Place<'_> {
    /// Waits until the request may join the lock's queue. Returns `None` at `deadline`.
    pub async fn turn(&self, deadline: Moment) -> Option<SemaphorePermit<'_>> {
        tokio::select! {
            biased;
            turn = self.turns.as_ref()?.acquire() => turn.ok(),
            () = sleep_until(deadline) => None,
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut lines = self.lines.0.lock();
        self.turns = None;
        if lines.get(self.name).is_some_and(|turns| Arc::strong_count(turns) == 1) {
            lines.remove(self.name);
        }
    }
}
