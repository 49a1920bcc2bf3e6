//! Clients that watch. Each follows the keys of one prefix during the whole run, and resumes at
//! another member after the last event that it received. It only records events; an invariant
//! checks them afterwards.

use std::sync::Arc;

use parking_lot::Mutex;
use tenure_harness::history::{Delivery, Event, Header, Moment, Watch};
use tenure_proto::range::prefix_end;
use tenure_state::{Interval, Revision, WatchSpec};
use tenured::node::Next;
use tenured::runtime::ids::Rng;

use crate::journal::Journal;
use crate::member::{Member, MemberHandles};

/// A client that watches.
pub struct Watcher {
    state: Arc<Mutex<State>>,
    /// Member that it watches, and the number of that member's run.
    target: Option<(usize, u64)>,
    retry_ms: u64,
    rng: Rng,
    /// Planted bug: drops one event.
    drops_event: bool,
}

/// State that a watcher shares with the task of its connection.
#[derive(Default)]
struct State {
    prefix: &'static [u8],
    /// Received events. A new watch starts whenever a compaction prevents a resumption.
    watches: Vec<Watch>,
    /// Revision of the latest event or progress notification.
    reached: i64,
    /// Set when the member ended the watch.
    is_ended: bool,
    /// Number of the current connection. That to a stopping member can outlive the start of its
    /// successor.
    connection: u64,
}

impl State {
    fn start_watch(&mut self, from: i64) {
        self.watches
            .push(Watch { prev_kv: false, ..Watch::new(self.prefix, &prefix_end(self.prefix), from) });
    }

    fn current_watch(&mut self) -> &mut Watch {
        self.watches.last_mut().expect("a member has confirmed the watch")
    }

    /// Records a response. Without events, it is a progress notification.
    fn record(&mut self, at: Moment, header_revision: Revision, events: Vec<Event>) {
        let header = Header { revision: header_revision.0, term: 0 };
        self.reached = self.reached.max(events.last().map_or(header.revision, Event::revision));
        self.current_watch().record(Delivery { at, header, events });
    }
}

impl Watcher {
    pub fn new(prefix: &'static [u8], rng: Rng, drops_event: bool) -> Watcher {
        let state = Arc::new(Mutex::new(State { prefix, ..State::default() }));
        Watcher { state, target: None, retry_ms: 0, rng, drops_event }
    }

    pub fn watches(&self) -> Vec<Watch> {
        self.state.lock().watches.clone()
    }

    /// Returns the revision of the latest event or progress notification.
    pub fn reached(&self) -> i64 {
        self.state.lock().reached
    }

    /// Resumes the watch on a random serving member if the watch was cancelled or its member has
    /// stopped or restarted.
    pub fn tick(&mut self, now_ms: u64, members: &[Member], journal: &Journal) {
        let is_still_serving =
            |(member, run): (usize, u64)| members[member].serving() && members[member].runs == run;
        let is_ended = std::mem::take(&mut self.state.lock().is_ended);
        if !is_ended && self.target.is_some_and(is_still_serving) {
            return;
        }
        self.target = None;

        let serving: Vec<&Member> = members.iter().filter(|member| member.serving()).collect();
        if serving.is_empty() || now_ms < self.retry_ms {
            return;
        }

        self.retry_ms = now_ms + 20 + self.rng.below(300);
        let member = serving[self.rng.below(serving.len() as u64) as usize];
        let Some(handles) = member.handles() else { return };
        self.target = Some((member.index, member.runs));

        self.state.lock().connection += 1;
        let connection = Connection {
            number: self.state.lock().connection,
            member: member.index,
            state: self.state.clone(),
            journal: journal.clone(),
            // The planted bug affects one connection in four.
            drops_event: self.drops_event && self.rng.below(4) == 0,
        };
        member.spawn(connection.run(handles));
    }
}

/// A watcher's connection to one member.
struct Connection {
    number: u64,
    member: usize,
    state: Arc<Mutex<State>>,
    journal: Journal,
    /// Planted bug: drops the first event.
    drops_event: bool,
}

impl Connection {
    /// Records responses until the member ends the watch, or another connection replaces this one.
    async fn run(mut self, handles: MemberHandles) {
        let stream = {
            let mut state = self.state.lock();
            if state.connection != self.number {
                return;
            }

            // The first watch has nothing to resume. Revision 0 starts it after the current
            // revision.
            let from = state.watches.last().map_or(0, Watch::next_revision);
            let interval = Interval::new(state.prefix, &prefix_end(state.prefix));
            let spec = WatchSpec { progress_notify: true, ..WatchSpec::new(interval, Revision(from)) };
            let stream = handles.watches.open(None, None);
            let Ok(created) = stream.create(&spec) else {
                state.is_ended = true;
                return;
            };

            if state.watches.is_empty() {
                state.start_watch(created.revision.0 + 1);
            }
            state.current_watch().start_segment(self.member);
            stream
        };

        loop {
            let next = stream.next().await;
            let mut state = self.state.lock();
            match next {
                _ if state.connection != self.number => return,
                Ok(Next::Events(delivery)) => {
                    let skipped = usize::from(std::mem::take(&mut self.drops_event));
                    let events = delivery.events().skip(skipped).map(recorded_event).collect();
                    state.record(self.journal.moment(), delivery.header_revision, events);
                }
                Ok(Next::Progress { revision, .. }) => {
                    state.record(self.journal.moment(), revision, Vec::new())
                }
                Ok(Next::Canceled { compact_revision, .. }) if compact_revision.0 > 0 => {
                    state.start_watch(compact_revision.0);
                    state.is_ended = true;
                    return;
                }
                _ => {
                    state.is_ended = true;
                    return;
                }
            }
        }
    }
}

fn recorded_event(event: &tenure_state::Event) -> Event {
    Event { is_deletion: event.record_id.tombstone, kv: event.key_value(), prev_kv: None }
}
