//! Reads of records that never wait for the disk. A step under the machine's lock reads through
//! [`Resident`], and ends at a record that is only on disk. Its caller then loads that record on a
//! thread that may wait, and repeats the step.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId, Records};

use super::Store;

thread_local! {
    static MAY_WAIT: Cell<bool> = const { Cell::new(true) };
}

/// Declares that the calling thread must never wait for a store's files. Builds with debug
/// assertions panic if it could.
pub fn forbid_waiting() {
    MAY_WAIT.set(false);
}

/// Marks a call that may wait for the disk, also through a lock inside the database.
#[track_caller]
pub(super) fn assert_may_wait() {
    debug_assert!(MAY_WAIT.get(), "this thread must not wait for the store");
}

/// The records that were loaded for the next step. `None` stands for one that does not exist.
#[derive(Debug, Default)]
pub struct Loaded(BTreeMap<RecordId, Option<Bytes>>);

/// The records of a store that are in memory: the loaded ones, and those not committed yet.
pub struct Resident<'a> {
    store: &'a Store,
    loaded: RefCell<Loaded>,
    missing: RefCell<Vec<RecordId>>,
}

impl Store {
    /// Returns the records for one step.
    pub fn resident(&self, loaded: Loaded) -> Resident<'_> {
        Resident { store: self, loaded: RefCell::new(loaded), missing: RefCell::default() }
    }

    /// Loads the records that a step has missed. Blocks on disk I/O.
    pub fn load(&self, missing: &[RecordId]) -> Result<Loaded, Fatal> {
        let records = missing.iter().map(|record_id| Ok((*record_id, self.record(*record_id)?)));
        records.collect::<Result<_, _>>().map(Loaded)
    }
}

impl Resident<'_> {
    /// Returns the records that were requested in vain.
    pub fn into_missing(self) -> Vec<RecordId> {
        self.missing.into_inner()
    }
}

impl Records for Resident<'_> {
    fn record(&self, record_id: RecordId) -> Result<Option<Bytes>, Fatal> {
        match self.loaded.borrow().0.get(&record_id) {
            Some(record) => Ok(record.clone()),
            None => self.store.record(record_id),
        }
    }

    fn request(&self, record_id: RecordId) -> bool {
        let Loaded(loaded) = &mut *self.loaded.borrow_mut();
        if loaded.contains_key(&record_id) {
            return true;
        }

        // A record may leave the backlog at any moment, so it is kept here.
        let pending = self.store.shared().state.lock().backlog.find(record_id);
        let Some(record) = pending else {
            self.missing.borrow_mut().push(record_id);
            return false;
        };
        loaded.insert(record_id, record);
        true
    }
}
