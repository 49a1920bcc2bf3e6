//! Records what the clients observed in one round: writes that were acknowledged, with their
//! revisions, writes without a response, reads, and the state of leases.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use prost::bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;

use super::model::Write;

#[derive(Default)]
pub struct Journal(Mutex<Entries>);

#[derive(Default)]
pub struct Entries {
    pub acknowledged: BTreeMap<i64, Write>,
    /// Writes without a response, which may have happened. Revokes are recorded in
    /// `maybe_revoked` instead.
    pub unanswered: Vec<Write>,
    pub reads: Vec<Read>,
    /// TTL of each lease in seconds.
    pub granted: BTreeMap<i64, i64>,
    pub maybe_granted: BTreeMap<i64, i64>,
    /// Number of grants without a response for which the server was to choose the ID.
    pub maybe_granted_without_id: usize,
    pub revoked: Vec<i64>,
    pub maybe_revoked: Vec<i64>,
}

/// Response of a linearizable read of one key, and its revision.
pub struct Read {
    pub revision: i64,
    pub key: Bytes,
    pub pair: Option<KeyValue>,
}

impl Journal {
    pub fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn acknowledge(&self, revision: i64, write: Write) {
        let previous = self.entries().acknowledged.insert(revision, write.clone());
        assert!(
            previous.is_none(),
            "revision {revision} was given to two writes: {previous:?} and {write:?}"
        );
    }

    pub fn record_unanswered(&self, write: Write) {
        self.entries().unanswered.push(write);
    }
}
