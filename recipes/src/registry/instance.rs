//! Converts an instance's stored record to what consumers see.

use crate::step::Step;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Health, Instance, InstanceRecord, Registration};

/// Default weight.
const DEFAULT_WEIGHT: u32 = 100;
/// Number of failures whose times a record keeps.
pub const FAILURES_KEPT: usize = 3;

/// A stored record with its key's revisions and lease.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredInstance {
    pub record: InstanceRecord,
    pub kv: KeyValue,
}

impl StoredInstance {
    pub fn require_unchanged(&self, step: &mut Step) {
        step.require_unchanged(self.kv.key.clone(), self.kv.mod_revision);
    }

    /// Decodes a record. Returns `None` if the value is malformed or has no registration.
    pub fn decode(mut kv: KeyValue) -> Option<StoredInstance> {
        // Take the encoded value out of `kv` to save memory.
        let record = InstanceRecord::decode(std::mem::take(&mut kv.value)).ok()?;
        record.registration.as_ref()?;
        Some(StoredInstance { record, kv })
    }

    pub fn registration(&self) -> &Registration {
        self.record.registration.as_ref().expect("`decode` rejects records without a registration")
    }

    pub fn incarnation(&self) -> i64 {
        self.registration().incarnation
    }

    /// Returns whether the instance has its own lease instead of a session's.
    pub fn has_own_lease(&self) -> bool {
        self.registration().session == 0
    }

    /// Converts the record to its API message. `alive` says whether the instance's `alive` key
    /// exists.
    pub fn instance(&self, alive: bool) -> Instance {
        from_record(&self.record, alive, self.kv.create_revision, self.kv.mod_revision)
    }
}

/// Builds an instance's API message from the stored record and the revisions of the record's key.
pub fn from_record(
    record: &InstanceRecord,
    alive: bool,
    create_revision: i64,
    mod_revision: i64,
) -> Instance {
    let health = if record.lost { Health::Lost } else { record.health() };
    Instance {
        registration: record.registration.clone(),
        health: health.into(),
        note: record.note.clone(),
        drain: record.drain.clone(),
        maintenance: record.maintenance,
        stale: !alive && !record.lost,
        weight: weight(record),
        routable: is_routable(record),
        create_revision,
        mod_revision,
        lease: record.lease,
        health_since_unix_ms: record.health_since_unix_ms,
        absent: false,
        hosts: Vec::new(),
    }
}

/// Returns whether the instance should receive traffic. An instance that misses heartbeats stays
/// routable until it is marked as lost.
pub fn is_routable(record: &InstanceRecord) -> bool {
    !record.lost && is_in_service(record)
}

/// Returns whether the instance is routable unless it is lost.
pub fn is_in_service(record: &InstanceRecord) -> bool {
    let is_healthy = matches!(record.health(), Health::Passing | Health::Warning);
    is_healthy && record.drain.is_none() && !record.maintenance
}

/// Returns whether the instance is still starting, even if its check has failed so far.
pub fn is_starting(record: &InstanceRecord) -> bool {
    record.health() == Health::Starting || record.began_starting && record.never_passed
}

/// Returns the time at which the id first passed a check, if it has.
pub fn first_pass_unix_ms(record: &InstanceRecord) -> Option<i64> {
    // Earlier versions store only the time of joining.
    (record.passed_unix_ms > 0 || !record.never_passed)
        .then(|| record.passed_unix_ms.max(record.joined_unix_ms))
}

/// Adds times of failures to a record, which keeps the latest.
pub fn add_failures(record: &mut InstanceRecord, times_unix_ms: &[i64]) {
    let times = &mut record.failures_unix_ms;
    times.extend(times_unix_ms);
    times.sort_unstable();
    times.dedup();
    times.drain(..times.len().saturating_sub(FAILURES_KEPT));
}

/// Returns the health to store for a report. Many checks exit with the code of a warning when their
/// service is dead, so a warning does not make an instance routable that has never passed.
pub fn admitted_health(record: &InstanceRecord, reported: Health) -> Health {
    if record.never_passed && reported == Health::Warning { Health::Starting } else { reported }
}

/// Returns the operator's override, or the registration's weight.
pub fn weight(record: &InstanceRecord) -> u32 {
    let registered = record.registration.as_ref().and_then(|registration| registration.weight);
    record.weight.or(registered).unwrap_or(DEFAULT_WEIGHT)
}
