//! The clients' requests and responses, and a hash of everything that happened. A single thread
//! runs the simulation, so the order of moments is exact. The journal does not check anything.

use std::sync::Arc;

use parking_lot::Mutex;
pub use tenure_harness::history::Moment;
use tenure_harness::history::Recorder;

/// The record of a run. Clones share it.
#[derive(Clone, Default)]
pub struct Journal {
    pub recorder: Recorder,
    /// Hash of the events that are not operations of the recorder.
    events: Arc<Mutex<Hash>>,
}

impl Journal {
    pub fn tick(&self, now_ms: u64) {
        self.recorder.set_time(now_ms);
    }

    /// Returns a unique timestamp that is later than all previous ones.
    pub fn moment(&self) -> Moment {
        self.recorder.moment()
    }

    /// Adds another event to the hash.
    pub fn hash_event(&self, event: &str) {
        self.events.lock().update(event.as_bytes());
    }

    /// Returns the hash of all events and operations so far. It visits each operation.
    pub fn hash(&self) -> u64 {
        let mut hash = *self.events.lock();
        self.recorder.read(|operations| {
            for operation in operations {
                hash.update(operation.to_string().as_bytes());
            }
        });
        hash.0
    }
}

/// A 64-bit FNV-1a hash, which is the same on every machine.
#[derive(Clone, Copy, Debug)]
pub struct Hash(pub u64);

impl Default for Hash {
    fn default() -> Hash {
        Hash(0xcbf2_9ce4_8422_2325)
    }
}

impl Hash {
    pub fn update(&mut self, bytes: &[u8]) {
        // The terminator makes the hash depend on the boundaries between inputs.
        for byte in bytes.iter().chain(&[0xff]) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
