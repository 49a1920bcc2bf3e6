//! One stream of watchers: its permissions, its reads of history, and its share of the thread.

use std::future::poll_fn;
use std::sync::Arc;

use parking_lot::Mutex;
use tenure_proto::internal::Author;
use tenure_state::{
    AuthRefusal, CreateError, Created, Delivery, Event, Fatal, HistoryRequest, Interval, Previous, Pull,
    StreamId, WatchId, WatchSpec, Watchers,
};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::shares::STREAM_BYTES;
use super::{Hub, Next, WatchClass, Watches};
use crate::budget::Client;
use crate::node::history;
use crate::runtime::{bulk, offload};

/// Work after which a busy stream lets others run, and the work of a message, in events.
const WORK_PER_TURN: usize = 2_048;
const WORK_PER_MESSAGE: usize = 8;
/// Number of watchers whose permissions are checked per step.
const CHECKS_PER_STEP: usize = 128;
/// Number of watchers that dropping a stream removes at once.
const REMOVALS_ON_DROP: usize = 16;

/// Stream of one client with its watchers. Dropping it closes the stream.
pub struct WatchStream {
    watches: Watches,
    id: StreamId,
    waker: Arc<Notify>,
    author: Option<Author>,
    /// The limit and the connection that its watchers count against.
    account: Option<(WatchClass, Client)>,
    /// Never locked together with the hub or the machine.
    state: Mutex<State>,
}

/// State that must survive a cancelled [`WatchStream::next`].
#[derive(Default)]
struct State {
    /// Number of changes of users and roles after which the watchers were last checked.
    checked_auth_changes: u64,
    permission_check: Option<PermissionCheck>,
    /// Watchers that were cancelled by such a check and are not reported yet.
    denied: Vec<(WatchId, AuthRefusal)>,
    /// The read of history in progress. One at a time, which bounds the stream's memory.
    history_read: Option<JoinSet<Result<(), Fatal>>>,
    /// Events that wait until a recipe has moved to a blocking thread.
    held: Option<Delivery>,
    /// Work since the stream last waited.
    work: usize,
}

/// Progress of a check of the watchers' permissions that takes several steps.
#[derive(Clone, Copy)]
struct PermissionCheck {
    /// Number of changes of users and roles when the check began.
    auth_changes: u64,
    last_checked: WatchId,
}

impl WatchStream {
    pub(super) fn open(watches: Watches, author: Option<Author>, class: Option<WatchClass>) -> WatchStream {
        let waker = Arc::new(Notify::new());
        let mut hub = watches.hub.lock();
        let id = hub.watchers.open_stream();
        hub.wakers.insert(id, waker.clone());
        drop(hub);

        let state =
            Mutex::new(State { checked_auth_changes: *watches.auth_changes.borrow(), ..State::default() });
        let account = class.map(|class| (class, Client::current()));
        WatchStream { watches, id, waker, author, account, state }
    }

    /// Runs `change`, which creates or cancels watchers, and accounts for their memory.
    fn change_watchers<T>(&self, hub: &mut Hub, change: impl FnOnce(&mut Watchers) -> T) -> T {
        let before = self.memory_bytes(hub);
        let result = change(&mut hub.watchers);
        let after = self.memory_bytes(hub);
        self.account_for(hub, before, after);
        result
    }

    fn memory_bytes(&self, hub: &Hub) -> usize {
        let bytes = hub.watchers.memory_bytes(self.id);
        if bytes == 0 { 0 } else { bytes + STREAM_BYTES }
    }

    fn account_for(&self, hub: &mut Hub, before: usize, after: usize) {
        if let Some((class, client)) = &self.account {
            hub.shares[*class as usize].update(client, before, after);
        }
    }

    /// Creates a watcher, if the stream's user may read its keys. It is cancelled as compacted if it
    /// continues from a revision of a lost history.
    pub fn create(&self, spec: &WatchSpec) -> Result<Created, CreateError> {
        let is_resumed = false;
        self.create_or_resume(spec, is_resumed)
    }

    /// Does [`WatchStream::create`]. A watcher that `is_resumed` may have been waiting for a future revision,
    /// so its start says nothing about a loss.
    pub fn create_or_resume(&self, spec: &WatchSpec, is_resumed: bool) -> Result<Created, CreateError> {
        let floor = {
            let machine = self.watches.view.machine();
            let access = machine.access(self.author.as_ref());
            access.and_then(|access| access.check_read(&spec.interval)).map_err(CreateError::Denied)?;
            machine.floor_after_loss(spec.start).filter(|_| !is_resumed)
        };

        let mut hub = self.watches.hub.lock();
        if let Some((class, client)) = &self.account {
            let of_stream = if self.memory_bytes(&hub) == 0 { STREAM_BYTES } else { 0 };
            hub.shares[*class as usize].check(client, of_stream + spec.memory_bytes() as usize)?;
        }
        self.change_watchers(&mut hub, |watchers| watchers.create_with_floor(self.id, spec, floor))
    }

    /// Checks the next batch of watchers, and cancels those whose keys the user may no longer read.
    fn check_permissions(&self) {
        // Resume the check in progress, or start one for the current users and roles.
        let in_progress = self.state.lock().permission_check;
        let (auth_changes, after) = match in_progress {
            Some(check) => (check.auth_changes, Some(check.last_checked)),
            None => (*self.watches.auth_changes.borrow(), None),
        };
        let intervals: Vec<_> =
            self.watches.hub.lock().watchers.intervals(self.id, after).take(CHECKS_PER_STEP).collect();
        // If the batch was full, the next call resumes after the last watcher in it.
        let resume_at = intervals
            .get(CHECKS_PER_STEP - 1)
            .map(|(watch_id, _)| PermissionCheck { auth_changes, last_checked: *watch_id });
        let denied = self.cancel_denied(intervals);

        let mut state = self.state.lock();
        state.denied.extend(denied);
        state.permission_check = resume_at;
        match resume_at {
            // Charge a whole turn, so that the stream yields before the next step.
            Some(_) => state.work += WORK_PER_TURN,
            None => state.checked_auth_changes = auth_changes,
        }
    }

    /// Cancels the watchers whose intervals the user may not read. Returns them with the reasons,
    /// except those that no longer existed.
    fn cancel_denied(&self, intervals: Vec<(WatchId, Interval)>) -> Vec<(WatchId, AuthRefusal)> {
        let mut denied = Vec::new();
        {
            let machine = self.watches.view.machine();
            let access = machine.access(self.author.as_ref());
            for (watch_id, interval) in intervals {
                if let Err(refusal) = access.and_then(|access| access.check_read(&interval)) {
                    denied.push((watch_id, refusal));
                }
            }
        }

        self.change_watchers(&mut self.watches.hub.lock(), |watchers| {
            denied.retain(|(watch_id, _)| watchers.cancel(self.id, *watch_id));
        });
        denied
    }

    /// Cancels a watcher. Returns false if it does not exist.
    pub fn cancel(&self, id: WatchId) -> bool {
        self.change_watchers(&mut self.watches.hub.lock(), |watchers| watchers.cancel(self.id, id))
    }

    /// Returns whether the stream has no watcher, and no denial left to report.
    pub fn is_empty(&self) -> bool {
        let has_denials = !self.state.lock().denied.is_empty();
        !has_denials && self.watches.hub.lock().watchers.intervals(self.id, None).next().is_none()
    }

    /// Requests a progress report, which is sent once all watchers of the stream have caught up.
    pub fn request_progress(&self) {
        self.watches.hub.lock().watchers.progress_request(self.id);
        // Charged as work, because the request visits all watchers that have something to send.
        self.state.lock().work += WORK_PER_TURN / 4;
    }

    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Charges one message to the stream's work budget, and yields if the budget is used up.
    pub async fn pace(&self) {
        {
            let mut state = self.state.lock();
            state.work += WORK_PER_MESSAGE;
            if state.work < WORK_PER_TURN {
                return;
            }
            state.work = 0;
        }
        bulk::turn().await;
    }

    /// Waits for the next message to send. Cancel-safe. Meanwhile cancels watchers that have lost
    /// their permission, and reads the history that lagging watchers need.
    pub async fn next(&self) -> Result<Next, Fatal> {
        loop {
            if let Some(delivery) = self.take_held().await {
                return Ok(Next::Events(delivery));
            }
            self.pace().await;
            if let Some((watch_id, refusal)) = self.state.lock().denied.pop() {
                return Ok(Next::Denied { watch_id, refusal });
            }
            self.finish_history_read().await?;

            let checked_auth_changes = self.state.lock().checked_auth_changes;
            let pull = {
                let mut hub = self.watches.hub.lock();
                if hub.stopping {
                    return Ok(Next::Stopping);
                }
                // Check under the hub's lock, so that no event that follows a permission change is
                // pulled before the watchers have been checked again.
                if self.author.is_some() && checked_auth_changes != *self.watches.auth_changes.borrow() {
                    drop(hub);
                    self.check_permissions();
                    continue;
                }
                hub.watchers.pull(self.id)
            };

            match pull {
                Pull::Events(delivery) => {
                    let mut state = self.state.lock();
                    state.work += delivery.count();
                    if self.author.is_some() {
                        return Ok(Next::Events(delivery));
                    }

                    // A stream without an author belongs to a recipe, which may have to move to a
                    // blocking thread before it handles the events.
                    offload::retain(delivery.events().take(WORK_PER_TURN).map(key_count_delta).sum());
                    // The next iteration returns the delivery. Storing it keeps it safe from
                    // cancellation.
                    state.held = Some(delivery);
                }
                Pull::Canceled { watch_id, compact_revision } => {
                    return Ok(Next::Canceled { watch_id, compact_revision });
                }
                Pull::Progress { watch_id, header_revision } => {
                    return Ok(Next::Progress { watch_id, revision: header_revision });
                }
                Pull::NeedHistory(request) => {
                    let read = read_history(self.watches.clone(), request);
                    self.state.lock().history_read.get_or_insert_default().spawn(read);
                }
                Pull::Again => bulk::turn().await,
                Pull::Idle => {
                    self.state.lock().work = 0;
                    self.waker.notified().await;
                }
            }
        }
    }

    /// Returns `first`, the latest result of [`WatchStream::next`], followed by the deliveries that
    /// are ready after it, until their events have `bytes_max`. The caller must send them all before
    /// it uses the stream again.
    pub fn with_pending(&self, first: Delivery, bytes_max: usize) -> Vec<Delivery> {
        let mut bytes = first.size_up_to(bytes_max);
        let mut deliveries = vec![first];
        let mut work = 0;

        let checked_auth_changes = self.state.lock().checked_auth_changes;
        let mut hub = self.watches.hub.lock();
        // As in `next`, no event may pass a change of permissions.
        let is_checked = checked_auth_changes == *self.watches.auth_changes.borrow();
        while is_checked
            && bytes < bytes_max
            && let Some(delivery) = hub.watchers.pull_pending(self.id)
        {
            bytes += delivery.size_up_to(bytes_max);
            work += delivery.count();
            deliveries.push(delivery);
        }
        drop(hub);

        self.state.lock().work += work;
        deliveries
    }

    /// Returns the buffered events, if any, after moving the calling task to a blocking thread if
    /// their number requires it. Cancel-safe, because the events stay buffered during the move.
    async fn take_held(&self) -> Option<Delivery> {
        let count = self.state.lock().held.as_ref()?.count();
        offload::charge(count).await;
        self.state.lock().held.take()
    }

    /// Waits for the read of history in progress, if there is one. Cancel-safe.
    async fn finish_history_read(&self) -> Result<(), Fatal> {
        let result = poll_fn(|context| match &mut self.state.lock().history_read {
            Some(task) => task.poll_join_next(context),
            None => None.into(),
        });

        let Some(result) = result.await else { return Ok(()) };
        result.map_err(|error| Fatal(format!("cannot read history: {error}")))?
    }
}

/// Returns 1 if `event` creates a key, -1 if it deletes one, and 0 for an update.
fn key_count_delta(event: &Event) -> isize {
    if event.record_id.tombstone { -1 } else { isize::from(event.previous == Previous::Nothing) }
}

/// Reads past changes from the store and passes them to the watchers that requested them.
async fn read_history(watches: Watches, request: HistoryRequest) -> Result<(), Fatal> {
    let (changes, reached) = history::read(&watches.view, &watches.large, &request).await?;
    let compacted = watches.view.machine().floor(&request.interval);

    let mut hub = watches.hub.lock();
    if request.from < compacted {
        // Part of what was read may already be removed.
        hub.watchers.history_compacted(&request, compacted);
    } else {
        hub.watchers.receive_indexed_history(&request, reached, &changes);
    }
    Ok(())
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.watches.update(|hub| {
            hub.wakers.remove(&self.id);
            let bytes = self.memory_bytes(hub);
            self.account_for(hub, bytes, 0);
            // A stream with many watchers is closed in steps by the hub's task.
            let is_closed = hub.watchers.close_stream_partly(self.id, REMOVALS_ON_DROP);
            if !is_closed {
                hub.closing.push(self.id);
            }
        });
    }
}
