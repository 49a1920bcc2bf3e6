//! A gauge whose value is also one of the member's facts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Gauge;

#[derive(Clone)]
pub struct Readable {
    gauge: Gauge,
    bits: Arc<AtomicU64>,
}

impl From<Gauge> for Readable {
    fn from(gauge: Gauge) -> Readable {
        Readable { gauge, bits: Arc::default() }
    }
}

impl Readable {
    pub fn set(&self, value: f64) {
        self.gauge.set(value);
        self.bits.store(value.to_bits(), Ordering::Relaxed);
    }

    pub fn get(&self) -> f64 {
        f64::from_bits(self.bits.load(Ordering::Relaxed))
    }
}
