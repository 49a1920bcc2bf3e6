//! Computes a checksum of stored records in steps on blocking threads. It stops when it is
//! cancelled.

use std::sync::Arc;

use tenure_data::checksum::{Checksum, Selection};
use tenure_disk::store::Scan;
use tenure_state::{Fatal, RecordId, Revision, changed_by};

use crate::node::history::step;
use crate::raft::View;
use crate::runtime::offload::Large;

/// Maximum number of records and bytes per step.
const RECORDS_PER_STEP: usize = 2_048;
const BYTES_PER_STEP: usize = 2 << 20;

/// A pass over the selected records, as they were when it was opened.
pub struct Walk {
    view: Arc<View>,
    selection: Selection,
    /// The last scan of a replaced table deletes its file.
    scan: Large<Scan>,
    sum: Checksum,
    records: u64,
}

/// Treatment of the user who made a change.
#[derive(Clone, Copy)]
pub enum Users {
    Included,
    Omitted,
}

impl Walk {
    /// Opens a scan of the selected records from revision `from`. `sum` is the initial checksum.
    pub async fn open(
        view: Arc<View>,
        from: Revision,
        selection: Selection,
        sum: Checksum,
    ) -> Result<Walk, Fatal> {
        step(move || {
            let scan =
                view.store().scanner(RecordId::first_of(from), RecordId::first_of(selection.upto.next()))?;
            Ok(Walk { view, selection, scan: Large::new(scan), sum, records: 0 })
        })
        .await
    }

    /// Returns the checksum and the number of records in it.
    pub async fn finish(mut self, users: Users) -> Result<(u32, u64), Fatal> {
        let mut has_more = true;
        while has_more {
            let add_chunk = move || {
                let has_more = self.add_chunk(users)?;
                Ok((has_more, self))
            };
            (has_more, self) = step(add_chunk).await?;
        }

        Ok((self.sum.value(), self.records))
    }

    /// Adds the next chunk of records to the checksum. Returns whether more records remain.
    fn add_chunk(&mut self, users: Users) -> Result<bool, Fatal> {
        let chunk = self.scan.get_mut().chunk(RECORDS_PER_STEP, BYTES_PER_STEP)?;
        for (record_id, record) in chunk.records {
            if !self.selection.includes(&self.view.machine(), record_id, &record)? {
                continue;
            }

            self.records += 1;
            match users {
                Users::Included => self.sum.add(record_id, &record),
                Users::Omitted => self.sum.add(record_id, changed_by::without_user(&record)),
            }
        }
        Ok(chunk.next.is_some())
    }
}
