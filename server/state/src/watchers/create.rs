//! Creates watchers and decides which requests are refused.

use std::collections::VecDeque;
use std::fmt;

use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::WatchCreateRequest;
use tenure_proto::etcdserverpb::watch_create_request::FilterType;

use super::index::Kinds;
use super::watcher::{State, Watcher, WatcherOptions};
use super::{StreamId, WatchId, Watchers, is_compacted};
use crate::auth::AuthRefusal;
use crate::interval::Interval;
use crate::revision::Revision;

/// Memory of an idle watcher, without its keys.
const WATCHER_BYTES: usize = 320;

/// A client's request for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchSpec {
    /// Requested id; 0: the server chooses.
    pub watch_id: WatchId,
    pub interval: Interval,
    /// First revision to report; 0: the next one. May be in the future.
    pub start: Revision,
    /// Report progress regularly while there are no events.
    pub progress_notify: bool,
    pub no_put: bool,
    pub no_delete: bool,
    /// Include the replaced value in each event.
    pub prev_kv: bool,
    /// Large responses may be split.
    pub fragment: bool,
}

impl WatchSpec {
    /// Creates a request for every change in `interval` from revision `start` on.
    pub fn new(interval: Interval, start: Revision) -> WatchSpec {
        WatchSpec {
            watch_id: WatchId(0),
            interval,
            start,
            progress_notify: false,
            no_put: false,
            no_delete: false,
            prev_kv: false,
            fragment: false,
        }
    }

    /// Returns the memory that its watcher takes while it is idle.
    pub fn memory_bytes(&self) -> u32 {
        let (key, range_end) = self.interval.as_request();
        u32::try_from(WATCHER_BYTES + 2 * (key.len() + range_end.len())).unwrap_or(u32::MAX)
    }
}

impl From<&WatchCreateRequest> for WatchSpec {
    /// Converts a request. An empty key means the smallest key.
    fn from(request: &WatchCreateRequest) -> WatchSpec {
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        let filtered = |filter| request.filters.contains(&i32::from(filter));
        WatchSpec {
            watch_id: WatchId(request.watch_id),
            interval: Interval::new(key, &request.range_end),
            start: Revision(request.start_revision),
            progress_notify: request.progress_notify,
            no_put: filtered(FilterType::Noput),
            no_delete: filtered(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
        }
    }
}

/// Confirmation of a new watcher. The client must receive it before any event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Created {
    pub watch_id: WatchId,
    /// Revision for the response's header. Without a start revision, the watcher reports everything
    /// after it.
    pub revision: Revision,
}

/// Error from creating a watcher. Displays as the `cancel_reason` that clients know. The response
/// has the id [`WatchId::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreateError {
    NegativeStart,
    EmptyRange,
    DuplicateId,
    /// The member has no memory left for watchers.
    TooMany,
    /// The connection has used up its share of that memory.
    TooManyOnConnection,
    /// The stream's user may not read the range.
    Denied(AuthRefusal),
}

impl fmt::Display for CreateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CreateError::NegativeStart => f.write_str(EtcdError::Compacted.text()),
            CreateError::EmptyRange => f.write_str(EtcdError::EmptyWatchRange.text()),
            CreateError::DuplicateId => f.write_str(EtcdError::DuplicateWatchId.text()),
            CreateError::TooMany => {
                f.write_str("this member has reached its limit of watchers; use another member")
            }
            CreateError::TooManyOnConnection => f.write_str(
                "this connection has reached its limit of watchers; cancel those that are not needed",
            ),
            CreateError::Denied(refusal) => f.write_str(refusal.error().text()),
        }
    }
}

impl std::error::Error for CreateError {}

impl Watchers {
    /// Creates a watcher on an open stream. Pull the stream afterwards, because the request may
    /// start in the past.
    pub fn create(&mut self, id: StreamId, spec: &WatchSpec) -> Result<Created, CreateError> {
        self.create_with_floor(id, spec, None)
    }

    /// Does [`Watchers::create`]. With a `floor`, the watcher is cancelled as if its start had been
    /// compacted up to there.
    pub fn create_with_floor(
        &mut self,
        id: StreamId,
        spec: &WatchSpec,
        floor: Option<Revision>,
    ) -> Result<Created, CreateError> {
        let stream = self.stream(id).expect("the caller opened this stream and has not closed it");

        if spec.start.0 < 0 {
            return Err(CreateError::NegativeStart);
        }
        if spec.interval.is_empty() {
            return Err(CreateError::EmptyRange);
        }
        // A requested id of 0 lets the server choose, even if it has assigned 0 to a watcher.
        let is_taken = spec.watch_id != WatchId(0) && stream.watchers.contains_key(&spec.watch_id);
        if is_taken || spec.watch_id == WatchId::ALL {
            return Err(CreateError::DuplicateId);
        }

        let watch_id = match spec.watch_id {
            WatchId(0) => stream.choose_id(),
            requested => requested,
        };

        let slot = self.insert(id, watch_id, spec);
        let watcher = self.watchers.get_mut(slot).expect("the watcher was just inserted");
        if let Some(floor) = floor {
            watcher.state = State::Compacted;
            watcher.cursor = floor;
        }
        let stream = self.streams.get_mut(id.slot).expect("the stream is open");
        stream.watchers.insert(watch_id, slot);
        stream.memory_bytes += watcher.memory_bytes as usize;
        stream.latest_start = stream.latest_start.max(spec.start);
        self.slots = self.slots.max(slot + 1);
        // A watcher that starts in the past has history or a cancellation to send at once.
        if watcher.state != State::Synced {
            stream.queue(slot, watcher);
        }

        Ok(Created { watch_id, revision: self.current })
    }

    /// Stores and indexes a new watcher, and returns its slot.
    fn insert(&mut self, id: StreamId, watch_id: WatchId, spec: &WatchSpec) -> u32 {
        let state = match spec.start {
            // Revision 0 asks only for future changes.
            Revision(0) => State::Synced,
            start if start > self.current => State::Synced,
            start if is_compacted(&spec.interval, start, self.compacted) => State::Compacted,
            _ => State::Behind,
        };
        let options = WatcherOptions {
            kinds: Kinds { puts: !spec.no_put, deletes: !spec.no_delete },
            prev_kv: spec.prev_kv,
            fragment: spec.fragment,
            progress_notify: spec.progress_notify,
        };

        let index = &mut self.index;
        let current = self.current;
        self.watchers.insert_with(|slot| {
            let (group, group_index) = index.add(&spec.interval, slot);
            Watcher {
                stream: id.slot,
                id: watch_id,
                group,
                group_index,
                memory_bytes: spec.memory_bytes(),
                start: spec.start,
                cursor: if spec.start == Revision(0) { current.next() } else { spec.start },
                pending: VecDeque::new(),
                state,
                history_request: 0,
                options,
                queued: false,
                quiet: true,
                progress_due: false,
            }
        })
    }
}

impl super::Stream {
    /// Returns the next watch id, skipping those that the client has chosen.
    fn choose_id(&mut self) -> WatchId {
        while self.watchers.contains_key(&WatchId(self.next_id)) {
            self.next_id += 1;
        }
        self.next_id += 1;
        WatchId(self.next_id - 1)
    }
}
