//! Compares the hub with a naive model under random histories: changes of several keys, watchers
//! with any start and filters, streams that pull at any time, compactions and snapshots. The ring
//! and the lists are so small that all ways of delivery occur. Each watcher must get exactly the
//! events that the model expects: ordered, unique, complete, and in whole revisions. A stream that
//! was not woken must have nothing to pull.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::range::prefix_end;
use tenure_state::{
    Change, Delivery, Event, HistoryRequest, Interval, Limits, Previous, Pull, RecordId, Revision, StreamId,
    WatchId, WatchSpec, Watchers,
};

const KEYS: [&str; 6] = ["a", "aa", "ab", "b", "ba", "c"];

#[derive(Clone, Debug)]
enum Step {
    /// Changes keys, given by their numbers. The value tells whether the key is deleted.
    Publish(BTreeMap<usize, bool>),
    /// Does the same, but leaves the change in the backlog.
    Enqueue(BTreeMap<usize, bool>),
    /// Processes the backlog with this credit.
    Advance(usize),
    Open,
    /// Creates a watcher on a stream. Its start revision, if any, is relative to the current one.
    Create(usize, WatchSpec, Option<i64>),
    Cancel(usize, i64),
    Close(usize),
    /// Pulls from a stream at most this many times.
    Pull(usize, usize),
    /// Answers the oldest request for history with at most this many revisions.
    ServeHistory(i64),
    /// Compacts at a revision relative to the current one.
    Compact(i64),
    /// Installs a snapshot that contains several new changes.
    Restore(Vec<BTreeMap<usize, bool>>),
    RequestProgress(usize),
    Tick(usize),
}

fn ops() -> impl Strategy<Value = BTreeMap<usize, bool>> {
    prop::collection::btree_map(0..KEYS.len(), any::<bool>(), 1..4)
}

fn interval() -> impl Strategy<Value = Interval> {
    let key = prop::sample::select(&KEYS[..]);
    prop_oneof![
        3 => key.clone().prop_map(|key| Interval::new(key.as_bytes(), b"")),
        2 => key.clone().prop_map(|key| Interval::new(key.as_bytes(), &prefix_end(key.as_bytes()))),
        1 => (key.clone(), key.clone()).prop_filter_map("an empty range", |(start, end)| {
            (start < end).then(|| Interval::new(start.as_bytes(), end.as_bytes()))
        }),
        1 => key.prop_map(|key| Interval::new(key.as_bytes(), b"\0")),
    ]
}

fn spec() -> impl Strategy<Value = WatchSpec> {
    (interval(), prop::sample::select(vec![0, 0, 0, 1, 2]), any::<[bool; 4]>(), any::<[bool; 2]>()).prop_map(
        |(
            interval,
            watch_id,
            [no_put, no_delete, fragment, progress_notify],
            [filter_puts, filter_deletes],
        )| WatchSpec {
            watch_id: WatchId(watch_id),
            no_put: no_put && filter_puts,
            no_delete: no_delete && filter_deletes,
            fragment,
            progress_notify,
            ..WatchSpec::new(interval, Revision(0))
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let stream = 0..3usize;
    let start = prop_oneof![2 => Just(None), 5 => (-20..1i64).prop_map(Some), 1 => (1..5i64).prop_map(Some)];
    prop_oneof![
        5 => ops().prop_map(Step::Publish),
        7 => ops().prop_map(Step::Enqueue),
        12 => (1..6usize).prop_map(Step::Advance),
        2 => Just(Step::Open),
        4 => (stream.clone(), spec(), start).prop_map(|(stream, spec, start)| Step::Create(stream, spec, start)),
        1 => (stream.clone(), -1..5i64).prop_map(|(stream, id)| Step::Cancel(stream, id)),
        1 => stream.clone().prop_map(Step::Close),
        8 => (stream.clone(), 1..6usize).prop_map(|(stream, times)| Step::Pull(stream, times)),
        5 => (1..8i64).prop_map(Step::ServeHistory),
        1 => (-12..1i64).prop_map(Step::Compact),
        1 => prop::collection::vec(ops(), 0..6).prop_map(Step::Restore),
        1 => stream.clone().prop_map(Step::RequestProgress),
        1 => stream.prop_map(Step::Tick),
    ]
}

fn limits() -> impl Strategy<Value = Limits> {
    (1..8usize, 1..4usize, 1..5usize, 1..6usize, 40..200usize).prop_map(
        |(ring_changes, pending, batch_revisions, step_cost, fragment_bytes)| Limits {
            ring_changes,
            ring_bytes: 1 << 20,
            pending,
            batch_revisions,
            batch_bytes: 400,
            step_cost,
            fragment_bytes,
        },
    )
}

/// The events that one watcher should get.
#[derive(Debug)]
struct Expectation {
    spec: WatchSpec,
    /// All relevant events before this revision have been delivered.
    next: Revision,
    /// Events received so far of a response that arrives in fragments.
    partial: Vec<RecordId>,
    ended: bool,
}

struct Harness {
    hub: Watchers,
    history: Vec<Arc<Change>>,
    compacted: Revision,
    streams: Vec<StreamId>,
    expected: BTreeMap<(StreamId, WatchId), Expectation>,
    history_requests: Vec<HistoryRequest>,
    /// Streams that must pull, because they were woken or had a request processed.
    due: BTreeSet<StreamId>,
    /// Number of progress responses that each stream has yet to get.
    progress_requests: BTreeMap<StreamId, u32>,
}

impl Harness {
    fn new(limits: Limits) -> Harness {
        Harness {
            hub: Watchers::new(limits, Revision(1), Revision(0)),
            history: Vec::new(),
            compacted: Revision(0),
            streams: Vec::new(),
            expected: BTreeMap::new(),
            history_requests: Vec::new(),
            due: BTreeSet::new(),
            progress_requests: BTreeMap::new(),
        }
    }

    fn revision(&self) -> Revision {
        Revision(1 + self.history.len() as i64)
    }

    fn record(&mut self, ops: BTreeMap<usize, bool>) -> Arc<Change> {
        let revision = self.revision().next();
        let event = |(sub, (key, tombstone)): (usize, (usize, bool))| {
            let key = KEYS[key];
            let kv = KeyValue { key: Bytes::from(key), mod_revision: revision.0, ..KeyValue::default() };
            Event {
                record_id: RecordId { main: revision.0, sub: sub as u32, tombstone },
                key: key.as_bytes().into(),
                record: kv.encode_to_vec().into(),
                previous: Previous::Nothing,
            }
        };

        // Transactions change keys in any order.
        let mut ops = Vec::from_iter(ops);
        let shift = self.history.len() % ops.len();
        ops.rotate_left(shift);

        let change = Arc::new(Change { revision, events: ops.into_iter().enumerate().map(event).collect() });
        self.history.push(change.clone());
        change
    }

    fn step(&mut self, step: Step) {
        let stream_at = |streams: &[StreamId], number: usize| streams.get(number).copied();
        match step {
            Step::Publish(ops) => {
                let change = self.record(ops);
                let woken = self.hub.publish(change).to_vec();
                self.wake(woken);
            }
            Step::Enqueue(ops) => {
                let change = self.record(ops);
                self.hub.enqueue(change);
            }
            Step::Advance(credit) => self.advance(credit),
            Step::Open if self.streams.len() < 3 => self.streams.push(self.hub.open_stream()),
            Step::Open => {}
            Step::Create(number, spec, start) => {
                if let Some(stream) = stream_at(&self.streams, number) {
                    self.create(stream, spec, start);
                }
            }
            Step::Cancel(number, id) => {
                let Some(stream) = stream_at(&self.streams, number) else { return };
                let known = self.expected.remove(&(stream, WatchId(id))).is_some();
                assert_eq!(self.hub.cancel(stream, WatchId(id)), known);
                self.due.insert(stream);
            }
            Step::Close(number) => {
                let Some(stream) = stream_at(&self.streams, number) else { return };
                self.streams.remove(number);
                self.hub.close_stream(stream);
                self.expected.retain(|(owner, _), _| *owner != stream);
                self.due.remove(&stream);
                self.progress_requests.remove(&stream);
            }
            Step::Pull(number, times) => {
                let Some(stream) = stream_at(&self.streams, number) else { return };
                for _ in 0..times {
                    self.pull(stream);
                }
            }
            Step::ServeHistory(limit) => self.serve_history(limit),
            Step::Compact(distance) => {
                let revision = Revision(self.revision().0 + distance);
                if revision > self.compacted {
                    self.compacted = revision;
                    self.hub.compacted(revision);
                }
            }
            Step::Restore(changes) => {
                for ops in changes {
                    self.record(ops);
                }
                let woken = self.hub.restored(self.revision(), self.compacted).to_vec();
                self.wake(woken);
            }
            Step::RequestProgress(number) => {
                let Some(stream) = stream_at(&self.streams, number) else { return };
                if self.hub.progress_request(stream) {
                    *self.progress_requests.entry(stream).or_default() += 1;
                    self.due.insert(stream);
                }
            }
            Step::Tick(number) => {
                let Some(stream) = stream_at(&self.streams, number) else { return };
                if self.hub.tick_progress(stream) {
                    self.due.insert(stream);
                }
            }
        }
    }

    fn advance(&mut self, mut credit: usize) {
        let woken = self.hub.advance(&mut credit).to_vec();
        self.wake(woken);
    }

    fn wake(&mut self, woken: Vec<StreamId>) {
        let unique: BTreeSet<_> = woken.iter().collect();
        assert_eq!(unique.len(), woken.len(), "woken twice by one change");
        self.due.extend(woken);
    }

    fn create(&mut self, stream: StreamId, mut spec: WatchSpec, start: Option<i64>) {
        let current = self.revision();
        spec.start = Revision(start.map_or(0, |distance| current.0 + distance));
        let id_in_use = spec.watch_id.0 != 0 && self.expected.contains_key(&(stream, spec.watch_id));
        let created = self.hub.create(stream, &spec);
        if spec.start.0 < 0 || id_in_use {
            assert!(created.is_err());
            return;
        }

        let created = created.unwrap();
        assert_eq!(created.revision, current);
        let next = if spec.start.0 == 0 { current.next() } else { spec.start };
        let expectation = Expectation { spec, next, partial: Vec::new(), ended: false };
        assert!(self.expected.insert((stream, created.watch_id), expectation).is_none());
        self.due.insert(stream);
    }

    /// Pulls once. Returns false if the stream was idle.
    fn pull(&mut self, stream: StreamId) -> bool {
        let current = self.revision();
        // Both ways to pull must keep the same rules, in any mix.
        let pending = if current.0 % 2 == 0 { self.hub.pull_pending(stream) } else { None };
        let pulled = pending.map_or_else(|| self.hub.pull(stream), Pull::Events);
        if pulled != Pull::Idle {
            assert!(self.due.contains(&stream), "{pulled:?} for a stream that was not woken");
        }

        match pulled {
            Pull::Idle => {
                self.due.remove(&stream);
                return false;
            }
            Pull::Again => {}
            Pull::Events(delivery) => self.deliver(stream, &delivery),
            Pull::Canceled { watch_id, compact_revision } => {
                assert_eq!(compact_revision, self.compacted);
                let expectation = self.expected.get_mut(&(stream, watch_id)).unwrap();
                assert!(expectation.next < self.compacted && !expectation.ended);
                expectation.ended = true;
            }
            Pull::Progress { watch_id: WatchId::ALL, header_revision } => {
                assert!(header_revision <= current);
                let outstanding = self.progress_requests.get_mut(&stream).unwrap();
                *outstanding = outstanding.checked_sub(1).unwrap();
                for ((owner, _), expectation) in &mut self.expected {
                    if *owner == stream && !expectation.ended {
                        expectation.assert_delivered_up_to(&self.history, header_revision);
                    }
                }
            }
            Pull::Progress { watch_id, header_revision } => {
                assert!((current.0 - self.hub.backlog() as i64..=current.0).contains(&header_revision.0));
                let expectation = self.expected.get_mut(&(stream, watch_id)).unwrap();
                assert!(expectation.spec.progress_notify);
                expectation.assert_delivered_up_to(&self.history, header_revision);
            }
            Pull::NeedHistory(request) => {
                assert!(request.from <= request.upto && request.upto <= current);
                self.history_requests.push(request);
            }
        }
        true
    }

    fn deliver(&mut self, stream: StreamId, delivery: &Delivery) {
        let expectation =
            self.expected.get_mut(&(stream, delivery.watch_id)).expect("a canceled watcher received events");
        assert!(!expectation.ended);
        expectation.partial.extend(delivery.events().map(|event| event.record_id));
        if delivery.fragment {
            assert!(expectation.spec.fragment);
            return;
        }

        let delivered = std::mem::take(&mut expectation.partial);
        let last = delivered.last().expect("no response is empty").revision();
        assert_eq!(
            delivered,
            expectation.undelivered(&self.history, last),
            "events up to revision {last} differ"
        );
        assert!(last <= delivery.header_revision && delivery.header_revision <= self.hub.current());
        expectation.next = last.next();
    }

    fn serve_history(&mut self, limit: i64) {
        if self.history_requests.is_empty() {
            return;
        }

        let request = self.history_requests.remove(0);
        let from = request.from;
        // The stream may have been closed meanwhile. The hub must then ignore the answer.
        if self.streams.contains(&request.stream) {
            self.due.insert(request.stream);
        }
        if from < self.compacted {
            self.hub.history_compacted(&request, self.compacted);
            return;
        }

        let upto = Revision(request.upto.0.min(from.0 + limit - 1));
        let in_interval = |change: &&Arc<Change>| {
            change.revision >= from && change.events.iter().any(|event| request.interval.contains(&event.key))
        };
        let changes: Vec<_> = self.history.iter().filter(in_interval).cloned().collect();
        self.hub.receive_history(&request, upto, &changes);
    }

    /// Lets all due streams pull until they are idle, and checks that every watcher has received
    /// everything.
    fn settle(&mut self) {
        self.advance(usize::MAX);
        loop {
            while let Some(stream) = self.due.first().copied() {
                assert!((0..100_000).any(|_| !self.pull(stream)), "a stream never becomes idle");
            }
            if self.history_requests.is_empty() {
                break;
            }
            self.serve_history(5);
        }

        let current = self.revision();
        for expectation in self.expected.values_mut().filter(|expectation| !expectation.ended) {
            expectation.assert_delivered_up_to(&self.history, current);
        }
        assert!(
            self.progress_requests.values().all(|outstanding| *outstanding == 0),
            "a progress request got no response"
        );
        assert_eq!((self.hub.stats().slow, self.hub.stats().pending), (0, 0));
        for stream in self.streams.clone() {
            assert!(!self.pull(stream), "nothing is left for a stream that was not woken");
        }
    }
}

impl Expectation {
    /// Returns the events up to this revision that have yet to be delivered.
    fn undelivered(&self, history: &[Arc<Change>], upto: Revision) -> Vec<RecordId> {
        let changes = history.iter().filter(|change| self.next <= change.revision && change.revision <= upto);
        let is_watched = |event: &&Event| {
            let filtered = if event.record_id.tombstone { self.spec.no_delete } else { self.spec.no_put };
            !filtered && self.spec.interval.contains(&event.key)
        };
        changes
            .flat_map(|change| change.events.iter())
            .filter(is_watched)
            .map(|event| event.record_id)
            .collect()
    }

    fn assert_delivered_up_to(&mut self, history: &[Arc<Change>], upto: Revision) {
        assert!(self.partial.is_empty());
        assert_eq!(self.undelivered(history, upto), [], "progress was reported at {upto} before all events");
        self.next = self.next.max(upto.next());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(150, 1_500)))]

    #[test]
    fn watchers_receive_exactly_the_expected_events(
        limits in limits(),
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let mut harness = Harness::new(limits);
        for step in steps {
            harness.step(step);
        }
        harness.settle();
    }
}
