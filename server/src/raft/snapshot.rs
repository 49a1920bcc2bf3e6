//! Snapshots of the state. Taking one costs nothing: it is a view of the store that is read while
//! writes go on. Once a snapshot is durable, the log before it can be purged. A snapshot that a
//! leader sends is filled into a store beside the live one, and replaces it in one step once it is
//! complete.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::RaftSnapshotBuilder;
use prost::Message;
use tenure_disk::store::{Installer, Sealed, Snapshot as StoreSnapshot};
use tenure_proto::internal;
use tenure_state::{Fatal, Load, Machine, RecordId, Revision};

use super::codec;
use super::types::{LogId, StoredMembership, TypeConfig};
use super::view::View;
use crate::runtime::offload::Large;
use crate::runtime::simulation;

pub type Meta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Data>;

/// The location of a snapshot's contents.
pub enum Data {
    /// In this member's store, ready to be read.
    Local(StoreSnapshot),
    /// Beside this member's store, ready to replace it. Dropping it deletes its files.
    Received(Large<Box<ReceivedState>>),
}

pub struct SnapshotBuilder {
    view: Arc<View>,
    meta: Meta,
    /// An error is kept here until it can be returned.
    snapshot: Result<StoreSnapshot, Fatal>,
}

impl SnapshotBuilder {
    pub async fn new(
        view: Arc<View>,
        applied: Option<LogId>,
        membership: StoredMembership,
    ) -> SnapshotBuilder {
        let store = view.store().clone();
        let taken = view.store_reads().run_at_once(move || store.snapshot()).await;
        let snapshot = taken.map_err(|aborted| Fatal(aborted.to_string())).flatten();

        let meta = Meta { last_log_id: applied, last_membership: membership };
        SnapshotBuilder { view, meta, snapshot }
    }

    /// Returns the snapshot for sending to a peer, without syncing the store.
    pub fn current(self) -> io::Result<Snapshot> {
        Ok(Snapshot { meta: self.meta, snapshot: Data::Local(self.snapshot.map_err(io::Error::other)?) })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Data;

    /// Syncs the store, then returns the snapshot that was taken when this builder was created.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let view = self.view.clone();
        // The disk may take tens of milliseconds, which would block other tasks of the runtime.
        let synced = simulation::blocking(move || view.store().sync()).await.map_err(io::Error::other)?;
        synced.map_err(io::Error::other)?;

        let snapshot = self.snapshot.clone().map_err(io::Error::other)?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Data::Local(snapshot) })
    }
}

/// Decodes a snapshot's metadata from its `Applied` record.
///
/// # Errors
/// Fails if the membership is invalid.
pub fn meta(applied: &internal::Applied) -> io::Result<Meta> {
    let last_log_id = applied.position.as_ref().map(codec::decode_log_id);
    Ok(Meta { last_log_id, last_membership: codec::decode_stored_membership(applied)? })
}

/// A store and a machine that are being filled from a snapshot. Every method may block on the disk,
/// and so may dropping it.
pub struct StateLoader {
    installer: Installer,
    load: Load,
    applied: Bytes,
}

/// A complete state, durable beside the live one.
pub struct ReceivedState {
    sealed: Sealed,
    machine: Machine,
}

impl StateLoader {
    pub fn begin(
        view: &View,
        applied: internal::Applied,
        record_bytes_max: usize,
    ) -> io::Result<StateLoader> {
        let load = Load::new(record_bytes_max, Revision(applied.revision), Revision(applied.compacted));
        let installer = view.store().begin_install().map_err(io::Error::other)?;
        let applied = internal::Applied { installed: true, ..applied };
        Ok(StateLoader { installer, load, applied: applied.encode_to_vec().into() })
    }

    pub fn add_record(&mut self, record_id: RecordId, bytes: Bytes) -> io::Result<()> {
        // Copied, because the bytes are part of a larger chunk, which would otherwise stay in
        // memory.
        self.load.record(record_id, Bytes::copy_from_slice(&bytes)).map_err(io::Error::other)?;
        self.installer.record(record_id, bytes).map_err(io::Error::other)
    }

    pub fn add_pair(&mut self, key: Bytes, value: Bytes) -> io::Result<()> {
        self.load.meta(&key, &value).map_err(io::Error::other)?;
        self.installer.meta(key, value).map_err(io::Error::other)
    }

    pub fn finish(self) -> io::Result<ReceivedState> {
        let sealed = self.installer.seal(self.applied).map_err(io::Error::other)?;
        Ok(ReceivedState { sealed, machine: self.load.finish() })
    }

    /// Copies a local store snapshot into a staged state that can replace the live one.
    fn copy(view: &View, snapshot: &StoreSnapshot, record_bytes_max: usize) -> io::Result<ReceivedState> {
        let applied = snapshot.applied().cloned().unwrap_or_default();
        let applied = internal::Applied::decode(applied).map_err(io::Error::other)?;
        let mut loader = StateLoader::begin(view, applied, record_bytes_max)?;

        for record in snapshot.records() {
            let (record_id, bytes) = record.map_err(io::Error::other)?;
            loader.add_record(record_id, bytes)?;
        }
        for pair in snapshot.meta() {
            let (key, value) = pair.map_err(io::Error::other)?;
            loader.add_pair(key, value)?;
        }

        loader.finish()
    }
}

/// Replaces the whole state with a snapshot's. For a received snapshot this takes little more than
/// the fsync of a small file.
pub fn install(view: &View, data: Data, record_bytes_max: usize) -> io::Result<()> {
    let received = match data {
        Data::Received(received) => *received.into_inner(),
        Data::Local(snapshot) => StateLoader::copy(view, &snapshot, record_bytes_max)?,
    };
    let switched = received.sealed.switch().map_err(io::Error::other)?;

    // Replace both under the lock, so that readers never see a mismatched machine and store.
    let mut machine = view.machine.write();
    switched.activate();
    let replaced = std::mem::replace(&mut *machine, received.machine);
    view.end_long_reads();
    view.publish(&machine);

    // Freeing a large index takes long, and must not keep readers waiting.
    drop(machine);
    drop(replaced);
    Ok(())
}

#[cfg(test)]
mod tests;
