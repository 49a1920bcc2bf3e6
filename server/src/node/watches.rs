//! Watchers and watch streams of this member. The watchers' lock is held for one step at a time. A
//! change only wakes the streams that it concerns; each stream then pulls its events from memory or
//! from the store.
//!
//! A change of users or roles wakes all streams. Before it delivers anything else, each one cancels
//! the watchers that its user may no longer have.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_proto::internal::Author;
use tenure_state::{
    AuthRefusal, Change, CreateError, Created, Delivery, Effect, Event, Fatal, HistoryRequest, Limits,
    Previous, Pull, Records, Revision, StreamId, WatchId, WatchSpec, WatchStats, Watchers,
};
use tokio::sync::{Notify, watch};

use super::history;
use crate::planted::{self, Bug};
use crate::raft::View;

#[derive(Clone)]
pub struct Watches {
    view: Arc<View>,
    hub: Arc<Mutex<Hub>>,
    /// Number of changes of users and roles so far.
    auth_changes: Arc<watch::Sender<u64>>,
}

struct Hub {
    watchers: Watchers,
    wakers: BTreeMap<StreamId, Arc<Notify>>,
    stopping: bool,
}

impl Hub {
    fn wake(&self, streams: &[StreamId]) {
        for stream in streams {
            if let Some(waker) = self.wakers.get(stream) {
                waker.notify_one();
            }
        }
    }
}

/// Next message of a stream.
#[derive(Debug)]
pub enum Next {
    Events(Delivery),
    Canceled {
        watch_id: WatchId,
        compact_revision: Revision,
    },
    Progress {
        watch_id: WatchId,
        revision: Revision,
    },
    /// The stream's user may not have this watcher any more.
    Denied {
        watch_id: WatchId,
        refusal: AuthRefusal,
    },
    /// This member is stopping.
    Stopping,
}

impl Watches {
    /// Creates the handle. The latest changes are kept in memory up to `recent_bytes_max`.
    pub fn new(view: Arc<View>, recent_bytes_max: usize) -> Watches {
        let (current, compacted) = {
            let machine = view.machine();
            (machine.revision(), machine.compacted())
        };
        let limits = Limits { ring_bytes: recent_bytes_max, ..Limits::default() };
        let watchers = Watchers::new(limits, current, compacted);
        Watches {
            view,
            hub: Arc::new(Mutex::new(Hub { watchers, wakers: BTreeMap::new(), stopping: false })),
            auth_changes: Arc::default(),
        }
    }

    /// Applies the effects of commands, in log order.
    pub fn follow(&self, effect: Effect) {
        if effect == Effect::AuthChanged {
            return self.auth_changed();
        }
        let hub = &mut *self.hub.lock();
        match effect {
            Effect::Changed(change) => {
                let change = match planted::is(Bug::DropEvents) && change.revision.0 % 100 == 0 {
                    true => Arc::new(Change { revision: change.revision, events: Box::default() }),
                    false => change,
                };
                for stream in hub.watchers.publish(change) {
                    if let Some(waker) = hub.wakers.get(stream) {
                        waker.notify_one();
                    }
                }
            }
            Effect::Compacted { revision, .. } => hub.watchers.compacted(revision),
            Effect::RevisionRaised { revision } => {
                let streams = hub.watchers.skip_to(revision).to_vec();
                hub.wake(&streams);
            }
            Effect::InternalCompacted { .. }
            | Effect::LeaseGranted { .. }
            | Effect::LeaseCheckpointed { .. }
            | Effect::LeaseGone { .. }
            | Effect::ExpiryDropped { .. }
            | Effect::AlarmRaised(_)
            | Effect::AlarmCleared(_)
            | Effect::AuthChanged
            | Effect::MemberPublished { .. }
            | Effect::MembersChanged { .. } => {}
        }
    }

    /// Has the permissions of all streams checked again, before they deliver any later event.
    fn auth_changed(&self) {
        self.auth_changes.send_modify(|changes| *changes += 1);
        if self.view.auth_enabled() {
            let hub = self.hub.lock();
            hub.wakers.values().for_each(|waker| waker.notify_one());
        }
    }

    /// Returns a receiver that is notified of each change of users and roles.
    pub fn auth_changes(&self) -> watch::Receiver<u64> {
        self.auth_changes.subscribe()
    }

    /// Continues after a snapshot has replaced the state. Watchers read the changes in between from
    /// the store.
    pub fn restored(&self) {
        self.auth_changed();
        let (current, compacted) = {
            let machine = self.view.machine();
            (machine.revision(), machine.compacted())
        };
        let hub = &mut *self.hub.lock();
        for stream in hub.watchers.restored(current, compacted) {
            if let Some(waker) = hub.wakers.get(stream) {
                waker.notify_one();
            }
        }
    }

    /// Opens a stream for a user. The cluster itself has no `author`.
    pub fn open(&self, author: Option<Author>) -> WatchStream {
        let waker = Arc::new(Notify::new());
        let mut hub = self.hub.lock();
        let id = hub.watchers.open_stream();
        hub.wakers.insert(id, waker.clone());
        drop(hub);
        let checked = AtomicU64::new(*self.auth_changes.borrow());
        WatchStream { watches: self.clone(), id, waker, author, checked, denied: Mutex::default() }
    }

    /// Runs the task that reports progress to idle watchers that requested it.
    pub async fn tell_progress(self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let hub = &mut *self.hub.lock();
            for (stream, waker) in &hub.wakers {
                if hub.watchers.tick_progress(*stream) {
                    waker.notify_one();
                }
            }
        }
    }

    /// Ends all streams.
    pub fn stop(&self) {
        let mut hub = self.hub.lock();
        hub.stopping = true;
        let all: Vec<StreamId> = hub.wakers.keys().copied().collect();
        hub.wake(&all);
    }

    pub fn stats(&self) -> WatchStats {
        self.hub.lock().watchers.stats()
    }

    /// Returns the latest revision that the watchers have received.
    pub fn current(&self) -> Revision {
        self.hub.lock().watchers.current()
    }

    /// Returns the record that an event replaced. Returns `None` if there was none, or if the
    /// revision before the event is compacted.
    pub fn previous(&self, event: &Event) -> Result<Option<bytes::Bytes>, Fatal> {
        if event.place.revision() <= self.view.machine().floors().of(&event.key) {
            return Ok(None);
        }
        match &event.previous {
            Previous::Nothing => Ok(None),
            Previous::Record(record) => Ok(Some(record.clone())),
            Previous::At(place) => self.view.store().record(*place),
        }
    }
}

/// Stream of one client with its watchers. Dropping it closes the stream.
pub struct WatchStream {
    watches: Watches,
    id: StreamId,
    waker: Arc<Notify>,
    author: Option<Author>,
    /// Number of changes of users and roles after which the watchers were last checked.
    checked: AtomicU64,
    /// Watchers that were cancelled by such a check and are not reported yet.
    denied: Mutex<Vec<(WatchId, AuthRefusal)>>,
}

impl WatchStream {
    pub fn create(&self, spec: &WatchSpec) -> Result<Created, CreateError> {
        {
            let machine = self.watches.view.machine();
            let access = machine.access(self.author.as_ref());
            access.and_then(|access| access.read(&spec.interval)).map_err(CreateError::Denied)?;
        }
        self.watches.hub.lock().watchers.create(self.id, spec)
    }

    /// Returns whether users or roles have changed since the watchers were last checked.
    fn permissions_changed(&self) -> bool {
        let changes = *self.watches.auth_changes.borrow();
        self.author.is_some() && self.checked.load(Ordering::Relaxed) != changes
    }

    /// Cancels the watchers that the stream's user may no longer have, if users or roles have
    /// changed since the last check.
    fn check_permissions(&self) {
        if !self.permissions_changed() {
            return;
        }
        self.checked.store(*self.watches.auth_changes.borrow(), Ordering::Relaxed);
        let watching = self.watches.hub.lock().watchers.intervals(self.id);
        let mut denied = Vec::new();
        {
            let machine = self.watches.view.machine();
            let access = machine.access(self.author.as_ref());
            for (watch_id, interval) in watching {
                if let Err(refusal) = access.and_then(|access| access.read(&interval)) {
                    denied.push((watch_id, refusal));
                }
            }
        }
        let mut hub = self.watches.hub.lock();
        denied.retain(|(watch_id, _)| hub.watchers.cancel(self.id, *watch_id));
        self.denied.lock().extend(denied);
    }

    /// Cancels a watcher. Returns false if it does not exist.
    pub fn cancel(&self, id: WatchId) -> bool {
        self.watches.hub.lock().watchers.cancel(self.id, id)
    }

    /// Requests a progress report, which is sent once all watchers of the stream have caught up.
    pub fn request_progress(&self) {
        self.watches.hub.lock().watchers.progress_request(self.id);
    }

    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Waits for the next message to send. Cancel-safe.
    pub async fn next(&self) -> Result<Next, Fatal> {
        loop {
            self.check_permissions();
            if let Some((watch_id, refusal)) = self.denied.lock().pop() {
                return Ok(Next::Denied { watch_id, refusal });
            }
            let pull = {
                let mut hub = self.watches.hub.lock();
                if hub.stopping {
                    return Ok(Next::Stopping);
                }
                // Compared under the lock, because events after a change of permissions arrive
                // under it too.
                if self.permissions_changed() {
                    continue;
                }
                hub.watchers.pull(self.id)
            };
            match pull {
                Pull::Events(delivery) => return Ok(Next::Events(delivery)),
                Pull::Canceled { watch_id, compact_revision } => {
                    return Ok(Next::Canceled { watch_id, compact_revision });
                }
                Pull::Progress { watch_id, header_revision } => {
                    return Ok(Next::Progress { watch_id, revision: header_revision });
                }
                Pull::NeedHistory(request) => {
                    self.read_history(&request)?;
                    tokio::task::yield_now().await;
                }
                Pull::Again => tokio::task::yield_now().await,
                Pull::Idle => self.waker.notified().await,
            }
        }
    }

    fn read_history(&self, request: &HistoryRequest) -> Result<(), Fatal> {
        let view = &self.watches.view;
        let (changes, reached) = history::read(view, &request.interval, request.from, request.upto)?;
        let compacted = view.machine().floor(&request.interval);
        let mut hub = self.watches.hub.lock();
        if request.from < compacted {
            // Part of what was read may already be removed.
            hub.watchers.history_compacted(request, compacted);
        } else {
            hub.watchers.history(request, reached, &changes);
        }
        Ok(())
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut hub = self.watches.hub.lock();
        hub.watchers.close_stream(self.id);
        hub.wakers.remove(&self.id);
    }
}
