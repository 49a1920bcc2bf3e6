//! Metrics of the backups that clients take from this member.

use super::{Readable, Registry};

#[derive(Clone)]
pub struct Backups {
    /// Unix time in seconds, or 0 if no backup was sent since the member started.
    pub last_sent: Readable,
}

impl Backups {
    pub fn new(registry: &Registry) -> Backups {
        let descriptor = (
            "tenure_last_backup_timestamp_seconds",
            "Unix time at which this member last sent a complete snapshot, confirmed by a quorum, to a client; for `tenure snapshot save`, the time at which that had stored it. 0 if none since its start.",
        );
        Backups { last_sent: registry.gauge(descriptor, &[]).into() }
    }
}
