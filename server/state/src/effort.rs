//! Bounds the work of one step. This crate has no clock, so work is counted in units of roughly a
//! tenth of a microsecond. No result may depend on where a step ends.

/// The work that a step may still do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effort(pub usize);

impl Effort {
    /// The allowance for a step on a runtime thread or under the machine's lock.
    pub const STEP: Effort = Effort(8_192);
    pub const UNLIMITED: Effort = Effort(usize::MAX);

    pub fn is_spent(self) -> bool {
        self.0 == 0
    }

    pub fn spend(&mut self, units: usize) {
        self.0 = self.0.saturating_sub(units);
    }
}

/// Cost of examining a key in the index.
pub(crate) const VISIT: usize = 2;
/// Cost of putting or deleting a key, without its bytes.
pub(crate) const CHANGE: usize = 16;
/// Cost of reading a record from the store, without its bytes.
const FETCH: usize = 64;

/// Returns the cost of copying or comparing bytes.
pub(crate) fn of_bytes(bytes: usize) -> usize {
    bytes / 128
}

/// Returns the cost of reading a record.
pub(crate) fn of_record(bytes: usize, is_cached: bool) -> usize {
    of_bytes(bytes) + if is_cached { VISIT } else { FETCH }
}
