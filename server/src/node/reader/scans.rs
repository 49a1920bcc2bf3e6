//! Completes reads that are too large for one step, or need the disk: measures them in the index,
//! reserves their memory, and loads their values on blocking threads.

use std::sync::Arc;

use tenure_proto::etcdserverpb::RangeResponse;
use tenure_state::{Effort, Fatal, Scan};

use crate::budget::{Budget, Refused, Reservation};
use crate::node::error::Error;
use crate::raft::{HistoryGuard, Unavailable, View};
use crate::runtime::{bulk, simulation};

/// Work for one call on a blocking thread, after which other jobs get theirs.
const LOAD_STEP: Effort = Effort(16 * Effort::STEP.0);
/// Size in bytes from which an abandoned read is dropped on another thread.
const DISCARD_BYTES: usize = 1 << 20;

/// The range reads of one request.
pub(super) struct Scans {
    view: Arc<View>,
    history: HistoryGuard,
    scans: Vec<Scan>,
}

impl Scans {
    pub fn new(view: Arc<View>, history: HistoryGuard, scans: Vec<Scan>) -> Scans {
        Scans { view, history, scans }
    }

    /// Selects the matching records in the index, and returns their size in bytes. Fails as soon as
    /// the size exceeds the budget's maximum.
    pub async fn select(&mut self, budget: Option<&Budget>) -> Result<usize, Error> {
        let mut bytes = 0;
        let mut effort = super::FIRST_STEP;

        for scan in &mut self.scans {
            loop {
                let is_done = scan.select(self.view.machine_for(&self.history)?.index(), &mut effort);
                if let Some(budget) = budget {
                    budget.check(bytes + scan.bytes()).map_err(Refused::from)?;
                }
                if is_done {
                    break;
                }

                bulk::turn().await;
                effort = Effort::STEP;
            }
            bytes += scan.bytes();
        }
        Ok(bytes)
    }

    /// Reserves memory from `budget`, if given, then runs the scans and returns their responses.
    pub async fn read(mut self, budget: Option<&Budget>) -> Result<(Vec<RangeResponse>, Reservation), Error> {
        let bytes = self.select(budget).await?;
        let reservation = match budget {
            Some(budget) => budget.reserve(bytes).await?,
            None => Reservation::default(),
        };

        let cost = self.scans.iter().map(Scan::load_cost).fold(0, usize::saturating_add);
        // A large selection was only measured. Repeat it now that its memory is reserved.
        for scan in &mut self.scans {
            scan.mark_memory_reserved();
        }
        self.select(None).await?;

        // A cheap load from the cache runs in place, which saves a thread switch.
        let is_cheap = cost <= Effort::STEP.0;
        if is_cheap
            && self.is_cached()
            && let Some(ranges) = self.load()?
        {
            return Ok((ranges, reservation));
        }

        // Small internal reads, such as those of renewals, bypass the queue of bulk jobs too.
        let is_small = is_cheap || (budget.is_none() && cost <= LOAD_STEP.0);
        let ranges = self.load_on_blocking_threads(is_small).await?;
        Ok((ranges, reservation))
    }

    /// Loads the remaining records, one batch per blocking call, and returns the responses. A small
    /// read waits only for other small ones, and for none if it is cached.
    async fn load_on_blocking_threads(mut self, is_small: bool) -> Result<Vec<RangeResponse>, Error> {
        let view = self.view.clone();
        let is_urgent = is_small && self.is_cached();

        loop {
            // The closure takes the scans to the other thread, and returns them for the next batch.
            let load = move || self.load().map(|ranges| (self, ranges));
            let loaded = if is_urgent {
                simulation::blocking(load).await
            } else if is_small {
                view.store_reads().run(load).await
            } else {
                view.store_reads().run_in_bulk(load).await
            };

            let (scans, ranges) = loaded.map_err(|_| Unavailable::Stopped)??;
            match ranges {
                Some(ranges) => return Ok(ranges),
                None => self = scans,
            }
        }
    }

    fn is_cached(&self) -> bool {
        self.scans.iter().all(|scan| scan.uncached().next().is_none())
    }

    /// Loads the next batch of records from the store. Returns the responses once all are loaded.
    fn load(&mut self) -> Result<Option<Vec<RangeResponse>>, Error> {
        let mut effort = LOAD_STEP;
        let mut fetched = Vec::new();
        // Stop at the first scan that fails or uses up the effort.
        let mut is_done: Result<bool, Fatal> = Ok(true);
        for scan in &mut self.scans {
            is_done = scan.load(self.view.store(), &mut effort, &mut |record| fetched.push(record));
            if !matches!(is_done, Ok(true)) {
                break;
            }
        }

        // Check for a snapshot install before reporting a load error. After an install, missing
        // records are expected and do not indicate corruption.
        let machine = self.view.machine_for(&self.history)?;
        for record in &fetched {
            machine.index().cache(record);
        }
        drop(machine);

        if !is_done? {
            return Ok(None);
        }
        Ok(Some(self.scans.drain(..).map(Scan::finish).collect()))
    }
}

impl Drop for Scans {
    fn drop(&mut self) {
        // Freeing a large result would block the runtime thread.
        if self.scans.iter().map(Scan::bytes).sum::<usize>() >= DISCARD_BYTES {
            bulk::discard(std::mem::take(&mut self.scans));
        }
    }
}
