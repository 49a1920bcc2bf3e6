//! Reads of keys. Linearizable reads need a leadership confirmation; serializable ones use this
//! member's current state. A small read completes under one hold of the machine's lock, where its
//! revision and the caller's permission are decided. One that is larger, or needs the disk, continues
//! from there in steps.

mod scans;
mod writes;

use std::sync::Arc;

use bytes::Bytes;
use tenure_disk::store::Loaded;
use tenure_proto::etcdserverpb::{Compare, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tenure_proto::internal::Author;
use tenure_proto::tenure::v1::{LastChange, LastChangesResponse};
use tenure_state::{Comparison, Effort, Fatal, Interval, Machine, Records, Revision, Scan, changed_by, txn};

use super::error::Error;
use super::read_index::ReadIndex;
use crate::budget::{self, Budget, Reservation};
use crate::planted::{self, Bug};
use crate::raft::{HistoryGuard, Unavailable, View};
use crate::runtime::bulk;
use scans::Scans;

/// Work that a read may do before it has to wait for a turn.
const FIRST_STEP: Effort = Effort(Effort::STEP.0 / 4);
/// Maximum number of keys in a response of [`Reader::last_changes`].
const CHANGES_MAX: usize = 512;

/// The result of a read.
pub struct Read<T> {
    pub response: T,
    /// The store's revision when the read began.
    pub revision: Revision,
    pub reservation: Reservation,
}

#[derive(Clone)]
pub struct Reader {
    view: Arc<View>,
    read_index: ReadIndex,
}

impl Reader {
    pub fn new(view: Arc<View>, read_index: ReadIndex) -> Reader {
        Reader { view, read_index }
    }

    /// Reads a range without a memory budget, and returns the response with the store's revision.
    /// `author` is `None` for internal reads.
    pub async fn range(
        &self,
        author: Option<&Author>,
        request: &RangeRequest,
    ) -> Result<(RangeResponse, Revision), Error> {
        let read = self.range_within(None, author, request).await?;
        Ok((read.response, read.revision))
    }

    /// Reads a range, after reserving its memory if there is a budget.
    pub async fn range_within(
        &self,
        budget: Option<&Budget>,
        author: Option<&Author>,
        request: &RangeRequest,
    ) -> Result<Read<RangeResponse>, Error> {
        if !request.serializable && !planted::is(Bug::ReadLocally) {
            self.read_index.confirm().await?;
        }

        let (scans, revision) = {
            let machine = self.view.machine();
            machine.access(author)?.check_range(request)?;

            let revision = machine.revision();
            let mut scan = Scan::new(request, &machine)?;
            let is_complete = self.read_if_small(&machine, std::slice::from_mut(&mut scan), budget)?;
            if is_complete {
                return Ok(Read { response: scan.finish(), revision, reservation: Reservation::default() });
            }
            (Scans::new(self.view.clone(), self.view.retain_history(), vec![scan]), revision)
        };

        // Boxed, to keep the future of a small read small.
        let (mut ranges, reservation) = Box::pin(scans.read(budget)).await?;
        Ok(Read { response: ranges.pop().unwrap_or_default(), revision, reservation })
    }

    /// Runs a transaction for which [`txn::is_read_only`] holds. All its ranges are read at the
    /// revision at which its compares were evaluated.
    pub async fn txn(
        &self,
        budget: Option<&Budget>,
        author: Option<&Author>,
        request: &TxnRequest,
    ) -> Result<Read<TxnResponse>, Error> {
        if !txn::is_serializable(request) {
            self.read_index.confirm().await?;
        }

        let (revision, history) = {
            let machine = self.view.machine();
            machine.access(author)?.check_txn(request, machine.leases())?;
            (machine.revision(), self.view.retain_history())
        };

        let succeeded = self.compare(&request.compare, revision, &history).await?;
        let mut scans = txn::scans(&*self.view.machine_for(&history)?, request, succeeded, revision)?;
        let is_complete = self.read_if_small(&*self.view.machine_for(&history)?, &mut scans, budget)?;
        let (ranges, reservation) = if is_complete {
            (scans.into_iter().map(Scan::finish).collect(), Reservation::default())
        } else {
            Box::pin(Scans::new(self.view.clone(), history, scans).read(budget)).await?
        };
        Ok(Read { response: txn::response(succeeded, ranges, revision), revision, reservation })
    }

    /// Evaluates compares at `revision`. Does so in steps, because each may cover many keys or need
    /// values from the disk.
    async fn compare(
        &self,
        compares: &[Compare],
        revision: Revision,
        history: &HistoryGuard,
    ) -> Result<bool, Error> {
        let mut comparison = Comparison::at(revision);
        let mut effort = FIRST_STEP;
        let mut loaded = Loaded::default();

        loop {
            let missing = {
                let resident = self.view.store().resident(std::mem::take(&mut loaded));
                let machine = self.view.machine_for(history)?;
                if let Some(holds) = comparison.step(compares, machine.index(), &resident, &mut effort)? {
                    return Ok(holds);
                }
                resident.into_missing()
            };

            if missing.is_empty() {
                bulk::turn().await;
            } else {
                let view = self.view.clone();
                let load = self.view.store_reads().run(move || view.store().load(&missing));
                loaded = Box::pin(load).await.map_err(|_| Unavailable::Stopped)??;
            }
            effort = Effort::STEP;
        }
    }

    /// Tries to complete the scans inline. Returns false if they need the disk, or are large enough
    /// to require yielding or a memory reservation.
    fn read_if_small(
        &self,
        machine: &Machine,
        scans: &mut [Scan],
        budget: Option<&Budget>,
    ) -> Result<bool, Fatal> {
        let mut effort = FIRST_STEP;
        let is_selected = scans.iter_mut().all(|scan| scan.select(machine.index(), &mut effort));
        if !is_selected {
            return Ok(false);
        }
        if budget.is_some() && scans.iter().map(Scan::bytes).sum::<usize>() > budget::FREE_BYTES {
            return Ok(false);
        }

        let resident = self.view.store().resident(Loaded::default());
        for scan in scans {
            let is_complete = scan.try_complete(machine.index(), &resident, &mut effort)?;
            if !is_complete {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the most recent change to each key in a range, including deletions.
    pub async fn last_changes(
        &self,
        author: &Author,
        range: &RangeRequest,
    ) -> Result<(LastChangesResponse, Revision), Error> {
        self.read_index.confirm().await?;
        let keys_max = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let keys_max = keys_max.map_or(CHANGES_MAX, |limit| limit.min(CHANGES_MAX));
        let interval = Interval::new(&range.key, &range.range_end);

        let (mut newest, revision) = {
            let machine = self.view.machine();
            machine.access(Some(author))?.check_range(range)?;

            let revision = machine.revision();
            let histories = machine.index().range(&interval);
            let newest =
                histories.filter_map(|(key, history)| Some((key.clone(), history.change_at(revision)?)));
            // One extra key shows whether there are more.
            (newest.take(keys_max + 1).collect::<Vec<_>>(), revision)
        };
        let more = newest.len() > keys_max;
        newest.truncate(keys_max);

        let view = self.view.clone();
        let changes = bulk::run(move || {
            let mut changes = Vec::with_capacity(newest.len());
            for (key, record_id) in newest {
                // A compaction may have removed the record since.
                let Some(record) = view.store().record(record_id)? else { continue };
                changes.push(LastChange {
                    key: Bytes::copy_from_slice(&key),
                    revision: record_id.main,
                    deleted: record_id.tombstone,
                    user: changed_by::user(&record)?,
                });
            }
            Ok::<_, Fatal>(changes)
        });
        let changes = changes.await.map_err(|_| Unavailable::Stopped)??;
        Ok((LastChangesResponse { header: None, changes, more }, revision))
    }
}
