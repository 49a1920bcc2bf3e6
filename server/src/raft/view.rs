//! The state after the last applied entry: the machine in memory and the store beneath it. Only the
//! apply task writes to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::FutureExt;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use prost::Message;
use tenure_disk::store::Store;
use tenure_proto::etcdserverpb::AlarmType;
use tenure_proto::internal;
use tenure_state::internal::Floors;
use tenure_state::{Fatal, Interval, Key, Machine, Revision};
use tokio::sync::watch;

use super::Unavailable;
use super::erased::Erased;
use super::store_reads::StoreReads;
use crate::runtime::simulation;

/// State shared by the apply task and all readers. The machine's lock is held for one bounded step
/// at a time, never across an await or a call that waits for the disk.
pub struct View {
    pub(super) machine: Erased<RwLock<Machine>>,
    store: Erased<Store>,
    store_reads: StoreReads,
    published: Published,
    /// Lock order: `pins` before `machine`.
    pins: Mutex<Pins>,
    /// Held by whichever task changes the machine, also between the steps of a large entry.
    pub(super) write_lock: Arc<tokio::sync::Mutex<()>>,
    /// Has one receiver for each long read that began after the start of the last sweep.
    long_reads: Mutex<watch::Sender<()>>,
    /// Number of times that a snapshot has replaced the state.
    generation: AtomicU64,
}

/// Copies from the machine. Every request reads them, and must not wait while entries are applied.
#[derive(Default)]
struct Published {
    auth_enabled: AtomicBool,
    out_of_space: AtomicBool,
    quota_bytes: AtomicU64,
    free_memory_bytes: AtomicU64,
}

/// Revisions of internal keys that long reads still need.
#[derive(Default)]
struct Pins {
    /// Number of reads at each pinned revision.
    held: BTreeMap<Revision, usize>,
    /// Values before this revision may have been removed.
    swept: Revision,
}

impl View {
    pub fn new(machine: Machine, store: Store) -> View {
        let pins = Pins { swept: machine.floors().internal, ..Pins::default() };
        let published = Published::default();
        published.update(&machine);
        let machine = Erased::new(RwLock::new(machine));
        let store = Erased::new(store);

        View {
            machine,
            store,
            store_reads: StoreReads::default(),
            published,
            pins: Mutex::new(pins),
            write_lock: Arc::default(),
            long_reads: Mutex::default(),
            generation: AtomicU64::new(0),
        }
    }

    pub fn machine(&self) -> RwLockReadGuard<'_, Machine> {
        self.machine.read()
    }

    /// Runs long work on a blocking thread while apply is paused. Writes wait for it; reads and
    /// renewals do not.
    pub async fn inspect<T: Send + 'static>(
        self: &Arc<View>,
        work: impl FnOnce(&View) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        // In a task, because a caller that is no longer polled must not hold up apply.
        let view = self.clone();
        let task = tokio::spawn(async move {
            let _guard = view.write_lock.clone().lock_owned().await;
            simulation::blocking(move || work(&view)).await
        });

        let inspected = task.await.map_err(|_| Unavailable::Stopped)?;
        inspected.map_err(|_| Unavailable::Stopped)
    }

    /// Pauses apply until the returned guard is dropped. Returns `None` if that would block.
    pub fn try_pause(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.write_lock.try_lock().ok()
    }

    /// Returns whether apply is busy, paused, or blocked because the store's write queue is full.
    pub fn is_apply_delayed(&self) -> bool {
        self.try_pause().is_none() || self.store.capacity().now_or_never().is_none()
    }

    /// Returns a guard that keeps the currently readable history from being deleted. Call this
    /// before releasing the machine lock under which the read's revision was validated.
    pub fn retain_history(&self) -> HistoryGuard {
        let generation = self.generation.load(Ordering::Acquire);
        HistoryGuard { _reading: self.long_reads.lock().subscribe(), generation }
    }

    /// Returns the machine for the next step of a long read. Fails if a snapshot has replaced it.
    pub fn machine_for(&self, history: &HistoryGuard) -> Result<RwLockReadGuard<'_, Machine>, Unavailable> {
        let machine = self.machine();
        let is_same = self.generation.load(Ordering::Acquire) == history.generation;
        is_same.then_some(machine).ok_or(Unavailable::LeaderChanged)
    }

    /// Invalidates every [`HistoryGuard`]. Call this while replacing the machine, under its lock.
    pub(super) fn end_long_reads(&self) {
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Waits until every existing [`HistoryGuard`] is dropped. Only the sweeper may call this.
    pub async fn wait_for_long_reads(&self) {
        let earlier = std::mem::take(&mut *self.long_reads.lock());
        earlier.closed().await;
    }

    /// Returns the state and the index of the last entry that it includes.
    pub fn machine_with_index(&self) -> (RwLockReadGuard<'_, Machine>, u64) {
        let machine = self.machine.read();
        // The lock keeps the apply task out, so the store's newest `applied` mark describes this
        // state.
        let applied = self.store.applied().and_then(|applied| internal::Applied::decode(applied).ok());
        let index = applied.and_then(|applied| applied.position).map_or(0, |position| position.index);
        (machine, index)
    }

    /// Returns whether authentication is enabled.
    pub fn auth_enabled(&self) -> bool {
        self.published.auth_enabled.load(Ordering::Acquire)
    }

    /// Returns whether a member has raised the alarm `NOSPACE`.
    pub fn is_out_of_space(&self) -> bool {
        self.published.out_of_space.load(Ordering::Acquire)
    }

    /// Returns the bytes that count against the quota: all records except internal key history.
    pub fn quota_bytes(&self) -> u64 {
        self.published.quota_bytes.load(Ordering::Acquire)
    }

    /// Returns the memory that the cluster's limit leaves for further data.
    pub fn free_memory_bytes(&self) -> u64 {
        self.published.free_memory_bytes.load(Ordering::Acquire)
    }

    /// Refreshes the lock-free copies of the auth, alarm and quota state. Call before unlocking.
    pub(super) fn publish(&self, machine: &Machine) {
        self.published.update(machine);
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    pub fn store_reads(&self) -> &StoreReads {
        &self.store_reads
    }

    /// Keeps the values that internal keys have at `revision` from being removed until the pin is
    /// dropped. Returns `None` if their history may already be gone.
    pub fn pin(self: &Arc<View>, revision: Revision) -> Option<Pin> {
        let mut pins = self.pins.lock();
        if pins.swept > revision {
            return None;
        }

        *pins.held.entry(revision).or_default() += 1;
        Some(Pin { view: self.clone(), revision })
    }

    /// Resets the lowest revision that can be pinned, after a snapshot was installed.
    pub fn on_restored(&self) {
        let mut pins = self.pins.lock();
        pins.swept = self.machine().floors().internal;
    }

    /// Removes one batch of the history below `floors` from an interval. `from` is the key that
    /// the last batch returned. Returns the number of removed records and the key from which to
    /// continue, or `None` at the end. Waits if the store is behind.
    pub async fn sweep(
        &self,
        floors: Floors,
        interval: &Interval,
        from: Option<Key>,
        keys_max: usize,
    ) -> Result<(usize, Option<Key>), Fatal> {
        self.store.capacity().await?;
        let _guard = self.write_lock.lock().await;

        // Keep the history that pinned reads still need.
        let mut pins = self.pins.lock();
        let pinned = pins.held.first_key_value().map_or(floors.internal, |(revision, _)| *revision);
        let floors = Floors { internal: floors.internal.min(pinned), ..floors };
        pins.swept = pins.swept.max(floors.internal);

        let mut machine = self.machine.write();
        let (writes, next_key) = machine.sweep_below(floors, interval, from.as_ref(), keys_max);
        self.publish(&machine);

        let dropped = writes.len();
        if !writes.is_empty()
            && let Some(applied) = self.store.applied()
        {
            // The lock keeps the apply task out, so the store's newest `applied` mark still
            // describes this state.
            self.store.write(writes, applied)?;
        }
        Ok((dropped, next_key))
    }
}

impl Published {
    fn update(&self, machine: &Machine) {
        let index = machine.index();
        self.auth_enabled.store(machine.auth().is_enabled(), Ordering::Release);
        self.out_of_space.store(machine.alarms().is_raised(AlarmType::Nospace), Ordering::Release);
        self.quota_bytes.store(index.record_bytes() - index.internal_history_bytes(), Ordering::Release);

        let memory_max = machine.members().memory_bytes_max().unwrap_or(u64::MAX);
        self.free_memory_bytes
            .store(memory_max.saturating_sub(machine.memory_use().total()), Ordering::Release);
    }
}

/// See [`View::retain_history`].
#[derive(Debug)]
pub struct HistoryGuard {
    _reading: watch::Receiver<()>,
    generation: u64,
}

/// Keeps internal history for a long read until it is dropped.
pub struct Pin {
    view: Arc<View>,
    revision: Revision,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = self.view.pins.lock();
        debug_assert!(pins.held.contains_key(&self.revision));
        if let Some(reads) = pins.held.get_mut(&self.revision) {
            *reads -= 1;
            if *reads == 0 {
                pins.held.remove(&self.revision);
            }
        }
    }
}
