//! Records the event history. Every member selects the changes of interest as it applies them. Once
//! a second, the leader describes them and proposes the entries with a cursor. The others keep their
//! selection until that cursor has passed it, so a change of leader loses nothing.
//!
//! | file       | content                                                        |
//! |------------|----------------------------------------------------------------|
//! | `backlog`  | the selected changes, and the limits that keep recording cheap |
//! | `describe` | entries for changes, and for what has not ended yet            |
//! | `query`    | the merge of stored, pending and current entries               |

mod backlog;
mod describe;
mod query;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{EventId, RecordEvents, StoredEvent};
use tenure_proto::tenure::v1::history_entry::Kind;
use tenure_proto::tenure::v1::{ListHistoryRequest, ListHistoryResponse};
use tenure_recipes::planted::{self, Bug};
use tenure_state::{Effect, Fatal, Interval, Machine, Revision, level};
use tokio::sync::watch;

use super::Settings;
use super::error::Error;
use super::history::{self, LargeChanges};
use super::leases::command;
use super::writer::Writer;
use crate::metrics::Duties;
use crate::raft::{Leadership, View};
use crate::runtime::clock::Clock;
use crate::runtime::offload;
pub use backlog::Class;
use backlog::{Backlog, Pending, Selected};

const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a class, and the fraction of the quota that applies if it is less.
const CLASS_BYTES_MAX: u64 = 8 << 20;
const QUOTA_DIVISOR: u64 = 256;
/// Number of changes per proposal: about a millisecond of apply.
const CHANGES_PER_PROPOSAL: usize = 256;
/// Without events, the cursor follows after this many revisions or this time. That bounds a replay.
const CURSOR_LAG_MAX: i64 = 10_000;
const CURSOR_AGE_MAX_MS: u64 = 60_000;
/// Maximum number of revisions that a starting member reads from its store.
const REPLAY_MAX: i64 = 200_000;

#[derive(Clone)]
pub struct Recorder(Arc<Shared>);

struct Shared {
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    is_enabled: bool,
    class_bytes_max: u64,
    started_unix_ms: i64,
    /// Never locked together with the machine.
    backlog: Mutex<Backlog>,
    /// Admits one replay at a time.
    replay: tokio::sync::Semaphore,
}

impl Recorder {
    pub(super) fn new(view: Arc<View>, clock: Arc<dyn Clock>, settings: &Settings) -> Recorder {
        let is_enabled = settings.event_history;
        let started_unix_ms = clock.unix_ms().cast_signed();
        let backlog = Mutex::new(Backlog::after(view.machine().revision().0, started_unix_ms));
        let class_bytes_max =
            CLASS_BYTES_MAX.min(settings.quota_bytes_max.unwrap_or(u64::MAX) / QUOTA_DIVISOR);
        let replay = tokio::sync::Semaphore::new(1);
        Recorder(Arc::new(Shared {
            view,
            clock,
            is_enabled,
            class_bytes_max,
            started_unix_ms,
            backlog,
            replay,
        }))
    }

    pub fn class_bytes_max(&self) -> u64 {
        self.0.class_bytes_max
    }

    /// Selects from the effects of one entry. Must be called in log order.
    pub(super) fn on_applied(&self, effects: &[Effect]) {
        if !self.0.is_enabled {
            return;
        }

        for effect in effects {
            if let Effect::Changed(change) = effect {
                let ends_lease = || effects.iter().any(|effect| matches!(effect, Effect::LeaseGone { .. }));
                self.0.backlog.lock().select(change, ends_lease, || self.unix_ms());
            } else if let Effect::RevisionRaised { revision } = effect {
                self.0.backlog.lock().reached = revision.0;
            }
        }
    }

    pub(super) fn on_restored(&self) {
        let revision = self.0.view.machine().revision().0;
        *self.0.backlog.lock() = Backlog::after(revision, self.unix_ms());
    }

    pub(super) async fn run(self, writer: Writer, leadership: watch::Receiver<Leadership>, duties: Duties) {
        // A proposal can wait for seconds, during which the rate limits must still be renewed.
        let renew = async {
            loop {
                let is_recording = is_recording(&self.0.view.machine());
                self.0.backlog.lock().tick(self.unix_ms(), is_recording);
                tokio::time::sleep(INTERVAL).await;
            }
        };
        let record = async {
            loop {
                let is_leader = leadership.borrow().is_leader;
                if !is_leader {
                    self.catch_up().await;
                } else if let Err(error) =
                    duties.attempt("record the event history", "", self.flush(&writer)).await
                {
                    tracing::debug!(?error, "cannot record the event history; retrying");
                }
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::join!(renew, record);
    }

    /// Returns the entries of the listed kinds for which `may_read` holds. Must run as a job of a lane.
    pub async fn list(
        &self,
        request: &ListHistoryRequest,
        may_read: &(dyn Fn(&Machine, Kind, &str) -> bool + Sync),
    ) -> ListHistoryResponse {
        self.catch_up().await;
        offload::leave_runtime().await;
        query::run(&self.0.view, request, may_read, || self.0.backlog.lock().pending())
    }

    /// Describes the pending changes up to `floor`, because that needs the history which a compaction
    /// is about to remove.
    pub(super) async fn describe_through(&self, floor: Revision) -> Result<(), Fatal> {
        let mut changes = self.0.backlog.lock().pending().changes;
        changes.retain(|change| change.event.record_id.revision() <= floor);

        for batch in changes.chunks(CHANGES_PER_PROPOSAL).map(<[_]>::to_vec) {
            let view = self.0.view.clone();
            history::step(move || {
                Ok(batch.iter().flat_map(|change| describe::change(&view, change)).count())
            })
            .await?;
        }
        Ok(())
    }

    /// Proposes what is pending, as the leader. An idle cluster writes nothing.
    pub(super) async fn flush(&self, writer: &Writer) -> Result<(), Error> {
        self.catch_up().await;
        let Pending { changes, mut gaps, reached } = self.0.backlog.lock().pending();
        if !self.is_due(!changes.is_empty() || !gaps.is_empty(), reached) {
            return Ok(());
        }

        let mut changes = changes.into_iter().peekable();
        loop {
            let batch: Vec<_> = changes.by_ref().take(CHANGES_PER_PROPOSAL).collect();
            let is_last = changes.peek().is_none();
            let (revision, sub) =
                batch.last().filter(|_| !is_last).map_or((reached, u32::MAX), |last| last.id());

            let revision = revision + if planted::is(Bug::EarlyCursor) { 20 } else { 0 };

            let view = self.0.view.clone();
            let events =
                history::step(move || Ok(batch.iter().flat_map(|change| encode(&view, change)).collect()));
            let record = RecordEvents {
                events: events.await.map_err(Error::Fatal)?,
                gaps: std::mem::take(&mut gaps),
                cursor: self.0.is_enabled.then_some(EventId { revision, sub }),
                unix_ms: self.unix_ms(),
                class_bytes_max: self.0.class_bytes_max,
                paused: !self.0.is_enabled,
            };
            writer.write_as_leader(command(Operation::RecordEvents(record))).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    fn is_due(&self, has_pending: bool, reached: i64) -> bool {
        let machine = self.0.view.machine();
        let events = machine.events();
        let (cursor, _) = events.cursor();
        let now = self.unix_ms();

        let is_old = now.abs_diff(events.progress().unix_ms.max(self.0.started_unix_ms)) > CURSOR_AGE_MAX_MS;
        let lags =
            reached > cursor && (is_old || reached - cursor > CURSOR_LAG_MAX || floor(&machine) > cursor);
        machine.level() >= level::OLDEST
            && (has_pending
                || (lags && self.0.is_enabled)
                || events.progress().paused == self.0.is_enabled
                || events.has_excess(now, self.0.class_bytes_max))
    }

    /// Makes the backlog begin at the cursor: drops what is recorded, and adds what this member did
    /// not see before its start, or a gap in its place.
    async fn catch_up(&self) {
        let _permit = self.0.replay.acquire().await;
        let (cursor, since_unix_ms) = {
            let machine = self.0.view.machine();
            (machine.events().cursor(), machine.events().progress().unix_ms)
        };
        let start = self.0.backlog.lock().drop_through(cursor);

        let (revision, sub) = cursor;
        let recorded = if sub == u32::MAX { revision } else { revision - 1 };
        if self.0.is_enabled && recorded < start {
            let replayed = self.replay(recorded, start).await;
            let mut backlog = self.0.backlog.lock();
            backlog.prepend(recorded..start, replayed, since_unix_ms);
            backlog.drop_through(cursor);
        }
    }

    /// Selects from the key history after `recorded`. Returns `None` if that is not available.
    async fn replay(&self, recorded: i64, upto: i64) -> Option<Backlog> {
        let view = &self.0.view;
        let is_available = || {
            let machine = view.machine();
            let changes = machine.changes_after(Revision(recorded)) - machine.changes_after(Revision(upto));
            is_recording(&machine) && floor(&machine) <= recorded && changes <= REPLAY_MAX
        };

        // The smallest interval with the internal keys and the records of jobs.
        let interval = Interval::new(b"/_tenure/", b"once0");
        let large = LargeChanges::default();
        let mut backlog = Backlog::after(recorded, self.unix_ms());
        while backlog.reached < upto && is_available() {
            let read =
                history::read_between(view, &large, &interval, Revision(backlog.reached + 1), Revision(upto));
            let (changes, reached) = read.await.ok()?;
            for indexed in changes {
                backlog.select(indexed.change(), || true, || self.unix_ms());
            }
            backlog.reached = reached.0;
        }
        is_available().then_some(backlog)
    }

    fn unix_ms(&self) -> i64 {
        self.0.clock.unix_ms().cast_signed()
    }
}

fn is_recording(machine: &Machine) -> bool {
    machine.level() >= level::EVENT_HISTORY && !machine.events().progress().paused
}

/// Returns the first revision at which all keys of interest can be read.
fn floor(machine: &Machine) -> i64 {
    machine.compacted().max(machine.floors().internal).0
}

fn encode(view: &View, change: &Selected) -> impl Iterator<Item = StoredEvent> {
    let (revision, sub) = change.id();
    describe::change(view, change).into_iter().map(move |mut entry| StoredEvent {
        // The end of a grant may also end a run.
        class: if entry.kind() == Kind::Job { Class::Runs } else { change.class } as u32,
        name: std::mem::take(&mut entry.name),
        id: Some(EventId { revision, sub }),
        unix_ms: change.unix_ms,
        entry: entry.encode_to_vec().into(),
        has_predecessor: false,
    })
}
