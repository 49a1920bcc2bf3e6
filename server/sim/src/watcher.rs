//! Clients that watch. Each follows the keys of one prefix during the whole run, and resumes at
//! another member after the last event that it received. It only records events; an invariant
//! checks them afterwards.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_state::{Delivery, Interval, RecordId, Revision, WatchSpec, prefix_end};
use tenured::node::Next;
use tenured::runtime::ids::Rng;

use crate::member::{Member, MemberHandles};

/// A client that watches.
pub struct Watcher {
    prefix: &'static [u8],
    /// Received events. A new segment starts whenever the watcher could not resume without a gap.
    pub segments: Vec<Arc<Mutex<Segment>>>,
    /// Member that it watches, and the number of that member's run.
    target: Option<(usize, u64)>,
    retry_ms: u64,
    rng: Rng,
    /// Planted bug: drops one event.
    drops_event: bool,
}

/// A part of the history that must have been received without gaps.
#[derive(Clone, Debug, Default)]
pub struct Segment {
    /// First revision to receive. `None` until the member has confirmed the watcher.
    pub from: Option<i64>,
    pub received: Vec<(RecordId, Bytes, Bytes)>,
    /// Revision up to which the member has reported that everything was sent.
    pub progress: i64,
    pub header: i64,
    /// The first two successive header revisions that decreased, if any.
    pub regression: Option<(i64, i64)>,
    /// Set when the member ended the watch.
    ended: Option<WatchEnd>,
    /// Number of the current watch. That on a stopping member can outlive the start of its successor.
    watch: u64,
}

/// The reason why a member ended a watch.
#[derive(Clone, Copy, Debug)]
enum WatchEnd {
    /// The history before this revision was compacted.
    Compacted(i64),
    /// The watch can resume without a gap.
    Interrupted,
}

impl Segment {
    /// Returns the revision to resume from.
    fn resume_revision(&self) -> Option<i64> {
        let received = self.received.last().map_or(0, |(record_id, ..)| record_id.main);
        Some(self.from?.max(received + 1))
    }
}

impl Watcher {
    pub fn new(prefix: &'static [u8], rng: Rng, drops_event: bool) -> Watcher {
        Watcher { prefix, segments: vec![Arc::default()], target: None, retry_ms: 0, rng, drops_event }
    }

    pub fn prefix(&self) -> &'static [u8] {
        self.prefix
    }

    fn current_segment(&self) -> &Arc<Mutex<Segment>> {
        self.segments.last().expect("a watcher starts with one segment")
    }

    /// Returns the revision of the latest event or progress notification.
    pub fn reached(&self) -> i64 {
        let segment = self.current_segment().lock();
        segment.progress.max(segment.received.last().map_or(0, |(record_id, ..)| record_id.main))
    }

    /// Resumes the watch on a random serving member if the watch was cancelled or its member has
    /// stopped or restarted.
    pub fn tick(&mut self, now_ms: u64, members: &[Member]) {
        let is_still_serving =
            |(member, run): (usize, u64)| members[member].serving() && members[member].runs == run;
        let ended = self.current_segment().lock().ended.take();
        if ended.is_none() && self.target.is_some_and(is_still_serving) {
            return;
        }

        self.target = None;
        // A compaction leaves a gap in the events, so the watch continues in a new segment.
        if let Some(WatchEnd::Compacted(compacted)) = ended {
            let segment = Segment { from: Some(compacted), ..Segment::default() };
            self.segments.push(Arc::new(Mutex::new(segment)));
        }

        let serving: Vec<&Member> = members.iter().filter(|member| member.serving()).collect();
        if serving.is_empty() || now_ms < self.retry_ms {
            return;
        }

        self.retry_ms = now_ms + 20 + self.rng.below(300);
        let member = serving[self.rng.below(serving.len() as u64) as usize];
        let Some(handles) = member.handles() else { return };
        self.target = Some((member.index, member.runs));
        // The planted bug affects one watch in four.
        let drops_event = self.drops_event && self.rng.below(4) == 0;
        let segment = self.current_segment().clone();
        segment.lock().watch += 1;
        let watch = segment.lock().watch;
        member.spawn(run_watch(handles, self.prefix, segment, watch, drops_event));
    }
}

/// Records a watch's events in `segment` until the member ends the watch. Stores the reason for the
/// end there too. `drops_event` plants the bug of a lost event.
async fn run_watch(
    handles: MemberHandles,
    prefix: &'static [u8],
    segment: Arc<Mutex<Segment>>,
    watch: u64,
    mut drops_event: bool,
) {
    if segment.lock().watch != watch {
        return;
    }

    let stream = handles.watches.open(None);
    let from = segment.lock().resume_revision();
    let interval = Interval::new(prefix, &prefix_end(prefix));
    // The first watch has nothing to resume. Revision 0 starts it after the current revision.
    let mut spec = WatchSpec::new(interval, Revision(from.unwrap_or(0)));
    spec.progress_notify = true;
    let Ok(created) = stream.create(&spec) else {
        segment.lock().ended = Some(WatchEnd::Interrupted);
        return;
    };

    {
        let mut segment = segment.lock();
        segment.from.get_or_insert(created.revision.0 + 1);
        // Headers of another member, or of a restarted one, may start lower.
        segment.header = 0;
    }

    loop {
        let next = stream.next().await;
        let mut segment = segment.lock();
        match next {
            _ if segment.watch != watch => return,
            Ok(Next::Events(delivery)) => {
                // The planted bug drops only the first event.
                let skipped = usize::from(std::mem::take(&mut drops_event));
                segment.receive(&delivery, skipped);
            }
            Ok(Next::Progress { revision, .. }) => {
                segment.record_header(revision.0);
                segment.progress = segment.progress.max(revision.0);
            }
            Ok(Next::Canceled { compact_revision, .. }) if compact_revision.0 > 0 => {
                segment.ended = Some(WatchEnd::Compacted(compact_revision.0));
                return;
            }
            _ => {
                segment.ended = Some(WatchEnd::Interrupted);
                return;
            }
        }
    }
}

impl Segment {
    /// Records the header and the events of a watch response, except for the first `skipped`
    /// events.
    fn receive(&mut self, delivery: &Delivery, skipped: usize) {
        self.record_header(delivery.header_revision.0);
        for event in delivery.events().skip(skipped) {
            let kv = event.key_value();
            self.received.push((event.record_id, kv.key, kv.value));
        }
    }

    fn record_header(&mut self, revision: i64) {
        if revision < self.header {
            self.regression.get_or_insert((self.header, revision));
        }
        self.header = revision;
    }
}
