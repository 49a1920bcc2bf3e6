//! Clients that watch. Each follows the keys of one prefix during the whole run, and resumes at
//! another member after the last event that it received. It only records events; an invariant
//! checks them afterwards.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_state::{Delivery, Interval, Place, Revision, WatchSpec, prefix_end};
use tenured::ids::Dice;
use tenured::node::Next;

use crate::member::{Desk, Member};

/// A client that watches.
pub struct Watching {
    prefix: &'static [u8],
    /// Received events. A new segment starts whenever the watcher could not resume without a gap.
    pub stretches: Vec<Arc<Mutex<Stretch>>>,
    /// Member that it watches, and the number of that member's run.
    at: Option<(usize, u64)>,
    again_ms: u64,
    dice: Dice,
    /// Planted bug: drops one event.
    loses: bool,
}

/// A part of the history that must have been received without gaps.
#[derive(Clone, Debug, Default)]
pub struct Stretch {
    /// First revision to receive. `None` until the member has confirmed the watcher.
    pub from: Option<i64>,
    pub heard: Vec<(Place, Bytes, Bytes)>,
    /// Revision up to which the member has reported that everything was sent.
    pub promised: i64,
    pub header: i64,
    /// The first two successive header revisions that decreased, if any.
    pub went_back: Option<(i64, i64)>,
    /// Set when the member ended the watch. Contains the earliest available revision if a
    /// compaction was the reason.
    ended: Option<Option<i64>>,
}

impl Stretch {
    /// Returns the revision to resume from.
    fn next(&self) -> Option<i64> {
        let received = self.heard.last().map_or(0, |(position, ..)| position.main);
        Some(self.from?.max(received + 1))
    }
}

impl Watching {
    pub fn new(prefix: &'static [u8], rng: Dice, drops_event: bool) -> Watching {
        Watching {
            prefix,
            stretches: vec![Arc::default()],
            at: None,
            again_ms: 0,
            dice: rng,
            loses: drops_event,
        }
    }

    pub fn prefix(&self) -> &'static [u8] {
        self.prefix
    }

    fn last(&self) -> &Arc<Mutex<Stretch>> {
        self.stretches.last().expect("a watcher starts with one segment")
    }

    /// Returns the revision up to which it has received everything, as far as it can know.
    pub fn reached(&self) -> i64 {
        let segment = self.last().lock();
        segment.promised.max(segment.heard.last().map_or(0, |(position, ..)| position.main))
    }

    /// Makes sure that it watches a member that serves.
    pub fn tick(&mut self, now_ms: u64, members: &[Member]) {
        let alive = |(member, run): (usize, u64)| members[member].serving() && members[member].lives == run;
        let ended = self.last().lock().ended.take();
        if ended.is_none() && self.at.is_some_and(alive) {
            return;
        }

        self.at = None;
        if let Some(Some(compacted)) = ended {
            let segment = Stretch { from: Some(compacted), ..Stretch::default() };
            self.stretches.push(Arc::new(Mutex::new(segment)));
        }

        let serving: Vec<&Member> = members.iter().filter(|member| member.serving()).collect();
        if serving.is_empty() || now_ms < self.again_ms {
            return;
        }

        self.again_ms = now_ms + 20 + self.dice.below(300);
        let member = serving[self.dice.below(serving.len() as u64) as usize];
        let Some(handles) = member.desk() else { return };
        self.at = Some((member.index, member.lives));
        let drops_event = self.loses && self.dice.below(4) == 0;
        member.spawn(follow(handles, self.prefix, self.last().clone(), drops_event));
    }
}

async fn follow(handles: Desk, prefix: &'static [u8], segment: Arc<Mutex<Stretch>>, mut drops_event: bool) {
    let stream = handles.watches.open(None);
    let from = segment.lock().next();
    let interval = Interval::new(prefix, &prefix_end(prefix));
    let mut spec = WatchSpec::new(interval, Revision(from.unwrap_or(0)));
    spec.progress_notify = true;
    let Ok(created) = stream.create(&spec) else {
        segment.lock().ended = Some(None);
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
            Ok(Next::Events(delivery)) => {
                let skipped = usize::from(std::mem::take(&mut drops_event));
                segment.hear(&delivery, skipped);
            }
            Ok(Next::Progress { revision, .. }) => {
                segment.saw_header(revision.0);
                segment.promised = segment.promised.max(revision.0);
            }
            Ok(Next::Canceled { compact_revision, .. }) => {
                segment.ended = Some((compact_revision.0 > 0).then_some(compact_revision.0));
                return;
            }
            _ => {
                segment.ended = Some(None);
                return;
            }
        }
    }
}

impl Stretch {
    fn hear(&mut self, delivery: &Delivery, skipped: usize) {
        self.saw_header(delivery.header_revision.0);
        for event in delivery.events().skip(skipped) {
            let kv = event.key_value();
            self.heard.push((event.place, kv.key, kv.value));
        }
    }

    fn saw_header(&mut self, revision: i64) {
        if revision < self.header {
            self.went_back.get_or_insert((self.header, revision));
        }
        self.header = revision;
    }
}
